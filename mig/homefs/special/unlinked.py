"""Unlinked files that the guest shares with processes at home.

CRIU restores an unlinked file as a copy.  If a process at home still holds the original, the two would diverge; so the guest may move only
home, where it gets the original back (:mod:`mig.criu.unlinked`).
"""

from __future__ import annotations

import os
import stat
from collections import Counter

from mig.homefs import latency
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.nodes import NodeTable
from mig.kernel import procfs
from mig.messages.file_server import Original


def files(handles: HandleTable, hidden: Counter[Key]) -> dict[Key, OpenFile]:
    """Return the open unlinked files of one mount, each with its most permissive handle.  ``hidden`` counts the undo log's own links."""

    def is_unlinked(f: OpenFile) -> bool:
        try:
            return stat.S_ISREG((st := os.fstat(f.fd)).st_mode) and st.st_nlink <= hidden[f.key]
        except OSError:  # released meanwhile
            return False

    return {f.key: f for f in latency.where(is_unlinked, sorted(handles.files.copy().values(), key=lambda f: f.flags & os.O_ACCMODE))}


def shared(handles: HandleTable, nodes: NodeTable, sharing: SharingTracker, hidden: Counter[Key]) -> list[Original]:
    """Return the frozen guest's unlinked files that a process at home holds too.  Files that nobody writes are left out: a copy is as
    good.
    """
    found = {key: f for key, f in files(handles, hidden).items() if f.flags & os.O_ACCMODE or not sharing.exclusive_generation(key)}
    out = []
    for key, pid in sharing.others(found, {key for key, f in found.items() if f.flags & os.O_ACCMODE}).items() if found else ():
        link, writes = f"/proc/{os.getpid()}/fd/{found[key].fd}", bool(found[key].flags & os.O_ACCMODE)
        path = os.readlink(link).removesuffix(" (deleted)")
        out.append(Original(ino=nodes.shown(key), path=path, link=link, writes=writes, holder=f"{procfs.comm(pid)} ({pid})"))
    return out
