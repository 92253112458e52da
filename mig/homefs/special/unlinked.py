"""Unlinked files that the guest shares with processes at home.

CRIU restores an unlinked file as a copy.  If a process at home still holds the original, the two would diverge; so the guest may move only
home, where it gets the original back (:mod:`mig.criu.unlinked`).
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections import Counter

from mig.homefs.coherence.contents import Sharing
from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.nodes import NodeTable
from mig.kernel import procfs
from mig.messages.file_server import Original


def files(handles: HandleTable, hidden: Counter[Key]) -> dict[Key, OpenFile]:
    """The unlinked files of one mount, each by the handle that allows most.  ``hidden``: links that only the undo log has."""
    found = {}
    for f in sorted(handles.files.copy().values(), key=lambda f: f.flags & os.O_ACCMODE):
        with contextlib.suppress(OSError):  # released meanwhile
            if stat.S_ISREG((st := os.fstat(f.fd)).st_mode) and st.st_nlink <= hidden[f.key]:
                found[f.key] = f
    return found


def shared(handles: HandleTable, nodes: NodeTable, sharing: Sharing, hidden: Counter[Key]) -> list[Original]:
    """Those of them that a process at home holds too; the guest is frozen.  A file that nobody writes stays equal to its copy."""
    found = {key: f for key, f in files(handles, hidden).items() if f.flags & os.O_ACCMODE or not sharing.peace(key)}
    out = []
    for key, pid in sharing.others(found, {key for key, f in found.items() if f.flags & os.O_ACCMODE}).items() if found else ():
        link, writes = f"/proc/{os.getpid()}/fd/{found[key].fd}", bool(found[key].flags & os.O_ACCMODE)
        path = os.readlink(link).removesuffix(" (deleted)")
        out.append(Original(ino=nodes.shown(key), path=path, link=link, writes=writes, holder=f"{procfs.comm(pid)} ({pid})"))
    return out
