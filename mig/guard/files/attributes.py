"""Merge a job's changes to the mode, owner, group and extended attributes of a file with those that others have made at home.

Each attribute is compared three ways: as the guard got it, as the job has left it, and as home has it now.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Mapping

from mig.homefs.undo.rollback import rights

Attributes = dict[bytes, int | bytes | None]
"""Values by name: :data:`MODE`, :data:`OWNER`, :data:`GROUP` or that of an extended attribute, which is None if it is not set."""
MODE, OWNER, GROUP = b"mode", b"uid", b"gid"
_ACL = b"system.posix_acl_access"
_PORTABLE = (b"user.", b"trusted.", b"system.posix_acl_", b"security.capability")
"""The other extended attributes belong to a node or its file system, like SELinux labels and the ACLs of NFSv4."""


def is_portable(name: bytes) -> bool:
    """Return whether the extended attribute ``name`` means the same on another node."""
    return name.startswith(_PORTABLE)


def of(mode: int, uid: int, gid: int, xattrs: Mapping[bytes, bytes]) -> Attributes:
    """Return these attributes of a file by name."""
    return {MODE: stat.S_IMODE(mode), OWNER: uid, GROUP: gid} | {name: value for name, value in xattrs.items() if is_portable(name)}


def replaced(before: Attributes, after: Attributes) -> Attributes:
    """Return the values in ``before`` that ``after`` has changed.  A new ACL counts as a new mode too, because it sets one."""
    names = {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}
    return {name: before.get(name) for name in (names | {MODE} if _ACL in names else names)}


def read(fd: int, names: Iterable[bytes] | None = None) -> Attributes:
    """Return the attributes of the O_PATH descriptor ``fd``; of the extended ones only ``names``, if given.  Raises ``OSError``."""
    path, st, xattrs = f"/proc/self/fd/{fd}", os.fstat(fd), dict[bytes, bytes]()
    try:
        listed = set(map(os.fsencode, os.listxattr(path))) if stat.S_ISREG(st.st_mode) or stat.S_ISDIR(st.st_mode) else set()
    except OSError as e:
        if e.errno != errno.EOPNOTSUPP:
            raise
        listed = set()
    for name in filter(is_portable, listed if names is None else listed.intersection(names)):
        with rights.permitted(*[(fd, os.R_OK)] * name.startswith(b"user.")):
            xattrs[name] = os.getxattr(path, name)
    return of(st.st_mode, st.st_uid, st.st_gid, xattrs)


def clash(now: Attributes, before: Attributes, after: Attributes) -> bool:
    """Return whether somebody has given one of the attributes that the job has replaced (``before``) a third value."""
    return any(now.get(name) not in (value, after.get(name)) for name, value in before.items())


def write(fd: int, now: Attributes, wanted: Attributes) -> None:
    """Change the attributes of the O_PATH descriptor ``fd`` from ``now`` to ``wanted``.  Raises ``OSError``."""
    path, names = f"/proc/self/fd/{fd}", replaced(now, wanted).keys()
    mode, uid, gid = (value for name in (MODE, OWNER, GROUP) if isinstance(value := wanted[name], int))
    if names & {OWNER, GROUP}:
        os.chown(path, uid, gid)
    for name in sorted(names - {MODE, OWNER, GROUP}, key=lambda name: name == _ACL):  # an ACL may end the write access
        with rights.permitted(*[(fd, os.W_OK)] * name.startswith(b"user.")):
            if isinstance(value := wanted.get(name), bytes):
                os.setxattr(path, name, value)
            else:
                os.removexattr(path, name)
    if not stat.S_ISLNK(found := os.fstat(fd).st_mode) and stat.S_IMODE(found) != mode:  # chown may have cleared bits
        os.chmod(path, mode)
