"""Which processes depend on the device number of their files."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from mig.inspect import device_users
from mig.inspect.facts import gather
from mig.kernel import procfs

LIBRARY = "lib = open('libhdf5.so', 'rb'); mapped = mmap.mmap(lib.fileno(), 0, prot=mmap.PROT_READ); "
CASES = {
    "a = os.scandir('top'); next(a); b = os.scandir('top/sub')": "is walking the directory tree",
    "a = os.scandir('top'); next(a); b = open('top/file')": "",
    "a = os.open('top', os.O_RDONLY); b = os.open('top/sub', os.O_RDONLY)": "",
    LIBRARY + "f = open('data.h5', 'r+b')": "writes the HDF5 file",
    LIBRARY + "f = open('data.h5', 'rb'); g = open('top/file', 'r+b')": "",
    "f = open('data.h5', 'r+b')": "",
}


@pytest.mark.parametrize("code", CASES)
def test_what_it_has_open_tells(tmp_path: Path, code: str) -> None:
    (tmp_path / "top/sub").mkdir(parents=True)
    (tmp_path / "top/file").write_text("text")
    (tmp_path / "libhdf5.so").write_text("code")
    (tmp_path / "data.h5").write_bytes(b"\x89HDF\r\n\x1a\n" + bytes(88))
    program = f"import mmap, os, sys; {code}; print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-S", "-c", program], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as p:
        assert p.stdout is not None and p.stdout.readline() == b"\n"
        found = gather(p.pid).compares
        assert [CASES[code] in reason for reason in found] == [True] * bool(CASES[code])
        assert device_users.reasons(procfs.targets([p.pid]), hdf5=False) == [r for r in found if "HDF5" not in r]
