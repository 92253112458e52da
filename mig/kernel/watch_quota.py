"""Create inotify instances, fanotify groups and epoll sets on the quotas of user IDs that no account has.

The kernel charges them, and their watches, to the creator's effective UID. On root's quota, a guest that walks a large tree would leave no
watches for systemd and other services, and some dozen guests no fanotify group.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import select
from collections.abc import Callable

from mig.kernel import libc, syscalls

_UIDS = (65535, *range(0x7FFF0000, 0x7FFF0000 + 63))
"""Each has room for 128 of either kind by default. The first is -1 in 16 bits, and the only one that containers map."""
_NR_SETRESUID = 117
_PR_GET_PDEATHSIG, _PR_GET_DUMPABLE, _PR_GET_SECUREBITS, _PR_SET_SECUREBITS = 2, 3, 27, 28
_NO_SETUID_FIXUP = 1 << 2

_libc = ctypes.CDLL(None, use_errno=True)


def create(call: str, *flags: int) -> int:
    """Return the descriptor from ``inotify_init1`` or ``fanotify_init``. Raises ``OSError``.

    A thread that cannot change its UID uses its own quota.
    """
    for uid in _UIDS:
        with contextlib.ExitStack() as stack:
            if not _switch(uid, stack.callback) and uid != _UIDS[0]:
                break
            if (fd := int(getattr(_libc, call)(*flags))) >= 0:
                return fd
            if ctypes.get_errno() != errno.EMFILE:
                libc.oserror(call)
    raise OSError(errno.EMFILE, f"{call}: {os.strerror(errno.EMFILE)}")


def create_epoll() -> select.epoll:
    """Return an epoll set that a user's process may get. Its watches are charged to the creator's real UID. Raises ``OSError``."""
    uid = os.getuid()
    _libc.syscall(_NR_SETRESUID, _UIDS[0], -1, -1)
    try:
        return select.epoll()
    finally:
        _libc.syscall(_NR_SETRESUID, uid, -1, -1)


def _switch(to: int, undo: Callable[..., object]) -> bool:
    """Try to change the effective UID of this thread only, keeping its capabilities. ``undo`` registers a call that reverses a step."""
    bits, uid, file_uid = _libc.prctl(_PR_GET_SECUREBITS, 0, 0, 0, 0), _libc.geteuid(), syscalls.setfsuid(-1)
    _libc.prctl(_PR_GET_PDEATHSIG, ctypes.byref(death_signal := ctypes.c_int()))
    is_dumpable = _libc.prctl(_PR_GET_DUMPABLE, 0, 0, 0, 0) == 1
    if _libc.prctl(_PR_SET_SECUREBITS, bits | _NO_SETUID_FIXUP, 0, 0, 0):
        return False
    if death_signal.value:  # a change of credentials resets these two
        undo(libc.pdeathsig, death_signal.value)
    if is_dumpable:
        undo(libc.prctl, libc.PR_SET_DUMPABLE, 1)
    undo(libc.prctl, _PR_SET_SECUREBITS, bits)
    if _libc.syscall(_NR_SETRESUID, -1, to, -1):
        return False
    undo(syscalls.setfsuid, file_uid)
    undo(_libc.syscall, _NR_SETRESUID, -1, uid, -1)
    return True
