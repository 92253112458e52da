"""Find the obstacles that a tree has acquired since its inspection, and that CRIU would drop without an error.

The tree runs on during the pre-copy, which can take minutes. So its descriptors are inspected again beside the dump, by the same rules,
but without the search for outside processes that share them (:mod:`mig.inspect.late_holders`).
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Collection, Iterable, Mapping

from mig.inspect import own_sockets, process, sysv
from mig.inspect.against import ipc, processes
from mig.inspect.against.obstacle import Obstacle
from mig.inspect.inet import extra_state
from mig.inspect.reasons import of_descriptor, sentences
from mig.inspect.snapshot import Member, TreeSnapshot
from mig.inspect.sockets import UnixDiag
from mig.kernel import procfs
from mig.network.sockets import ESTABLISHED, Inet

_UNDECIDED = ("unix-peer", "proc-file", "kernel-file", "socket-state")
"""The first three depend on other processes, and fail the dump or restore. CRIU sets a peek offset itself, so the freeze checks that."""


def reasons(root: int, targets: procfs.Targets, inet: Mapping[int, Inet], plain: Collection[int], *, guest: bool) -> list[str]:
    """Return a sentence for each obstacle of a frozen tree. ``plain``: the sockets in ``inet`` that need no check. Raises ``OSError``."""
    known, members = {f"socket:[{ino}]" for ino in inet}, {}
    with contextlib.closing(UnixDiag(root)) as diag:
        for pid, its in targets.items():
            fds = [fd for fd, to in its.items() if to not in known and not to.startswith(("anon_inode:", "/dev/pt", "/dev/tty"))]
            members[pid] = _member(pid, fds, diag, guest=guest)
    used = {members[pid].pid: objects for pid, objects in sysv.used([root, *targets]).items() if pid in members}
    scene = TreeSnapshot(tuple(members.values()), own_sockets=guest or own_sockets.declared(root), by_hand=True, sysv=used)
    found = [o for m in scene.members for f in m.files for o in of_descriptor(scene, m, f) if o.kind not in _UNDECIDED]
    found += [o for m in scene.members for o in (*ipc.objects(scene, m), *processes.threads(m))]
    for s in (s for ino, s in inet.items() if ino not in plain):
        if state := extra_state(s.sock, socket.IPPROTO_TCP if s.protocol == "tcp" else socket.IPPROTO_UDP):
            found.append(Obstacle("socket-state", members[s.pid], f"a {s.protocol.upper()} socket", state, s.fd))
    return sentences(found)


def has_lost_peer(root: int, targets: procfs.Targets, sockets: set[str]) -> bool:
    """Return whether the tree has one of these unix ``sockets``, given as link targets, whose peer has closed."""
    if not (held := sockets.intersection(to for its in targets.values() for to in its.values())):
        return False
    with contextlib.closing(UnixDiag(root)) as diag:
        return any(diag.ask(int(to[len("socket:[") : -1])) == (ESTABLISHED, 0) for to in held)


def _member(pid: int, fds: Iterable[int], diag: UnixDiag, *, guest: bool) -> Member:
    opened = (process.open_file(pid, procfs.descriptor(pid, fd), diag, guest=guest) for fd in fds)
    files = tuple(f for f in opened if f is not None and not f.rdev)
    mappings = process.mappings(pid, procfs.shared_maps(pid)) if any(f.flags & os.O_DIRECT for f in files) else ()
    return Member(procfs.inner(pid), procfs.comm(pid), files=files, mappings=tuple(mappings), lone_thread=process.lone_thread(pid))
