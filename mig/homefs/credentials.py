"""Per-thread file system uid, gid and groups, so that home's kernel checks permissions and assigns owners as for a local process."""

from __future__ import annotations

import ctypes
import pwd

from mig.homefs.guest import Guest
from mig.kernel import syscalls

Groups = dict[int, list[int]]
"""Supplementary groups by uid."""


class Credentials:
    """The file system credentials of the thread that created this object.

    Each serving thread creates its own.  The thread starts as root and, unless the guest is privileged, keeps only the capabilities for
    switching ids and for file access.
    """

    def __init__(self, groups: Groups, guest: Guest) -> None:
        self._groups, self._guest = groups, guest
        if not guest.privileged:
            syscalls.keep_capabilities(syscalls.CAPS_OF_FILES | syscalls.CAPS_OF_IDS | syscalls.CAPS_OF_LEASES)
        self._now = (-1, -1)
        self._given: list[int] | None = None
        self._logins: dict[tuple[int, int], list[int]] = {}
        self.become(0, 0)

    def become(self, uid: int, gid: int) -> None:
        """Switch the thread to ``uid`` and ``gid``; does nothing if it has them already."""
        if self._now == (uid, gid) and self._groups.get(uid) is self._given:
            return
        # CAP_SETGID is not among the capabilities that setfsuid takes away, so no way through root is needed
        syscalls.setgroups(self._list(uid, gid))
        syscalls.setfsgid(gid)
        syscalls.setfsuid(uid)
        self._now = (uid, gid)

    def _list(self, uid: int, gid: int) -> ctypes.Array[ctypes.c_uint]:
        gids = self._given = self._groups.get(uid)
        if gids is None:
            gids = self._logins.get((uid, gid))
            if gids is None:
                gids = login_groups(uid, gid)
                if not self._guest.privileged:
                    gids = [g for g in gids if g in self._guest.gids]
                self._logins[uid, gid] = gids
        return (ctypes.c_uint * len(gids))(*gids)


def login_groups(uid: int, gid: int) -> list[int]:
    """Return the groups that a login would give ``uid``.  Used for a uid that the guest assumed after leaving home."""
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        return []
    return syscalls.getgrouplist(name, gid)
