"""What this machine's CRIU can do, asked once; and the trial by which set-up chooses one."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from omtools import doctor
from omtools.setup import criu as setup
from omtools.setup import trial

from mig import paths
from mig.criu import features, layout


@pytest.fixture(autouse=True)
def own_run_dir(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(paths, "RUN", tmp_path / "run")


def test_features_are_found_and_kept_for_this_boot() -> None:
    found = features.probe()
    assert found.check, found.problem
    assert found.version[0].isdigit()
    cache = paths.RUN / "criu-features.json"
    written = cache.stat().st_mtime_ns
    assert features.probe() == found
    assert cache.stat().st_mtime_ns == written
    cache.write_text("not json")
    assert features.probe() == found


def test_a_missing_criu_is_a_finding_not_an_exception(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path))
    found = features.probe()
    assert not found.check
    assert "does not run" in found.problem
    (criu,) = [c for c in doctor.diagnose() if c.name == "criu"]
    assert criu.ok is False
    assert "make env" in criu.remedy


def test_a_criu_that_comes_later_is_found(tmp_path: Path) -> None:
    """omdiscd runs already when it is put in place."""
    script = """
import os, sys
from mig.criu import layout
try:
    layout.rpc()
except ImportError:
    os.symlink(sys.argv[1], layout.base())
    print(layout.rpc().criu_req.DESCRIPTOR.name)"""
    done = subprocess.run(
        [sys.executable, "-c", script, layout.base()], env={**os.environ, "MIG_LIBEXEC": str(tmp_path)}, capture_output=True, text=True
    )
    assert done.stdout == "criu_req\n", done.stderr


def test_what_is_kept_is_not_told_of_another_installation(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Two that both lack CRIU: each is told its own path."""
    for name in ("one", "other"):
        monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path / name))
        assert str(tmp_path / name) in features.probe().problem


def test_only_a_stale_empty_kerndat_file_is_removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    tmp = tmp_path / "criu.kdat.tmp"
    monkeypatch.setattr(features, "_KDAT_TMP", tmp)
    features.drop_stale_kerndat()  # none there
    tmp.touch()
    features.drop_stale_kerndat()
    assert tmp.exists()  # a CRIU may be filling it right now
    os.utime(tmp, (time.time() - 60, time.time() - 60))
    features.drop_stale_kerndat()
    assert not tmp.exists()


def test_the_installed_criu_passes_the_trial_and_a_broken_one_does_not(tmp_path: Path) -> None:
    assert trial.problem(Path(layout.base())) == ""
    assert trial.problem(tmp_path)


def test_the_doctor_blames_nothing_else_for_a_user_who_is_not_root() -> None:
    code = "import os; from omtools import doctor; os.setuid(65534); print(*(c.line() for c in doctor.diagnose()), sep='\\n')"
    lines = subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()
    assert "note criu: not tried (run it as root)" in lines
    assert all("run it as root" in line for line in lines if line.startswith(("FAIL root", "FAIL fuse")) or "userfaultfd: not" in line)


def test_the_doctor_finds_nothing_wrong_where_the_tests_run() -> None:
    findings = doctor.diagnose()
    assert [c.line() for c in findings if c.ok is False] == []
    assert all(c.remedy for c in findings if c.ok is not True)


@pytest.mark.parametrize(("regular", "ok"), [(0, None), (2, True)])
def test_the_doctor_names_a_link_protection_that_is_off(tmp_path: Path, regular: int, ok: bool | None) -> None:
    for name, value in ("symlinks", 1), ("regular", regular), ("fifos", 1):
        (tmp_path / f"protected_{name}").write_text(f"{value}\n")
    check = doctor.link_protection(tmp_path)
    assert (check.ok, "set fs.protected_regular=1 with" in check.remedy) == (ok, not ok)


def test_a_shim_of_another_version_is_found_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would let CRIU dump what it should leave out, and say nothing."""
    assert layout.shim_problem() == ""
    home = tmp_path / "criu"
    home.mkdir()
    monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path))
    assert "there is no" in layout.shim_problem()
    real = (Path(sys.prefix) / "libexec" / "mig" / "criu" / "shim.so").read_bytes()
    (home / "shim.so").write_bytes(real.replace(b"mig-shim-source:", b"mig-shim-source:0", 1))
    assert "another version" in layout.shim_problem()
    (shim,) = [c for c in doctor.diagnose() if c.name == "shim"]
    assert shim.ok is False and "make env" in shim.remedy


def test_a_criu_that_a_cell_has_stays_when_a_newer_one_comes(tmp_path: Path) -> None:
    """Its guest could not leave any more."""
    home, candidate, cell = tmp_path / "libexec" / "criu", tmp_path / "candidate", tmp_path / "cell"
    for d in (home, candidate, cell):
        d.mkdir(parents=True)
        (d / "criu").write_text(d.name)
    script = f"mount --bind {home} {cell} && echo mounted && read x"
    process = subprocess.Popen(["unshare", "--mount", "sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout and process.stdout.readline() == "mounted\n"
        setup._put(candidate, home)
        assert Path(f"/proc/{process.pid}/root{cell}/criu").read_text() == "criu"
    finally:
        process.communicate("\n")
    assert (home / "criu").read_text() == "candidate"
    setup._put(candidate, home)
    assert [d.name for d in home.parent.iterdir()] == ["criu"]


@pytest.mark.parametrize(
    ("file", "old", "new", "said"),
    [
        ("rpc_pb2.py", "SKIP", "SKIQ", "it lacks SKIP, which came with 3.19"),
        ("rpc_pb2.py", "reeze_cgroup", "reeze_cgrouq", "does not understand our requests: .*freeze_cgroup"),
        ("images/pidfd_pb2.py", "", "", "it does not know pidfd"),
    ],
)
@pytest.mark.thorough
def test_a_criu_that_is_too_old_for_us_is_found_out(
    file: str, old: str, new: str, said: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The kernel is content with it, `criu check` passes: set-up takes another, and a move says why before it touches anything."""
    shutil.copytree(layout.base(), tmp_path / "criu")
    at = tmp_path / "criu" / "python" / "pycriu" / file
    text = at.read_text()
    if old:
        assert old in text
        at.write_text(text.replace(old, new))
    else:
        at.unlink()
    assert re.search(said, setup._our_problem(tmp_path / "criu", Path(sys.executable)))
    assert setup._our_problem(Path(layout.base()), Path(sys.executable)) == ""
    monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path))
    ask = "from omtools import doctor; print(*(c.line() for c in doctor.diagnose() if c.name == 'criu'))"
    told = subprocess.run([sys.executable, "-c", ask], capture_output=True, text=True, check=True).stdout
    assert re.search(said, told) and "make env" in told
    if new == "SKIQ":
        dump = "from mig.criu import options; options.dump(1, 0, '/')"
        failed = subprocess.run([sys.executable, "-c", dump], capture_output=True, text=True)
        assert "CriuError: the CRIU of this node is too old" in failed.stderr
