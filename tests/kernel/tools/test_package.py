"""The Debian package, built and unpacked: what it holds, and for which machines it is.  (tests/cluster/test_package.py installs it.)"""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from omtools.setup import isolation, system_python

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


pytestmark = pytest.mark.thorough  # it compiles and packs everything


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package as it lies below /, with ``DEBIAN``."""
    where = tmp_path_factory.mktemp("deb")
    built = subprocess.run(["make", "-s", "-C", ROOT, "deb", f"INTO={where}"], capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    (package,) = where.glob("openmosix-userspace_*_amd64.deb")
    assert built.stdout.split()[-1] == str(package)
    subprocess.run(["dpkg-deb", "-R", package, where / "tree"], check=True)
    return where / "tree"


def field(tree: Path, name: str) -> str:
    found = re.search(rf"(?m)^{name}: (.*)$", (tree / "DEBIAN/control").read_text())
    assert found
    return found[1]


@pytest.mark.thorough
def test_it_suits_the_oldest_distribution(tree: Path) -> None:
    """Debian 12 has glibc 2.36 and OpenSSL 3.0."""
    needs = field(tree, "Depends")
    glibc = re.search(r"libc6 \(>= 2\.(\d+)\)", needs)
    assert glibc and int(glibc[1]) <= 36 and "libssl3 (>= 3.0.0)" in needs, needs


@pytest.mark.thorough
def test_commands_pages_and_completion_are_where_the_system_looks(tree: Path) -> None:
    for command in PROJECT["scripts"]:
        program = tree / "usr/bin" / command
        script = tree / "usr/libexec/mig/mosrun.py" if program.is_symlink() else program  # of one that is compiled
        options = " -Es" if command in isolation.COMMANDS else ""
        assert program.stat().st_mode & 0o777 == 0o755 and script.read_text().startswith(f"#!/usr/lib/mig/bin/python{options}\n")
    for page in (ROOT / "docs/man").glob("*.md"):
        assert list(tree.glob(f"usr/share/man/man?/{page.stem}.?.gz")), page.stem
    for f in ("bash-completion/completions/mosctl", "fish/vendor_completions.d/mosctl.fish", "zsh/vendor-completions/_mig"):
        assert (tree / "usr/share" / f).is_file()
    assert (tree / "usr/share/openmosix/alerts.yml").is_file() and (tree / "usr/share/openmosix/dashboard.json").is_file()
    page = tree / "usr/share/cockpit/openmosix"
    assert (page / "manifest.json").is_file() and '"/usr/lib/mig/bin/python"' in (page / "interpreter.js").read_text()
    suggested = "cockpit, debian-archive-keyring, dnsmasq-base, fuse3, keepalived, mmdebstrap, nftables, squashfs-tools"
    assert field(tree, "Suggests") == suggested
    unit = (tree / "usr/lib/systemd/system/omdiscd.service").read_text()
    assert "ExecStart=/usr/bin/omdiscd -n\n" in unit
    assert (tree / "usr/lib/systemd/system/omdiscd.service.wants/omdiscd-criu.service").is_file()
    assert (tree / "usr/lib/systemd/system/omdiscd.service.wants/omdiscd-criu-update.timer").is_file()
    assert "mosctl setup --update\n" in (tree / "usr/lib/systemd/system/omdiscd-criu-update.service").read_text()
    assert "/usr/bin/mosctl expel --for sleep" in (tree / "usr/lib/systemd/system/sleep.target.wants/omdiscd-sleep.service").read_text()
    assert (tree / "DEBIAN/conffiles").read_text() == "/etc/mig/omdiscd.toml\n"


def test_it_has_our_helpers_and_nothing_of_criu(tree: Path) -> None:
    """CRIU has another licence; a package with it would need its sources beside it."""
    libexec = tree / "usr/libexec/mig"
    ours = {"deputy", "deputy-reverse", "deputy-spawn", "mig-cell", "mospam", "mosrun", "step-start"}
    ours |= {"locks.so", "mosrun.py", "pages.so", "pump.so", "relay", "sandbox.so", "shim.so"}
    assert {f.name for f in libexec.iterdir()} == ours
    assert all(f.stat().st_mode & 0o777 == 0o755 for f in libexec.iterdir())
    assert not list(tree.rglob("pycriu")) and not list(tree.rglob("__pycache__"))


def test_entry_points_are_found(tree: Path) -> None:
    """Policies are looked for by them."""
    code = """
import sys
from importlib.metadata import distributions
(d,) = distributions(name="openmosix-userspace", path=[sys.argv[1]])
print(d.name, d.version, *sorted(f"{e.group}:{e.name}={e.value}" for e in d.entry_points))"""
    where = system_python.below(tree, system_python.MODULES)
    name, version, *points = subprocess.run(
        [sys.executable, "-c", code, where], capture_output=True, text=True, check=True
    ).stdout.split()  # fmt: skip
    assert (name, version) == (PROJECT["name"], field(tree, "Version"))
    groups = {"console_scripts": PROJECT["scripts"], **PROJECT["entry-points"]}
    assert points == sorted(f"{group}:{k}={v}" for group, names in groups.items() for k, v in names.items())


@pytest.mark.parametrize("script", ["preinst", "postinst", "prerm", "postrm"])
def test_maintainer_scripts_are_shell(tree: Path, script: str) -> None:
    assert (tree / "DEBIAN" / script).stat().st_mode & 0o777 == 0o755
    subprocess.run(["sh", "-n", tree / "DEBIAN" / script], check=True)
