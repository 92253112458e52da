"""Synthetic files that a host sees in home's tree although they do not exist at home."""

from __future__ import annotations

import os

from mig.kernel import libc


class SyntheticFiles:
    """Names that exist only for the guest's host, which mounts its own things on them: an empty directory and an empty file.

    Both are made and unlinked at once: nothing shows at home, nothing can be created inside, nothing is left behind.
    """

    def __init__(self, root_fd: int) -> None:
        self.fds: dict[tuple[tuple[int, int], bytes], int] = {}
        work = f"/tmp/.mig-homefs-{os.urandom(12).hex()}"  # another user could take a predictable name first
        os.mkdir(work, 0o755)
        try:
            directory = os.open(work, os.O_PATH | os.O_CLOEXEC)
        finally:
            os.rmdir(work)
        self.toolbox = libc.identity(f"/proc/self/fd/{directory}")
        """Device and inode of the synthetic directory ``/.cell``."""
        self._add(os.fstat(root_fd), b".cell", directory)
        try:
            run = os.stat("run", dir_fd=root_fd)
        except FileNotFoundError:
            return
        self._add(run, b"criu.kdat", os.memfd_create("criu.kdat", os.MFD_CLOEXEC))

    def _add(self, where: os.stat_result, name: bytes, fd: int) -> None:
        self.fds[(where.st_dev, where.st_ino), name] = fd

    def names(self, directory: tuple[int, int]) -> set[bytes]:
        """Return the synthetic names in ``directory``, which hide any real ones."""
        return {n for d, n in self.fds if d == directory}

    def close(self) -> None:
        for fd in self.fds.values():
            os.close(fd)
