"""File access with the rights of a job's user, in a thread of a process that runs as root."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Callable, Iterator
from typing import NamedTuple

from mig.homefs.credentials import Groups
from mig.homefs.guest import Guest
from mig.kernel import syscalls
from mig.kernel.libc import oserror

_libc = ctypes.CDLL(None, use_errno=True)
_CAPABILITY_VERSION_3 = 0x20080522
_CAP_DAC_OVERRIDE = 1 << 1


class User(NamedTuple):
    """File system credentials: :data:`syscalls.FileIds` with field names."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


ROOT = User(0, 0)


def of_guest(guest: Guest, groups: Groups) -> User:
    """Return the credentials for rolling back a guest's changes: root if its processes may run as several users."""
    if guest.privileged and guest.uids != {guest.uid}:
        return ROOT
    return User(guest.uid, guest.gid, tuple(groups.get(guest.uid, guest.gids)))


@contextlib.contextmanager
def acting_as(user: User) -> Iterator[None]:
    """Give the calling root thread the user's credentials, without capabilities that override permissions.  ``syscalls.as_root`` works
    inside.
    """
    if not user.uid:
        yield
        return
    with syscalls.with_file_ids(user), _effective(0):
        yield


@contextlib.contextmanager
def permitted(*needs: tuple[int, int]) -> Iterator[None]:
    """Check the accesses ``needs`` (descriptor, ``os.W_OK`` ...) for the enclosed operation.  Raises ``PermissionError`` if one is
    denied.

    An owner can gain any access with chmod(2).  So the mode bits of the thread's own files are overridden, which unlike a temporary
    chmod leaves nothing behind after a crash.
    """
    override = False
    for fd, mode in needs:
        try:
            syscalls.access(f"/proc/self/fd/{fd}", mode)
        except PermissionError:
            if not owns(fd):
                raise
            override = True
    with _effective(_CAP_DAC_OVERRIDE) if override and syscalls.setfsuid(-1) else contextlib.nullcontext():
        yield


@contextlib.contextmanager
def located(path: bytes) -> Iterator[int]:
    """Provide an O_PATH descriptor of the absolute ``path``, following no symbolic link.  Raises ``OSError``.

    As in :func:`permitted`, the modes of the thread's own directories are no obstacle.
    """
    flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        fd = syscalls.open_directly(path, flags)
    except PermissionError:
        if path == os.path.dirname(path):
            raise
        with located(os.path.dirname(path)) as above, permitted((above, os.X_OK)):
            fd = os.open(os.path.basename(path), flags, dir_fd=above)
    try:
        yield fd
    finally:
        os.close(fd)


def owns(fd: int) -> bool:
    """Whether the calling thread has the owner's rights to a file."""
    return syscalls.setfsuid(-1) in (0, os.stat(fd).st_uid)


def reading[T](read: Callable[[], T]) -> T:
    """Call ``read`` as the thread's user, and as root if that is denied.  The result must not be disclosed to the user.

    The user comes first because root is nobody on NFS with root_squash.
    """
    try:
        return read()
    except PermissionError:
        with syscalls.as_root():
            return read()


@contextlib.contextmanager
def _effective(mask: int) -> Iterator[None]:
    mask |= syscalls.CAPS_OF_IDS  # without them setfsuid(2) would fail silently on the way back from root to the user
    header, data = (ctypes.c_uint * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint * 6)()
    if _libc.capget(header, data) < 0:
        oserror("capget")
    if _libc.capset(header, (ctypes.c_uint * 6)(mask, data[1], data[2], 0, data[4], data[5])) < 0:
        oserror("capset")
    try:
        yield
    finally:
        if _libc.capset(header, data) < 0:
            oserror("capset")
