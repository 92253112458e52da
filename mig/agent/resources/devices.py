"""The devices of home that a guest may look for, such as a GPU. Its cell links to them, so that the file server sees an open."""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import time
from collections.abc import Collection

from mig.homefs.node import is_device
from mig.model import ProcessFacts
from mig.sandbox.devices import DEVICES

_CACHED_S = 10
"""A login changes the ACLs of devices, but not the mtime of /dev."""
_OMITTED = {"pts", "shm", "mqueue", "hugepages", "fd", "stdin", "stdout", "stderr", *map(os.path.basename, DEVICES)}


def names(facts: ProcessFacts) -> list[str]:
    """Return the entries of /dev that are directories, or devices that the guest's user may be permitted to open."""
    return _scan(facts.uid, frozenset((facts.gid, *(facts.groups or ()))), os.stat("/dev").st_mtime_ns, time.monotonic() // _CACHED_S)


@functools.lru_cache(maxsize=1)
def _scan(uid: int, groups: Collection[int], *_version: float) -> list[str]:
    found = []
    for name in sorted(set(os.listdir("/dev")) - _OMITTED):
        with contextlib.suppress(OSError):  # it was removed, or is a dangling link
            st = os.stat(path := f"/dev/{name}")
            if name.isascii() and (stat.S_ISDIR(st.st_mode) or (is_device(st.st_mode) and _may_open(path, st, uid, groups))):
                found.append(name)
    return found


def _may_open(path: str, st: os.stat_result, uid: int, groups: Collection[int]) -> bool:
    if uid in (0, st.st_uid) or st.st_mode & 0o006:
        return True
    return bool(st.st_mode & 0o060) and (st.st_gid in groups or "system.posix_acl_access" in os.listxattr(path))
