"""The Debian package on a machine booted by systemd: installed, upgraded with guests away, removed, purged."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest, make_name
from tests.support.lab.helpers import COUNT
from tests.support.lab.systemd_node import Booted
from tests.support.lab.systemd_pair import Pair, counted

ROOT = Path(__file__).parents[2]
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
NAME = "openmosix-userspace"
CRIU = Path(sys.prefix) / "libexec" / "mig" / "criu"
OURS = re.compile(r"/(mig|mos(ctl|run|ps|mon|lab|pam)|om(discd|tools)|openmosix|criu)")
# the node has no network from which to fetch a CRIU: it finds the one that suited this machine
INSTALL = f"""# a container's rule against services, and man-db's long look at all pages
rm -f /usr/sbin/policy-rc.d /var/lib/man-db/auto-update
mkdir -p /usr/libexec/mig
cp -a {CRIU} /usr/libexec/mig/
cp {{package}} /root/
PATH={PATH} DEBIAN_FRONTEND=noninteractive dpkg --force-confold -i /root/{{package.name}}"""


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The package, and the same as a later version."""
    where = tmp_path_factory.mktemp("deb")
    subprocess.run(["make", "-s", "-C", ROOT, "deb", f"INTO={where}"], check=True)
    (first,) = where.glob("*.deb")
    later = where / f"{NAME}_99_amd64.deb"
    subprocess.run(["dpkg-deb", "-R", first, where / "tree"], check=True)
    subprocess.run(["sed", "-i", "s/^Version: .*/Version: 99/", where / "tree/DEBIAN/control"], check=True)
    subprocess.run(["dpkg-deb", "--root-owner-group", "-Znone", "-b", where / "tree", later], check=True)
    return first, later


@pytest.fixture(scope="module")
def machine(packages: tuple[Path, Path]) -> Iterator[Booted]:
    lab = LabUnderTest(make_name(), "--no-wait", nodes=2)
    try:
        yield Booted(lab, INSTALL.format(package=packages[0]), PATH)
    finally:
        lab.down()


def files(machine: Booted) -> set[str]:
    """All on the machine's own disk and in its memory that is named like something of ours."""
    lab = machine.lab.lab
    disk = lab.node_directory(lab.node("n1")) / "upper"
    found = {f"/{f.relative_to(disk)}" for f in disk.rglob("*") if f.exists() and not f.is_char_device()}  # overlayfs whiteouts
    found |= set(machine.sh("find /run /dev/shm /sys/fs/cgroup").splitlines())
    return {f for f in found if OURS.search(f) and not f.startswith("/root/")}


def dpkg(machine: Booted, *words: str, check: bool = True) -> str:
    r = machine.run("dpkg", *words, check=check)
    assert check or r.returncode, r.stdout
    return r.stdout + r.stderr


@pytest.mark.thorough
def test_it_is_installed_upgraded_and_removed_under_running_guests(machine: Booted, packages: tuple[Path, Path]) -> None:
    assert machine.show("FragmentPath").endswith("/lib/systemd/system/omdiscd.service")
    assert "mospam" in machine.sh("cat /etc/pam.d/common-session")
    machine.wait_for("ActiveState", "active", "omdiscd-criu")
    pair = Pair(machine)

    machine.run("cp", str(packages[1]), "/root/")
    machine.sh(f"cd /root; dpkg-deb -R {packages[1].name} other; sed -i 's/python3[.][0-9]*/python3.99/' other/DEBIAN/preinst")
    machine.sh("cd /root; dpkg-deb -Znone -b other other.deb")
    assert "needs python3.99 in /usr/bin or /usr/local/bin" in dpkg(machine, "-i", "/root/other.deb", check=False)
    assert machine.run("dpkg-query", "-Wf", "${db:Status-Status}", NAME).stdout == "installed"
    machine.wait_for("SubState", "running")
    pair.go_on()

    before = machine.show("MainPID")
    dpkg(machine, "-i", f"/root/{packages[1].name}")
    machine.wait_for("SubState", "running")
    assert machine.show("MainPID") != before
    pair.go_on()

    machine.lab.cut("n2")
    said = dpkg(machine, "-r", NAME, check=False)
    assert f"{pair.guest} (python3) of n2 is frozen" in said and "nothing was removed" in said, said
    assert machine.show("SubState") == "running"
    machine.lab.heal("n2")
    machine.lab.wait_for(lambda: machine.peers() == {"n1", "n2"}, "the nodes see each other again")
    pair.go_on()

    said = dpkg(machine, "-r", NAME)
    assert f"{pair.job} (python3) came home from n2" in said and "went to n2" in said, said
    assert not machine.sh("pgrep omdiscd", check=False)
    pair.end()  # without the program that has moved them

    assert "/etc/mig/cluster.key" in files(machine)
    dpkg(machine, "-P", NAME)
    assert files(machine) <= ({"/run/criu.kdat"} if Path("/usr/sbin/criu").exists() else set())  # another CRIU needs it too
    assert "mospam" not in machine.sh("cat /etc/pam.d/*")


