"""Unlinked files that the guest shares with processes at home.

CRIU restores an unlinked file as a copy.  If a process at home still holds the original, the two would diverge; so the guest may move only
home, where it gets the original back (:mod:`mig.criu.unlinked`).
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections import Counter

from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.nodes import NodeTable
from mig.homefs.sharing import Sharing
from mig.kernel import procfs
from mig.messages.file_server import Original


def shared(handles: HandleTable, nodes: NodeTable, sharing: Sharing, hidden: Counter[Key]) -> list[Original]:
    """Those of one mount, whose guest is frozen.  ``hidden``: links that only the undo log has."""
    found: dict[Key, OpenFile] = {}
    for f in sorted(handles.files.copy().values(), key=lambda f: f.flags & os.O_ACCMODE):  # the one that allows most comes last
        with contextlib.suppress(OSError):  # released meanwhile
            st = os.fstat(f.fd)
            # a file that nobody writes stays equal to its copy
            if stat.S_ISREG(st.st_mode) and st.st_nlink <= hidden[f.key] and (f.flags & os.O_ACCMODE or not sharing.peace(f.key)):
                found[f.key] = f
    out = []
    for key, pid in sharing.others(found, {key for key, f in found.items() if f.flags & os.O_ACCMODE}).items() if found else ():
        link, writes = f"/proc/{os.getpid()}/fd/{found[key].fd}", bool(found[key].flags & os.O_ACCMODE)
        path = os.readlink(link).removesuffix(" (deleted)")
        out.append(Original(ino=nodes.shown(key), path=path, link=link, writes=writes, holder=f"{procfs.comm(pid)} ({pid})"))
    return out
