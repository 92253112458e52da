"""Synthetic files that a host sees in home's tree although they do not exist at home."""

from __future__ import annotations

import os
import stat

from mig.kernel import libc, portable
from mig.sandbox import view


class SyntheticFiles:
    """Names that exist only for the guest's host, which mounts its own things on them: an empty directory and an empty file.

    Both are made and unlinked at once: nothing shows at home, nothing can be created inside, nothing is left behind.
    """

    def __init__(self, root_fd: int) -> None:
        self.fds: dict[tuple[tuple[int, int], bytes], int] = {}
        self.own: set[tuple[int, int]] = set()
        """Device and inode of the empty directory and the empty file."""
        self.outside: dict[tuple[int, int], bool] = {}
        """For each given file that is not reached by its name in the view, whether the guest has it open for writing."""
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
        self._add(run, b"criu.kdat", portable.memfd_create("criu.kdat"))

    def give(self, root_fd: int, descriptions: dict[int, int]) -> None:
        """Name these open files of a sandboxed guest in ``/.cell``, where its host reopens them but the guest cannot look."""
        for entry in [entry for entry in self.fds if entry[0] == self.toolbox]:
            os.close(self.fds.pop(entry))
        self.outside.clear()
        for index, description in descriptions.items():
            link = f"/proc/self/fd/{description}"
            if (fd := view.open_same(root_fd, link)) < 0:
                fd, key = os.open(link, os.O_PATH | os.O_CLOEXEC), libc.identity(link)
                self.outside[key] = self.outside.get(key, False) or bool(os.lstat(link).st_mode & stat.S_IWUSR)
            self.fds[self.toolbox, os.fsencode(view.given_name(index))] = fd

    def _add(self, where: os.stat_result, name: bytes, fd: int) -> None:
        self.fds[(where.st_dev, where.st_ino), name] = fd
        self.own.add(libc.identity(f"/proc/self/fd/{fd}"))

    def names(self, directory: tuple[int, int]) -> set[bytes]:
        """Return the synthetic names in ``directory``, which hide any real ones."""
        return {n for d, n in self.fds if d == directory}

    def close(self) -> None:
        for fd in self.fds.values():
            os.close(fd)
