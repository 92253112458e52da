"""The project installed as its users do: what wheel and sdist hold, `mosctl setup` outside of a clone, and a lab from there."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig import binaries
from mig.criu import layout
from tests.cluster.conftest import make_name

ROOT = Path(__file__).parents[2]
NOT_SOURCE = shutil.ignore_patterns(".git", ".venv", ".*_cache", ".hypothesis", "__pycache__", "*.egg-info", "build", "dist", "out")
NOT_NEEDED = shutil.ignore_patterns(
    "omdev.pth", "__editable__*", "openmosix*", "__pycache__", "pip*", "setuptools*", "mypy*", "ruff*", "hypothesis*"
)
BUILD = "import sys; from setuptools import build_meta; getattr(build_meta, sys.argv[1])(sys.argv[2])"
JOB = """
sh -c 'until [ -e /tmp/stop ]; do :; done; echo the end; exit 37' >/tmp/out 2>&1 </dev/null &
migrate $! n2 && migrate $! n3 && migrate $! home || exit
migrate $! n2 || exit
touch /tmp/stop; wait $!
echo "status $?, said: $(cat /tmp/out)"
"""


def run(*argv: str | Path, user: int = 0, **kwargs: str | Path) -> subprocess.CompletedProcess[str]:
    env = {k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "MIG_LIBEXEC")} | {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    env["MIG_COCKPIT_DIR"] = str(Path(argv[0]).parent.parent / "cockpit")  # inside the installation, not in the machine's /usr/local
    return subprocess.run(argv, capture_output=True, text=True, env=env, user=user, cwd=kwargs.get("cwd", "/"))


def build(tree: Path, kind: str, to: Path) -> Path:
    """A ``wheel`` or an ``sdist`` of a tree."""
    to.mkdir()
    done = run(sys.executable, "-c", BUILD, f"build_{kind}", to, cwd=tree)
    assert done.returncode == 0, done.stderr
    (made,) = to.iterdir()
    return made


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with ``sdist``, ``wheel``, and ``again``, the wheel that is built from the sdist."""
    out = tmp_path_factory.mktemp("built")
    tree = out / "tree"
    shutil.copytree(ROOT, tree, ignore=NOT_SOURCE)
    (out / "unpacked").mkdir()
    assert run("tar", "-xf", build(tree, "sdist", out / "sdist"), "-C", out / "unpacked").returncode == 0
    (unpacked,) = (out / "unpacked").iterdir()
    build(tree, "wheel", out / "wheel")
    build(unpacked, "wheel", out / "again")
    return out


def content(directory: Path) -> dict[str, bytes]:
    (wheel,) = directory.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


@pytest.mark.thorough
def test_a_wheel_holds_all_that_is_needed_and_is_the_same_from_an_sdist(built: Path) -> None:
    wheel = content(built / "wheel")
    assert {n: b for n, b in content(built / "again").items() if wheel.get(n) != b} == {}
    for root in (ROOT, ROOT / "daemon", ROOT / "tools"):
        for package in ("mig", "omdiscd", "omtools"):
            for kind in ("*.py", "*.c", "*.h", "mig.*", "page/*", "*.yml", "*.json"):
                for file in (root / package).rglob(kind):
                    assert wheel[str(file.relative_to(root))] == file.read_bytes()
    assert not [n for n in wheel if n.startswith("omdev")], "what only a clone needs"
    (data,) = {n.split("/")[0] for n in wheel if ".data/" in n}
    for page in (ROOT / "docs" / "man").glob("*.md"):
        assert any(n.startswith(f"{data}/data/share/man/man") and n.split("/")[-1][:-2] == page.stem for n in wheel), page.name
    assert f"{data}/data/share/bash-completion/completions/migrate" in wheel
    assert {f"{data}/data/share/openmosix/{name}" for name in ("alerts.yml", "dashboard.json")} <= set(wheel)
    (licence,) = [b for n, b in wheel.items() if n.endswith("/LICENSE")]
    assert licence == (ROOT / "LICENSE").read_bytes()


