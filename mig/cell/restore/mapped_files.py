"""Open a guest's mapped files before it is frozen, once for all its processes.

CRIU reopens the executable, each mapped file, the root and the working directory for every process, and on a host each open takes three
round trips to home. These files have no offset, and forked processes share them anyway. So CRIU's parent opens them, and patches the
images to make CRIU take copies of its descriptors, as :mod:`mig.cell.namespaces.ptys` does.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.homefs.protocol import ONLY_MAPPED
from mig.kernel import syscalls

FEW = 4
"""Minimum number of processes for which opening a file during the pause pays off."""
MOST = 500
"""Maximum number of files to open ahead."""
_KINDS = "fdinfo", "mm", "fs", "remap_file_path"


def warm_up() -> None:
    """Import the image types that this module needs, so that no import happens during the pause. Raises ``ImportError``."""
    for name in _KINDS:
        layout.image(name)


class MappedFiles:
    """The mapped files that are opened ahead for one restore. Keep the object until the restore is complete."""

    def __init__(self) -> None:
        self._ahead: dict[str, tuple[int, os.stat_result]] = {}
        self._all: list[int] = []

    def ahead(self, names: Iterable[str]) -> None:
        """Open these paths while the guest still runs at its source."""
        for name in names:
            if (fd := self._open(name)) >= 0:
                with contextlib.suppress(OSError):
                    os.pread(fd, 1, 0)  # CRIU reads the build-id; after a first read the kernel asks for the attributes again
                    self._ahead[name] = fd, os.fstat(fd)

    def lead(self, img_dir: str, *, same: bool) -> None:
        """Open any other files that many processes map, and patch the images to use our descriptors.

        ``same`` means that the guest's mappings have not changed since :meth:`ahead`.
        """
        img = Path(img_dir)
        processes = images.of_kind(img_dir, "mm")
        many = len(processes) >= FEW
        if not (many or same):
            return
        fit = _shareable(img, processes)
        magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
        by_name: dict[str, list[Any]] = {}
        for e in files:
            if e.id in fit and e.HasField("reg") and e.reg.flags & os.O_ACCMODE == os.O_RDONLY:
                by_name.setdefault(images.name_of(e.reg.name), []).append(e.reg)
        for name, regs in sorted(by_name.items(), key=lambda item: -len(item[1])):
            fd = self._unchanged_fd(name) if same else -1
            if fd < 0 and many and sum(fit[r.id] for r in regs) >= FEW:
                fd = self._open(name)
            for reg in regs if fd >= 0 else ():
                reg.name = f"/.cell/master/{os.getpid()}/{fd}"
        images.write_entries(img / "files.img", magic, files)

    def close(self) -> None:
        """Close all files that were opened ahead."""
        self._ahead.clear()
        while self._all:
            os.close(self._all.pop())

    def _unchanged_fd(self, name: str) -> int:
        """Return the descriptor opened ahead for ``name`` if the path still refers to that unchanged file, otherwise -1."""
        with contextlib.suppress(KeyError, OSError):
            fd, was = self._ahead[name]
            if os.path.samestat(now := os.lstat(name), was) and now.st_ctime_ns == was.st_ctime_ns:
                return fd
        return -1

    def _open(self, name: str) -> int:
        """Open a regular file or directory of home's. Return -1 for anything else or on error, which CRIU will then report."""
        if len(self._all) >= MOST:
            return -1
        try:
            fd = syscalls.open_in_mount(name, ONLY_MAPPED | os.O_NONBLOCK | os.O_CLOEXEC)
            with contextlib.ExitStack() as unless:
                unless.callback(os.close, fd)
                if stat.S_IFMT(os.fstat(fd).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
                    return -1
                unless.pop_all()
        except OSError:
            return -1
        self._all.append(fd)
        return fd


def _shareable(img: Path, processes: Iterable[str]) -> dict[int, int]:
    """Count the uses of each file, by CRIU file ID, that is only mapped read-only or is a working or root directory."""
    fit, unfit = Counter[int](), _held(img)
    for path in processes:
        for mm in images.read_entries(path, layout.image("mm").mm_entry)[1]:
            mapped = {(v.shmid, v.fdflags) for v in mm.vmas if v.HasField("fdflags")}
            fit.update([mm.exe_file_id, *(file for file, _ in mapped)])
            unfit.update(file for file, flags in mapped if flags & os.O_ACCMODE != os.O_RDONLY)
    for path in images.of_kind(img, "fs"):
        for fs in images.read_entries(path, layout.image("fs").fs_entry)[1]:
            fit.update((fs.cwd_id, fs.root_id))
    return {file: n for file, n in fit.items() if file not in unfit}


def _held(img: Path) -> set[int]:
    """Return the IDs of files that cannot be shared: those with a descriptor, and so an offset, and those that CRIU remaps."""
    held = images.held_files(img)
    if (remap := img / "remap-fpath.img").exists():
        held |= {e.orig_id for e in images.read_entries(remap, layout.image("remap_file_path").remap_file_path_entry)[1]}
    return held
