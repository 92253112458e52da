"""Find the processes of a tree that depend on the device number of their files. This is cheap enough for the pause of a move."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator

from mig.inspect import commands
from mig.inspect.against.obstacle import Obstacle
from mig.inspect.reasons import sentence
from mig.inspect.snapshot import Member
from mig.kernel import libc, procfs
from mig.os_errors import suppress_unless_shortage

_HDF5 = b"\x89HDF\r\n\x1a\n"
_SUPERBLOCK_AT = (0, 512, 1024, 2048, 4096)
_READ_WRITE = stat.S_IRUSR | stat.S_IWUSR


def reasons(targets: procfs.Targets, *, hdf5: bool = True) -> list[str]:
    """Return a message for each process in ``targets`` that would misbehave if the device number of its files changed.

    ``hdf5`` includes users of that library, which fails with an error where the others give a wrong result.
    """
    found = []
    for pid, its in targets.items():
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # it has ended, or closed what we were looking at
            for kind, what, fd in _uses(pid, {fd: to for fd, to in its.items() if to.startswith("/")}, hdf5=hdf5):
                found.append(sentence(Obstacle(kind, Member(procfs.inner(pid), procfs.comm(pid)), what), [fd]))
                break
    return found


def _uses(pid: int, paths: dict[int, str], *, hdf5: bool) -> Iterator[tuple[str, str, int]]:
    if commands.compares_devices([os.fsdecode(a) for a in procfs.cmdline(pid)]):
        yield "compares-devices", "", -1
    for fd, path in _walked(pid, paths):
        yield "tree-walk", path, fd
    if hdf5:
        for fd in _hdf5_files(pid, paths):
            yield "hdf5", paths[fd], fd


def _walked(pid: int, paths: dict[int, str]) -> Iterator[tuple[int, str]]:
    """Yield the directories that the process is reading while it also has a subdirectory open, which indicates a tree walk."""
    by_path = {path: fd for fd, path in paths.items()}
    for inner, path in paths.items():
        while path != "/":
            path = os.path.dirname(path)
            if path in by_path and procfs.descriptor(pid, by_path[path]).pos and os.path.isdir(f"/proc/{pid}/fd/{inner}"):
                yield by_path[path], path


def _hdf5_files(pid: int, paths: dict[int, str]) -> Iterator[int]:
    files = [fd for fd, path in paths.items() if not path.startswith(("/dev/", "/proc/", "/sys/"))]
    written = [fd for fd in files if os.lstat(f"/proc/{pid}/fd/{fd}").st_mode & _READ_WRITE == _READ_WRITE]  # the link's mode tells
    if written and b"/libhdf5" in procfs.read(f"/proc/{pid}/maps"):
        for fd in written:
            with suppress_unless_shortage(), open(libc.pidfd_getfd(pid, fd), "rb", buffering=0) as f:  # closed, or not seekable
                if any(os.pread(f.fileno(), len(_HDF5), at) == _HDF5 for at in _SUPERBLOCK_AT):
                    yield fd