@pytest.fixture(scope="module")
def installed(built: Path) -> Iterator[Path]:
    """The wheel in a virtual environment that knows nothing of the clone.  What would take minutes to fetch is brought along, as on a
    machine without a network: CRIU, and copies of the Python packages that this one needs."""
    with tempfile.TemporaryDirectory(prefix="mig-installed-", dir="/var/tmp") as d:
        venv = Path(d) / "venv"
        os.chmod(d, 0o755)
        (wheel,) = (built / "wheel").iterdir()
        assert run(sys.executable, "-m", "venv", "--without-pip", venv).returncode == 0
        ours = Path(sysconfig.get_path("purelib"))
        shutil.copytree(ours, venv / ours.relative_to(sys.prefix), ignore=NOT_NEEDED, dirs_exist_ok=True)
        pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", venv / "bin" / "python")
        done = run(*pip, "install", "--no-index", wheel)
        assert done.returncode == 0, done.stderr
        criu = venv / "libexec" / "mig" / "criu"
        shutil.copytree(layout.base(), criu, ignore=shutil.ignore_patterns("shim.so", "suits"))
        yield venv


@pytest.mark.long
def test_setup_puts_in_place_what_is_missing(installed: Path) -> None:
    mosctl, libexec = installed / "bin" / "mosctl", installed / "libexec" / "mig"
    record = binaries.record(libexec, "relay")

    def missing() -> str:
        done = run(mosctl, "setup", "--check")
        assert done.returncode == (done.stdout != "nothing is missing\n")
        return done.stdout

    names = "deputy, deputy-reverse, deputy-spawn, mig-cell, mospam, mosrun, step-start, "
    names += "locks.so, pump.so, sandbox.so, shim.so, pages.so, relay"
    assert f"compiled helpers: {names}" in missing()
    remedy = f"(run `{mosctl} setup`)"
    assert f"FAIL relay: {libexec}/relay is missing {remedy}" in run(mosctl, "doctor").stdout
    refused = run(mosctl, "setup", user=65534)
    assert refused.returncode == 6 and f"sudo {mosctl} setup" in refused.stderr and not record.exists()

    done = run(mosctl, "setup")
    assert done.returncode == 0, done.stderr
    assert missing() == "nothing is missing\n"
    assert run(mosctl, "setup").stdout.startswith("nothing was missing")
    assert "FAIL" not in run(mosctl, "doctor").stdout
    assert run("env", "PYTHONHOME=/nowhere", mosctl, "--help").returncode == 0

    page = installed / "cockpit" / "openmosix"
    assert f'"{installed}/bin/python"' in (page / "interpreter.js").read_text()
    (page / "main.js").write_text("// of the version before")
    assert missing() == f"missing: the page for Cockpit in {page}\n"
    assert run(mosctl, "setup").returncode == 0
    assert (page / "main.js").read_bytes() == (ROOT / "tools/omtools/web/page/main.js").read_bytes()

    # what an upgrade by pip leaves: helpers of the version before
    record.write_text("0000 -O2")
    assert f"was compiled for another version of the project {remedy}" in run(mosctl, "doctor").stdout
    assert missing() == "missing: compiled helpers: relay\n"
    assert "compiling relay.c" in run(mosctl, "setup").stderr
    assert missing() == "nothing is missing\n"


@pytest.mark.thorough
def test_a_process_moves_in_a_lab_of_that_installation(installed: Path) -> None:
    assert run(installed / "bin" / "mosctl", "setup").returncode == 0
    lab = (installed / "bin" / "moslab", "--lab", make_name())
    try:
        up = run(*lab, "up", "3")
        assert up.returncode == 0, up.stderr
        done = run(*lab, "run", "n1", "--", "bash", "-c", JOB)
        assert "status 37, said: the end\n" in done.stdout, done.stdout + done.stderr
        assert str(installed) in run(*lab, "run", "n1", "--", "sh", "-c", "command -v migrate").stdout
    finally:
        down = run(*lab, "down")
    assert down.returncode == 0, down.stderr
