"""The private CRIU follows its source.  System and mirror are directories of the test, filled from this installation's CRIU."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest
from omtools import doctor
from omtools.setup import criu, criu_origin, debian, machine
from omtools.setup.base import Installation, SetupError

from mig import paths

OURS = paths.libexec() / "criu"
LIBRARY = "libprotobuf-c.so.1"
PATCHED = (OURS / "lib" / LIBRARY).read_bytes() + b"with a security fix"


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    libexec = tmp_path / "libexec"
    libexec.mkdir()
    shutil.copy(OURS / "shim.so", libexec)
    monkeypatch.setenv("MIG_LIBEXEC", str(libexec))
    monkeypatch.setattr(criu, "_SYSTEM_PATH", str(tmp_path / "system"))
    monkeypatch.setattr(debian, "_sources", list)
    return Installation(Path(sys.executable), libexec)


def finding() -> doctor.Check:
    (check,) = doctor._criu_updates()
    return check


def installed(place: Installation) -> bytes:
    assert criu.suits(place)
    return (place.libexec / "criu/lib" / LIBRARY).read_bytes()


@pytest.mark.thorough
def test_a_copy_of_the_system_s_follows_its_libraries(place: Installation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = Path(shutil.copytree(OURS, tmp_path / "system"))
    monkeypatch.syspath_prepend(system / "python")
    monkeypatch.setattr(criu, "_SYSTEM_LOADER", system / "ld.so")
    libraries = criu._libraries
    monkeypatch.setattr(criu, "_libraries", lambda program, _, loader: libraries(program, [system / "lib"], loader))
    criu.install(place)
    assert finding().ok and not criu.update(place)
    (system / "lib" / LIBRARY).write_bytes(PATCHED)
    assert finding().ok is None and LIBRARY in finding().detail and LIBRARY in machine.lacks(place)[-1]
    criu.install(place)
    assert finding().ok and installed(place) == PATCHED


def publish(mirror: Path, suite: str, name: str, version: int, files: dict[str, Path], depends: str = "") -> None:
    """Add a package to a suite; ``files``: sources by their path in the package."""
    tree, deb = mirror / f"{name}-{version}", mirror / f"{name}_{version}_amd64.deb"
    (tree / "DEBIAN").mkdir(parents=True)
    fields = f"Package: {name}\nVersion: 9.{version}\nArchitecture: amd64\nMaintainer: test\nDescription: test\n{depends}"
    (tree / "DEBIAN/control").write_text(fields)
    for target, source in files.items():
        (tree / target).parent.mkdir(parents=True, exist_ok=True)
        (shutil.copytree if source.is_dir() else shutil.copy)(source, tree / target)
    subprocess.run(["dpkg-deb", "-Znone", "--build", tree, deb], check=True, capture_output=True)
    with (mirror / "dists" / suite / "main/binary-amd64/Packages").open("a") as index:
        index.write(f"{fields}Filename: {deb.name}\nSize: {deb.stat().st_size}\nSHA256: {hashlib.sha256(deb.read_bytes()).hexdigest()}\n\n")


@pytest.mark.thorough
def test_a_copy_from_the_mirror_gets_its_security_updates(place: Installation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mirror, suite = tmp_path / "mirror", debian.os_release()["VERSION_CODENAME"]
    for name in (suite, f"{suite}-security"):
        for component in ("main", "universe"):
            (mirror / "dists" / name / component / "binary-amd64").mkdir(parents=True)
            (mirror / "dists" / name / component / "binary-amd64/Packages").touch()
    (tmp_path / "apt.conf").write_text('Acquire::AllowInsecureRepositories "true";\nAPT::Get::AllowUnauthenticated "true";\n')
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))  # the test's mirror is not signed
    monkeypatch.setattr(debian, "_sources", lambda: [debian.Source(f"copy:{mirror}", (suite, f"{suite}-security"), "")])
    lib = "usr/lib/x86_64-linux-gnu"
    program = partial(publish, mirror, suite, "criu", depends="Depends: libraries\n")
    program(1, {"usr/sbin/criu": OURS / "criu", "lib64/ld-linux-x86-64.so.2": OURS / "ld.so"})
    publish(mirror, suite, "python3-pycriu", 1, {"usr/lib/python3/dist-packages/pycriu": OURS / "python/pycriu"})
    publish(mirror, suite, "libraries", 1, {lib: OURS / "lib"})
    criu.install(place)
    long_ago = time.time() - (criu_origin.DUE_DAYS + 1) * 86400
    os.utime(place.libexec / "criu/origin.json", (long_ago, long_ago))
    assert finding().ok is None and "--update" in finding().remedy
    assert not criu.update(place) and finding().ok

    patched = Path(shutil.copytree(OURS / "lib", tmp_path / "patched"))
    (patched / LIBRARY).write_bytes(PATCHED)
    publish(mirror, f"{suite}-security", "libraries", 2, {lib: patched})
    assert criu.update(place) and installed(place) == PATCHED

    program(2, {"usr/sbin/criu": Path("/bin/false"), "lib64/ld-linux-x86-64.so.2": OURS / "ld.so"})
    with pytest.raises(SetupError, match="CRIU was not updated"):
        criu.update(place)
    assert installed(place) == PATCHED and (place.libexec / "criu/criu").read_bytes() == (OURS / "criu").read_bytes()


def test_a_copy_of_unknown_origin_is_due(place: Installation) -> None:
    (place.libexec / "criu").mkdir()
    (place.libexec / "criu/criu").touch()
    assert finding().ok is None and "--update" in finding().remedy
