"""The virtual cluster itself: what a node is, what its commands see, and that nothing is left of it."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from omtools.moslab import cli, enter, init, limits, network
from omtools.moslab import lab as labs

from mig.errors import BadInput
from mig.kernel import cgroup
from tests.support.lab.helpers import GUESTS
from tests.support.waiting import first

MOSLAB = str(Path(sys.prefix) / "bin" / "moslab")


def moslab(*args: str, **kwargs: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run([MOSLAB, *args], capture_output=True, text=True, **kwargs)


def traces(name: str) -> dict[str, list[str]]:
    """Everything on this machine that carries the name of a lab."""
    mine = f"moslab-{name}"
    found: dict[str, list[str]] = {"processes": [], "mounts": [], "cgroups": [], "files": []}
    for p in Path("/proc").iterdir():
        if p.name.isdigit():
            try:
                state = (p / "stat").read_text(errors="replace").rpartition(")")[2].split()[0]
                if f"/{mine}/" in (p / "cgroup").read_text(errors="replace") and state not in "ZX":
                    found["processes"].append(p.name)
            except (FileNotFoundError, ProcessLookupError):
                continue
    found["mounts"] = [line for line in Path("/proc/self/mountinfo").read_text().splitlines() if f"/run/moslab/{name}" in line]
    for hierarchy in (cgroup.root(), limits.v1_cpu()):
        if hierarchy is not None and (hierarchy / mine).exists():
            found["cgroups"].append(str(hierarchy / mine))
    found["files"] = [str(p) for p in (Path("/run/moslab") / name,) if p.exists()]
    return {k: v for k, v in found.items() if v}


def interfaces() -> set[str]:
    return {name for _, name in socket.if_nameindex()}


def network_namespaces() -> set[int]:
    """Inodes of the network namespaces that some process of this machine is in."""
    found = set()
    for p in Path("/proc").iterdir():
        if p.name.isdigit():
            try:
                found.add((p / "ns/net").stat().st_ino)
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                continue  # ended, or a process that is nobody's business (pid 1 of some machines)
    return found


@pytest.fixture
def name() -> Iterator[str]:
    """A name for a lab that the test starts itself; it is removed and must have left nothing."""
    n = f"t{os.getpid()}-x"
    yield n
    moslab("--lab", n, "down")
    assert traces(n) == {}


# -- a whole lab --------------------------------------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_two_labs_at_once_and_nothing_left(own_lab: Callable[..., Any]) -> None:
    links = interfaces()
    a, b = own_lab("--no-wait", nodes=2), own_lab("--no-wait", nodes=3)
    assert a.run("n1", "hostname").stdout == b.run("n1", "hostname").stdout == "n1\n"
    a.run("n1", "touch /etc/only-in-a", check=True)
    assert b.run("n1", "ls /etc/only-in-a").returncode == 2
    ours = {network.BRIDGE, "eth0", *(n.name for n in b.lab.nodes)}
    assert not (interfaces() - links) & ours, "the machine's own network must not be touched"
    # held open: the number of one that is gone would be given to another
    held = [os.open(f"/proc/{x.lab.pid_file(n).read_text()}/ns/net", os.O_RDONLY) for x in (a, b) for n in x.lab.nodes]
    namespaces = {os.fstat(fd).st_ino for fd in held}
    assert len(namespaces) == 5
    a.spawn("n1", "sleep 1000 & sleep 1000")
    a.down()
    assert traces(a.name) == {}
    assert b.run("n3", "true").returncode == 0
    b.down()
    assert traces(b.name) == {}
    assert not network_namespaces() & namespaces
    for fd in held:
        os.close(fd)
    assert moslab("--lab", a.name, "down").returncode == 0, "down again is fine"


def test_status(bare_lab: Any) -> None:
    status = json.loads(bare_lab.moslab("status", "--json", check=True).stdout)
    assert [n["name"] for n in status["nodes"]] == ["n1", "n2"]
    assert all(n["state"] == "on" and not n["cut"] for n in status["nodes"])
    assert Path(f"/proc/{status['nodes'][0]['init_pid']}/comm").read_text() == "moslab-init\n"
    lines = bare_lab.moslab("status", check=True).stdout.splitlines()
    assert lines[0].split()[:2] == ["node", "state"] and lines[1].split()[:3] == ["n1", "on", "ok"]


@pytest.mark.parametrize("delay", first(3, [0.1, 0.2, 0.3, 0.05, 0.15, 0.25, 0.4]))
def test_down_after_a_crash_of_up(name: str, delay: float) -> None:
    up = subprocess.Popen([MOSLAB, "--lab", name, "up", "3", "--no-wait"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    time.sleep(delay)
    up.kill()
    up.wait()
    assert moslab("--lab", name, "down").returncode == 0
    assert traces(name) == {}


def test_up_that_fails_cleans_up(name: str) -> None:
    r = moslab("--lab", name, "up", "2", "--set", "no_such_key=1")
    assert r.returncode == 2 and "no_such_key" in r.stderr
    assert traces(name) == {}
    # 1 bit/s above the least that is taken: the kernel has no such token bucket
    r = moslab("--lab", name, "up", "2", "--link", "99999999999999gbit")
    assert r.returncode == 4, r.stderr
    assert traces(name) == {}


def test_down_ends_an_up_that_hangs(name: str) -> None:
    up = subprocess.Popen([MOSLAB, "--lab", name, "up", "2", "--no-wait"], stderr=subprocess.DEVNULL)
    launch = cgroup.root() / f"moslab-{name}" / "launch" / "cgroup.procs"
    while not (launch.exists() and str(up.pid) in launch.read_text().split()):
        assert up.poll() is None
    os.kill(up.pid, signal.SIGSTOP)
    assert moslab("--lab", name, "down").returncode == 0
    assert up.wait() == -signal.SIGKILL


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_up_that_is_told_to_end_takes_all_with_it(name: str, number: signal.Signals) -> None:
    up = subprocess.Popen([MOSLAB, "--lab", name, "up", "3"], stderr=subprocess.DEVNULL)
    launch = cgroup.root() / f"moslab-{name}" / "launch" / "cgroup.procs"
    while not (launch.exists() and str(up.pid) in launch.read_text().split()):
        assert up.poll() is None
    up.send_signal(number)
    assert up.wait() == 128 + number
    assert traces(name) == {}


@pytest.mark.thorough
def test_up_with_a_daemon_that_ends(name: str) -> None:
    r = moslab("--lab", name, "up", "1", "--set", 'interfaces=["nowhere0"]')
    assert r.returncode == 4 and "nowhere0" in r.stderr, r.stderr
    assert traces(name) == {}


# -- daemons ------------------------------------------------------------------------------------------------------------------------


def test_all_daemons_see_each_other(lab: Any) -> None:
    for node in ("n1", "n2", "n3"):
        rows = json.loads(lab.run(node, "mosctl status --json", check=True).stdout)
        assert {r["name"]: r["state"] for r in rows} == {"n1": "alive", "n2": "alive", "n3": "alive"}


@pytest.mark.thorough
def test_a_killed_daemon_stays_dead_until_restarted(lab: Any) -> None:
    pid = lab.daemon_pid("n1")
    assert lab.run("n1", f"cat /proc/{pid}/comm; ps -o ppid= -p {pid}").stdout.split() == ["omdiscd", "1"]
    lab.signal("n1", pid, signal.SIGKILL)
    lab.wait_for(lambda: not lab.daemon_pid("n1"))
    assert [n["omdiscd"] > 0 for n in json.loads(lab.moslab("status", "--json").stdout)["nodes"]] == [False, True, True]
    lab.restart_daemon("n1")
    again = lab.daemon_pid("n1")
    lab.restart_daemon("n1")
    assert lab.daemon_pid("n1") not in (0, pid, again), "one that runs is replaced"
    assert not lab.alive("n1", again)


@pytest.mark.thorough
def test_a_started_node_is_in_the_pool_again(lab: Any) -> None:
    lab.kill("n3")
    lab.start("n3")
    assert "n3" in lab.run("n1", "mosctl status", check=True).stdout
    assert lab.run("n3", "mosctl status --json").stdout.count('"alive"') == 3


@pytest.mark.thorough
def test_the_shared_lab_is_made_whole(lab: Any) -> None:
    lab.kill("n2")
    lab.cut("n3")
    lab.signal("n1", lab.daemon_pid("n1"), signal.SIGKILL)
    pid = lab.spawn("n3", "sleep 1000")
    lab.make_whole()
    assert not lab.alive("n3", pid)
    for node in ("n1", "n2", "n3"):
        assert lab.run(node, "mosctl status --json", check=True).stdout.count('"alive"') == 3


# -- what a node is -----------------------------------------------------------------------------------------------------------------


def test_a_node_is_a_machine_of_its_own(bare_lab: Any) -> None:
    def of(node: str, command: str) -> str:
        return str(bare_lab.run(node, command, check=True).stdout)

    assert of("n2", "hostname; cat /etc/hostname") == "n2\nn2\n"
    assert of("n1", "getent hosts n2").split() == [bare_lab.lab.node("n2").addr, "n2"]
    assert of("n1", "cat /proc/1/comm") == "moslab-init\n"
    assert of("n1", "ls /sys/class/net").split() == ["eth0", "lo"]
    assert of("n1", "stat -f -c %T / /run /dev /tmp").split() == ["overlayfs", "tmpfs", "tmpfs", "overlayfs"]
    devices = "null zero full random urandom tty fuse ptmx"
    assert of("n1", f"cd /dev && stat -L -c '%n %a' {devices}") == "".join(f"{d} 666\n" for d in devices.split())
    assert of("n1", "echo x | tee /dev/full 2>&1 | grep -c space") == "1\n"
    for kind in ("pid", "mnt", "uts", "ipc", "net", "cgroup"):
        assert of("n1", f"readlink /proc/self/ns/{kind}") != of("n2", f"readlink /proc/self/ns/{kind}")
    assert of("n1", "cat /proc/sys/kernel/random/boot_id") != of("n2", "cat /proc/sys/kernel/random/boot_id")
    key = of("n1", "stat -c %a /etc/mig/cluster.key; sha256sum < /etc/mig/cluster.key")
    assert key.startswith("600") and key == of("n2", "stat -c %a /etc/mig/cluster.key; sha256sum < /etc/mig/cluster.key")
    assert not Path("/etc/mig/cluster.key").exists() or key.split()[1] not in of("n1", "true")
    for tool in ("omdiscd", "migrate", "mosrun", "mosps", "mosctl"):
        assert of("n1", f"command -v {tool}") == f"{Path(sys.prefix) / 'bin' / tool}\n"


def test_cgroups_of_a_node(bare_lab: Any) -> None:
    code = (
        "from mig.kernel.cgroup import *; g = Cgroup(root() / 'mine'); g.create(); g.add(0); print(of(1) == root());"
        "Cgroup(root()).add(0); g.remove()"
    )
    assert bare_lab.run("n1", [sys.executable, "-c", code], check=True).stdout == "True\n"


@pytest.mark.thorough
def test_the_disk_stays_and_run_does_not(bare_lab: Any) -> None:
    lab = bare_lab
    boot = lab.run("n2", "echo keep > /root/kept; echo lose > /run/lost; cat /proc/sys/kernel/random/boot_id", check=True).stdout
    pid = lab.spawn("n2", "sleep 1000")
    assert not Path("/root/kept").exists()
    assert lab.run("n1", "cat /root/kept").returncode == 1
    lab.kill("n2")
    assert lab.moslab("run", "n2", "--", "true").returncode == 2
    assert [n["state"] for n in json.loads(lab.moslab("status", "--json").stdout)["nodes"]] == ["on", "off"]
    assert lab.moslab("cut", "n2").returncode == 2
    lab.moslab("kill", "n2", check=True)
    lab.moslab("start", "n2", "--no-wait", check=True)
    assert lab.run("n2", "cat /root/kept; ls /run/lost; cat /proc/sys/kernel/random/boot_id").stdout.split() not in (
        ["keep"],
        ["keep", boot.strip()],
    )
    assert lab.run("n2", "cat /root/kept").stdout == "keep\n"
    assert not lab.alive("n2", pid) or lab.path("n2", f"/proc/{pid}/comm").read_text() != "sleep\n"
    assert lab.moslab("start", "n2").returncode == 2
    assert hears(lab), "the network of the started node works"


def test_criu_takes_the_cache(bare_lab: Any) -> None:
    base = Path(sys.prefix) / "libexec/mig/criu"
    before = bare_lab.path("n1", "/run/criu.kdat").read_bytes()
    r = bare_lab.run("n1", f"{base}/ld.so --library-path {base}/lib {base}/criu check -v4")
    assert "Loaded kdat cache" in r.stdout + r.stderr
    assert bare_lab.path("n1", "/run/criu.kdat").read_bytes() == before


def hears(lab: Any, listener: str = "n1", talker: str = "n2") -> bool:
    """Whether a datagram gets from one node to the other."""
    addr = lab.lab.node(listener).addr
    listen = f"import socket; s = socket.socket(2, 2); s.bind(('{addr}', 9)); print('ready', flush=True); s.recv(9); print('got')"
    pid = lab.spawn(listener, [sys.executable, "-S", "-c", listen])
    lab.wait_for(lambda: "ready" in lab.output(listener, pid))
    talk = f"import socket, time; s = socket.socket(2, 2)\nfor i in range(5): s.sendto(b'x', ('{addr}', 9)); time.sleep(0.1)"
    lab.run(talker, [sys.executable, "-S", "-c", talk])
    # what has come lies in its socket by now; if nothing has, it reads on
    lab.wait_for(lambda: "got" in lab.output(listener, pid) or reads_in_vain(lab, listener, pid), "it has read or waits")
    lab.signal(listener, pid, signal.SIGKILL)
    return "got" in lab.output(listener, pid)


def reads_in_vain(lab: Any, node: str, pid: int) -> bool:
    """Whether a process waits in recvfrom."""
    return bool(lab.path(node, f"/proc/{pid}/syscall").read_text().startswith("45 "))


@pytest.mark.thorough
def test_cut_and_heal(bare_lab: Any) -> None:
    assert hears(bare_lab) and hears(bare_lab, "n2", "n1")
    bare_lab.moslab("cut", "n2", check=True)
    assert not hears(bare_lab)
    assert json.loads(bare_lab.moslab("status", "--json").stdout)["nodes"][1]["cut"]
    assert bare_lab.run("n2", "cat /sys/class/net/eth0/carrier").stdout == "1\n", "the node must not notice"
    bare_lab.moslab("heal", "n2", check=True)
    assert hears(bare_lab)
    bare_lab.moslab("heal", "n2", check=True)


@pytest.mark.thorough
def test_link_and_speed(own_lab: Callable[..., Any]) -> None:
    lab = own_lab("--no-wait", "--link", "100mbit", "--speed", "n2=0.5", "--set", "auto=all", "--set", "gossip_s=0.5", nodes=2)
    assert "tbf" in lab.run("n1", "tc qdisc show dev eth0; true").stdout
    assert "rate 100Mbit" in subprocess.run(
        ["nsenter", f"--net={lab.lab.switch}", "tc", "qdisc", "show", "dev", "n1"], capture_output=True, text=True, check=True
    ).stdout  # fmt: skip
    full = 0.9 * len(os.sched_getaffinity(0)) / 2
    assert [n["cpus"] for n in json.loads(lab.moslab("status", "--json").stdout)["nodes"]] == pytest.approx([full, full / 2], abs=0.01)
    v1 = limits.v1_cpu()
    quota = (
        (v1 / f"moslab-{lab.name}/n2/{limits.WORK}/cpu.cfs_quota_us" if v1 else lab.lab.cgroup.path / "n2/cpu.max").read_text().split()[0]
    )
    assert int(quota) == pytest.approx(full / 2 * limits.PERIOD_US, abs=100)
    config = lab.run("n2", "cat /etc/mig/omdiscd.toml").stdout.splitlines()
    assert {'name = "n2"', "speed = 0.5", 'auto = "all"', "gossip_s = 0.5", "allow_root_guests = true"} <= set(config)
    # in the groups from the start: what a process of the node burns is counted there
    assert "moslab" not in lab.run("n1", "cat /proc/self/cgroup").stdout


# -- run ----------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "status"),
    [("true", 0), ("exit 37", 37), ("kill -9 $$", 137), ("kill -TERM $$", 143), ("kill -SEGV $$", 139), ("no-such-command", 127)],
)
def test_exit_status(bare_lab: Any, command: str, status: int) -> None:
    assert bare_lab.moslab("run", "n1", "--", "bash", "-c", command).returncode == status


def test_commands_that_cannot_start(bare_lab: Any) -> None:
    missing, forbidden = bare_lab.moslab("run", "n1", "--", "no-such"), bare_lab.moslab("run", "n1", "--", "/etc/passwd")
    assert (missing.returncode, forbidden.returncode) == (127, 126)
    assert "no-such" in missing.stderr and "Permission denied" in forbidden.stderr
    assert bare_lab.moslab("spawn", "n1", "--", "no-such").returncode == 127
    assert bare_lab.moslab("run", "n1", "-u", "nobody-here", "--", "true").returncode == 2


def test_what_lies_in_the_machine_s_tmp_is_in_no_test_s_way(own_lab: Any) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name, "file").touch()
        lab = own_lab("--no-wait", "--hide", f"{name}/file", "--hide", "/no/such/file", nodes=1)
        assert lab.run("n1", f"echo own > {name} && cat {name}", 1000).stdout == "own\n"
        assert os.listdir(name) == ["file"]


def test_standard_descriptors_are_passed_as_they_are(bare_lab: Any, tmp_path: Path) -> None:
    data = os.urandom(3 << 20)
    r = subprocess.run(
        [MOSLAB, "--lab", bare_lab.name, "run", "n1", "--", "sh", "-c", "cat; echo problem >&2"], input=data, capture_output=True
    )
    assert r.stdout == data and r.stderr == b"problem\n"
    with (tmp_path / "out").open("wb") as out:
        subprocess.run(
            [MOSLAB, "--lab", bare_lab.name, "run", "n1", "--", "echo", "to a file"], stdout=out, stdin=subprocess.DEVNULL, check=True
        )
    assert (tmp_path / "out").read_text() == "to a file\n"
    # the machine's /dev/null would be a file of a mount that the node does not have
    assert (
        bare_lab.moslab("run", "n1", "--", "stat", "-L", "-c", "%d", "/dev/stdin", "/dev/null", stdin=subprocess.DEVNULL).stdout.split()
        == [bare_lab.run("n1", "stat -c %d /dev/null").stdout.strip()] * 2
    )


def test_options_of_the_command_are_its_own(bare_lab: Any) -> None:
    assert bare_lab.moslab("run", "n1", "--", "echo", "-u", "--", "--help").stdout == "-u -- --help\n"
    assert bare_lab.moslab("run", "n1", "echo", "a", "b").stdout == "a b\n"
    assert bare_lab.moslab("run", "n1", "--").returncode == 2


def test_user(bare_lab: Any) -> None:
    r = bare_lab.moslab(
        "run", "n1", "-u", "4242", "--", "bash", "-c", "id -u; id -g; id -G; echo $HOME $USER; grep CapEff /proc/self/status"
    )
    assert r.stdout.split() == ["4242", "4242", "4242", "/", "4242", "CapEff:", "0000000000000000"]
    assert bare_lab.moslab("run", "n1", "-u", "nobody", "--", "id", "-un").stdout == "nobody\n"


def test_a_command_has_its_parent_in_the_node(bare_lab: Any) -> None:
    r = bare_lab.run("n1", "echo $$ $PPID; ps -o sid= -p $$; cat /proc/$PPID/comm")
    pid, parent, session, comm = r.stdout.split()
    assert int(parent) > 1 and session == pid and comm == "moslab-session"


def test_signals_are_passed_on(bare_lab: Any) -> None:
    script = "trap 'echo got; exit 5' TERM; echo ready; while :; do sleep 0.1; done"
    p = subprocess.Popen([MOSLAB, "--lab", bare_lab.name, "run", "n1", "--", "bash", "-c", script], stdout=subprocess.PIPE, text=True)
    assert p.stdout is not None
    assert p.stdout.readline() == "ready\n"
    p.terminate()
    assert p.communicate()[0] == "got\n"
    assert p.returncode == 5


def test_a_caller_that_dies_is_a_hangup(bare_lab: Any) -> None:
    p = subprocess.Popen(
        [MOSLAB, "--lab", bare_lab.name, "run", "n1", "--", "bash", "-c", "echo $$; exec sleep 1000"], stdout=subprocess.PIPE, text=True
    )
    assert p.stdout is not None
    pid = int(p.stdout.readline())
    # bash notes a hangup and obeys it later, which a moment before its exec is never
    bare_lab.wait_for(lambda: bare_lab.path("n1", f"/proc/{pid}/comm").read_text() == "sleep\n")
    p.kill()
    p.communicate()
    bare_lab.wait_for(lambda: not bare_lab.alive("n1", pid))


def test_a_caller_that_dies_before_it_is_answered_is_a_hangup(bare_lab: Any) -> None:
    ours, theirs = os.pipe()
    with socket.socket(socket.AF_UNIX) as caller:
        caller.connect(str(bare_lab.lab.socket(bare_lab.lab.node("n1"))))
        init.send(caller, [theirs] * 3, op="run", argv=["sleep", "1000"], env=enter.environment(), cwd=["/"], tty=[])
    os.close(theirs)
    bare_lab.wait_for(lambda: select.select([ours], [], [], 0)[0], "nobody has its output any more")
    assert os.read(ours, 1) == b""
    os.close(ours)


def test_a_node_that_dies_ends_run(bare_lab: Any) -> None:
    p = subprocess.Popen(
        [MOSLAB, "--lab", bare_lab.name, "run", "n2", "--", "sh", "-c", "echo; sleep 1000"], stdout=-1, stderr=-1, text=True
    )
    assert p.stdout is not None
    p.stdout.readline()
    bare_lab.kill("n2")
    assert "n2 went down" in p.communicate()[1]
    assert p.returncode == 4
    bare_lab.moslab("start", "n2", "--no-wait", check=True)


# -- spawn --------------------------------------------------------------------------------------------------------------------------


def test_spawn(bare_lab: Any) -> None:
    script = "echo $$ $PPID $(id -u); readlink /proc/self/fd/0; echo problem >&2; exec sleep 1000"
    r = bare_lab.moslab("spawn", "n1", "-u", "1234", "--", "bash", "-c", script, check=True)
    pid = int(r.stdout)
    bare_lab.spawned.append(("n1", pid))
    bare_lab.wait_for(lambda: "problem" in bare_lab.output("n1", pid))
    assert bare_lab.output("n1", pid) == f"{pid} 1 1234\n/dev/null\nproblem\n"
    assert bare_lab.run("n1", f"ps -o ppid=,sid=,tty= -p {pid}").stdout.split() == ["1", str(pid), "?"]
    bare_lab.signal("n1", pid, signal.SIGKILL)
    bare_lab.wait_for(lambda: not bare_lab.path("n1", f"/proc/{pid}").exists(), what="pid 1 reaps it")


# -- bad input ----------------------------------------------------------------------------------------------------------------------


def test_bad_input(bare_lab: Any, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    for args in (
        ["--lab", name, "status"],
        ["--lab", name, "run", "n1", "--", "true"],
        ["--lab", "../x", "up"],
        ["--lab", name, "up", "0"],
        ["--lab", name, "up", "many"],
        ["--lab", name, "up", "--speed", "n9=0.5"],
        ["--lab", name, "up", "--speed", "n1=fast"],
        ["--lab", name, "up", "--speed", "n1=0"],
        ["--lab", name, "up", "--link", "fast"],
        ["--lab", name, "up", "--set", "auto"],
        ["--lab", name, "up", "--set", "auto=sometimes"],
        ["--lab", bare_lab.name, "up"],
        ["--lab", bare_lab.name, "kill", "n7"],
        ["--lab", bare_lab.name, "frobnicate"],
        ["--lab", bare_lab.name],
    ):
        with pytest.raises(SystemExit) as end:
            cli.main(args)
        said = capsys.readouterr().err
        assert end.value.code == 2, (args, said)
        assert said.startswith(("moslab: ", "usage: "))
    assert traces(name) == {}


def test_only_root(bare_lab: Any) -> None:
    r = bare_lab.run("n1", ["moslab", "up"], uid=1000)
    assert r.returncode == 6 and "root" in r.stderr


def test_help() -> None:
    r = moslab("--help")
    assert r.returncode == 0 and "/run/moslab/out/PID" in r.stdout
    assert moslab("--version").stdout.startswith("moslab ")


def test_rates() -> None:
    assert [cli.rate(t) for t in ("1gbit", "2.5Mbit", "9600", "0")] == [10**9, 2_500_000, 9600, 0]
    for wrong in ("fast", "1", "-1mbit", "1mbps", ""):
        with pytest.raises(BadInput):
            cli.rate(wrong)


def test_plan() -> None:
    lab = labs.plan("some", 4, speeds={"n3": 0.25}, link=0, settings={}, cores=8)
    assert [n.name for n in lab.nodes] == ["n1", "n2", "n3", "n4"]
    assert [n.quota for n in lab.nodes] == pytest.approx([1.8, 1.8, 0.45, 1.8])
    assert len({n.addr for n in lab.nodes} | {n.mac for n in lab.nodes}) == 8
    assert network.BRIDGE not in {n.name for n in lab.nodes}


@pytest.mark.thorough
def test_nodes_have_their_own_uptime_and_a_boot_empties_tmp(own_lab: Any) -> None:
    lab = own_lab("--no-wait", nodes=2)

    def days(node: str) -> list[int]:
        code = "import time; print(*(int(time.clock_gettime(c) // 86400) for c in (time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME)))"
        return [int(word) for word in lab.run(node, [sys.executable, "-c", code], check=True).stdout.split()]

    assert (days("n1"), days("n2")) == ([10, 10], [20, 20])
    lab.run("n2", "mkdir /tmp/scratch; touch /tmp/scratch/file /var/tmp/kept", 1000, check=True)
    lab.kill("n2")
    lab.moslab("start", "n2", "--no-wait", check=True)
    assert days("n2") == [0, 0]
    assert not lab.path("n2", "/tmp/scratch").exists() and lab.path("n2", "/var/tmp/kept").exists()


@pytest.mark.thorough
@pytest.mark.parametrize("role", ["guest", "keeper"])
def test_a_node_loses_power_while_a_thread_waits_for_its_own_root(own_lab: Any, role: str) -> None:
    lab = own_lab(nodes=1)
    pid = lab.spawn("n1", f"exec {sys.executable} {GUESTS}/stuck_in_fuse.py {role}", 0)
    lab.wait_for(lambda: lab.output("n1", pid) == "stuck\n", "the thread waits")
    lab.kill("n1")
    assert json.loads(lab.moslab("status", "--json", check=True).stdout)["nodes"][0]["state"] == "off"
