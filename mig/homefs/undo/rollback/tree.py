"""Access to home's files during a rollback: by directory and name, never following a symbolic link that someone may have planted.

Everything runs with the credentials of the calling thread, which are those of the guest's user.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from mig.homefs.undo import aliases, files
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import rights
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.homefs.undo.rollback.history import NOTHING
from mig.kernel import syscalls

_OPEN = 500
"""Maximum number of directories that are kept open."""


class Tree:
    """File operations on a cache of directory descriptors, which stay valid when the directories are renamed."""

    def __init__(self, root: str = "/") -> None:
        """``root`` is the tree that the guest sees; its user need not be able to reach it."""
        self._fds: dict[Directory, int] = {}
        self._root = os.fsencode(os.path.realpath(root))

    def fd(self, place: Directory) -> int:
        """Return an O_PATH descriptor of the directory, which the caller must not close.  Raises ``OSError``."""
        fd = self._fds.pop(place, None)
        self._fds[place] = fd = self._open(place) if fd is None else fd
        if len(self._fds) > _OPEN:
            os.close(self._fds.pop(next(iter(self._fds))))  # the least recently used
        return fd

    def _open(self, place: Directory) -> int:
        path, flags = place.path(), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
        try:
            return syscalls.open_directly(path, flags)
        except PermissionError:
            if place.closed or path == self._root or place.parent is None:
                with syscalls.as_root():
                    return syscalls.open_directly(path, flags)
        with rights.permitted((above := self.fd(place.parent), os.X_OK)):
            return os.open(place.name, flags | os.O_NOFOLLOW, dir_fd=above)

    def _find(self, place: Directory, name: bytes) -> int:
        fd, flags = self.fd(place), os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
        if not name:
            return os.dup(fd)
        try:
            with rights.permitted((fd, os.X_OK)):
                return os.open(name, flags, dir_fd=fd)
        except PermissionError:
            if name not in place.closed:
                raise
        with syscalls.as_root():
            return os.open(name, flags, dir_fd=fd)

    def look(self, place: Directory, name: bytes) -> os.stat_result | None:
        """Return the lstat(2) result of ``name`` in ``place``, or None if it does not exist.  Raises ``OSError``."""
        self.fd(place)
        try:
            fd = self._find(place, name)
        except FileNotFoundError:
            return None
        try:
            return os.stat(fd)
        finally:
            os.close(fd)

    def names(self, place: Directory) -> list[bytes]:
        """List the directory ``place``."""
        with rights.permitted((fd := self.fd(place), os.R_OK)):
            return os.listdir(b"/proc/self/fd/%d" % fd)

    def key(self, place: Directory, name: bytes) -> Key:
        """Return the device and inode of ``name`` in ``place``, or NOTHING."""
        st = self.look(place, name)
        return NOTHING if st is None else (st.st_dev, st.st_ino)

    @contextlib.contextmanager
    def opened(self, place: Directory, name: bytes, key: Key) -> Iterator[int]:
        """Provide an O_PATH descriptor of ``name`` (if empty, of ``place`` itself), or -1 if that is not the file ``key``."""
        self.fd(place)
        try:
            fd = self._find(place, name)
        except FileNotFoundError:
            yield -1
            return
        try:
            st = os.stat(fd)
            yield fd if (st.st_dev, st.st_ino) == key else -1
        finally:
            os.close(fd)

    def changing(self, *places: Directory) -> contextlib.AbstractContextManager[None]:
        """Return a context in which entries of these directories may be changed.  Raises ``PermissionError``."""
        return rights.permitted(*((self.fd(place), os.W_OK | os.X_OK) for place in places))

    def remove(self, place: Directory, name: bytes, *, is_directory: bool) -> None:
        with self.changing(place):
            (os.rmdir if is_directory else os.unlink)(name, dir_fd=self.fd(place))

    def make_directory(self, place: Directory, name: bytes) -> None:
        """Create the directory ``name`` unless it exists."""
        with contextlib.suppress(FileExistsError), self.changing(place):
            os.mkdir(name, 0o700, dir_fd=self.fd(place))

    def rename(self, place: Directory, name: bytes, to: Directory, new_name: bytes, *, exchange: bool) -> None:
        def between(source: int, target: int) -> None:
            with rights.permitted(*needs):
                try:
                    syscalls.renameat2(source, name, target, new_name, syscalls.RENAME_EXCHANGE if exchange else syscalls.RENAME_NOREPLACE)
                except OSError as e:
                    if e.errno != errno.EINVAL or exchange or self.look(to, new_name) is not None:
                        raise
                    os.rename(name, new_name, src_dir_fd=source, dst_dir_fd=target)  # NFS takes no flags

        with contextlib.ExitStack() as held:
            needs = [(self.fd(either), os.W_OK | os.X_OK) for either in (place, to)]
            for either in [(place, name), (to, new_name)][: 1 + exchange] if place is not to else ():
                held.callback(os.close, fd := self._find(*either))
                needs += [(fd, os.W_OK)] if stat.S_ISDIR(os.stat(fd).st_mode) else []  # its ".." changes
            aliases.on_one_mount(between, self.fd(place), self.fd(to))

    def link(self, place: Directory, name: bytes, to: Directory, new_name: bytes) -> None:
        fd = self._find(place, name)
        try:
            files.give_name(fd, self.fd(to), new_name)
        finally:
            os.close(fd)

    def close(self) -> None:
        """Close all cached descriptors."""
        for fd in self._fds.values():
            os.close(fd)
        self._fds = {}
