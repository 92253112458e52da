"""Find the files of POSIX semaphores among a process's mappings.

A *key* names such a file by device and inode. A semaphore's number is the index of its key in ``ProcessFacts.semaphores``.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence

from mig import paths
from mig.kernel import procfs


def key(device: tuple[int, int], ino: int) -> str:
    """Return the key of the file with this inode number, on the device with this major and minor number."""
    return f"{device[0]:02x}:{device[1]:02x} {ino}"


def key_of(fd: int) -> str:
    """Return the key of an open file."""
    st = os.fstat(fd)
    return key((os.major(st.st_dev), os.minor(st.st_dev)), st.st_ino)


def is_used_by(pid: int) -> bool:
    """Return whether a process has a semaphore of sem_open(3) mapped."""
    return any(m.path.startswith(paths.SHM + "sem.") for m in procfs.shared_maps(pid))


def mappings(pids: Iterable[int], keys: Sequence[str]) -> Iterator[tuple[int, str]]:
    """Yield the number and the ``map_files`` link of each writable mapping that these processes have of these semaphores."""
    for pid in pids if keys else ():
        for m in procfs.shared_maps(pid):
            if (found := f"{m.dev} {m.ino}") in keys and m.perms[1] == "w":
                yield keys.index(found), f"/proc/{pid}/map_files/{m.start:x}-{m.end:x}"