PLUG_IN = """cd $(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
mkdir idle-1.dist-info
printf 'Name: idle\\nVersion: 1\\n' > idle-1.dist-info/METADATA
printf '[openmosix.policies]\\nidle = idle:Idle\\n' > idle-1.dist-info/entry_points.txt
printf 'from mig.economy.policies.none import Stay\\nclass Idle(Stay): pass\\n' > idle.py
echo 'policy = "idle"' >> /etc/mig/omdiscd.toml"""


@pytest.mark.long
def test_jobs_and_plug_ins_outlive_the_upgrade_from_the_system_python(own_lab, packages, tmp_path) -> None:
    """The package of version 0.1.0 ran under the distribution's python3, and so do its agents and keepers after the upgrade."""
    subprocess.run(f"git -C '{ROOT}' archive 30fae3e | tar -x", shell=True, cwd=tmp_path, check=True)
    subprocess.run(["make", "-s", "deb"], cwd=tmp_path, env={"PATH": "/usr/bin:/bin"}, check=True)
    (old,) = tmp_path.glob("dist/*.deb")
    lab = own_lab("--no-wait", nodes=2)
    machine = Booted(lab, f"{INSTALL.format(package=old)}\n{PLUG_IN}", PATH)
    machine.wait_for("ActiveState", "active", "omdiscd-criu")
    pair = Pair(machine)
    machine.sh(f"systemd-run -q --unit=saved -p StandardOutput=file:/root/saved {COUNT} 0.1 7 /root/end-saved")
    saved = machine.show("MainPID", "saved")
    lab.wait_for(lambda: counted(machine.sh("cat /root/saved", check=False)), "it runs")
    machine.run("migrate", saved, "n2")

    machine.run("cp", str(packages[0]), "/root/")
    dpkg(machine, "--force-confold", "-i", f"/root/{packages[0].name}")
    machine.wait_for("SubState", "running")
    lab.wait_for(lambda: machine.peers() == {"n1", "n2"} and machine.sh("mosps -a").count(" n2 ") == 3, "omdiscd has found the guests")
    assert machine.sh(f"readlink /proc/{machine.show('MainPID')}/exe").strip() == str(Path(sys.executable).resolve())
    assert 'policy = "idle"' in machine.sh("omdiscd --check-config")
    for to in ("home", "n2"):
        machine.run("migrate", str(pair.job), to)
        lab.run("n2", ["migrate", str(pair.guest), "n1" if to == "n2" else to], check=True)
    pair.go_on()
    pair.end()

    machine.run("migrate", "--checkpoint", saved)
    lab.kill("n2")  # the old agent restarts the job with a helper that it has not imported
    machine.sh("touch /root/end-saved")
    machine.wait_for("ExecMainStatus", "7", "saved")
    assert counted(machine.sh("cat /root/saved"))
