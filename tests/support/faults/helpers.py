"""The processes that serve guests on a lab's nodes, and the end of one of them by chance."""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import socket
import struct
from collections.abc import Callable, Container
from pathlib import Path
from typing import NamedTuple

from omtools.moslab import power

from mig import process_names, standby
from mig.kernel import libc, procfs
from tests.cluster.conftest import LabUnderTest

FATAL = {"mig.agent.main", "mig.agent.fileserver", "mig.cell.keeper", "mig-cell", "mig-foster", "mig-relay", "criu"}
"""Without one of these a guest that is away cannot go on, but from a checkpoint; without CRIU in some moments of a dump."""
_MODULE = re.compile(rb"-m\0((?:mig|omdiscd)[.][\w.]+)\0(.*)", re.DOTALL)


class Helper(NamedTuple):
    """A process that only looks after guests."""

    node: str
    pid: int
    """As the machine sees it."""
    kind: str
    """Its module, or its program."""
    guest: int
    """Whom it serves, by the pid at home; 0: omdiscd."""


def helpers(lab: LabUnderTest) -> list[Helper]:
    """All of them, but for omdiscd and what it needs itself, and those that stand by."""
    found = []
    for node in lab.lab.nodes:
        if power.is_on(lab.lab, node):
            for pid in _processes(Path(lab.lab.node_cgroup(node).path)):
                if (kind := _kind(pid)) and not _stands_by(pid):
                    found.append(Helper(node.name, pid, kind, _guest(pid)))
    return found


def describe_waits(lab: LabUnderTest) -> str:
    """One line for each node, with the kernel function in which each of its helpers waits."""
    waits = {node.name: "" for node in lab.lab.nodes}
    for h in helpers(lab):
        with contextlib.suppress(OSError):  # it has exited
            waits[h.node] += f" {h.kind[4:] or h.kind}={Path(f'/proc/{h.pid}/wchan').read_text()}"
    return "\n".join(f"{node}:{text}" for node, text in waits.items())


def idle(lab: LabUnderTest, node: str) -> list[int]:
    """The agents and keepers of a node that stand by, as the machine sees them."""
    pids = _processes(Path(lab.lab.node_cgroup(lab.lab.node(node)).path))
    return [pid for pid in pids if _name(pid) == standby.NAME and _kind(pid) != "mig.agent.fileserver"]


def end_standby(lab: LabUnderTest) -> None:
    """Let the idle helpers read EOF from omdiscd now, as they would after ``standby_s``. They must still clean up and exit by themselves.

    One that has just been given a guest serves it first.
    """
    for pid in (pid for node in lab.lab.nodes for pid in idle(lab, node.name)):
        with contextlib.suppress(OSError):  # it exits
            for link in Path(f"/proc/{pid}/fd").iterdir():
                if not os.readlink(link).startswith("socket:"):
                    continue
                with socket.socket(fileno=libc.pidfd_getfd(pid, int(link.name))) as sock:
                    peer, _, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
                    if sock.type == socket.SOCK_SEQPACKET and _name(peer) == "omdiscd":
                        sock.shutdown(socket.SHUT_RD)


def _name(pid: int | None) -> str:
    try:
        return procfs.comm(pid) if pid else ""
    except ProcessLookupError:
        return ""


def _stands_by(pid: int) -> bool:
    return standby.NAME in (_name(pid), _name(_parent(pid)))


def _processes(group: Path) -> list[int]:
    pids = []
    for directory, _, _ in os.walk(group):
        try:
            pids += map(int, Path(directory, "cgroup.procs").read_text().split())
        except OSError:
            continue  # it is removed just now, or has threads only
    return pids


def _guest(pid: int) -> int:
    """By the name of its log, or of that of who has started it."""
    with contextlib.suppress(ProcessLookupError):
        if _name(pid) == "mig-relay":  # it keeps the log of its owner's first guest
            pid = procfs.stat(pid).ppid
        while pid > 1:
            with contextlib.suppress(OSError):
                if m := re.search(r"/mig/log/.*-(\d+)[.]log", os.readlink(f"/proc/{pid}/fd/2")):
                    return int(m[1])
            pid = procfs.stat(pid).ppid
    return 0


def _kind(pid: int) -> str:
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
        name = Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""  # it ended just now
    if (m := _MODULE.search(command)) and not m[1].startswith(b"omdiscd."):
        is_fork = name.startswith("mig-") and name not in {*process_names.NAMES.values(), standby.NAME} - {"mig-pager"}
        return name if is_fork else m[1].decode()
    if b"\0swrk\0" in command or b"criu: " in command:  # it takes another title when it begins to work
        return "criu"
    return name if name in ("mig-relay", "mig-guardian", "mig-cell", "mig-foster", "mig-stand-in") else ""


def kill(lab: LabUnderTest, node: str, kind: str) -> None:
    """SIGKILL to the one helper of this kind there."""
    os.kill(only(lab, node, kind), signal.SIGKILL)


def only(lab: LabUnderTest, node: str, kind: str) -> int:
    """The one helper of this kind there.  What it starts looks like it for a moment, and an exec hides its name for one."""

    def only_one() -> int:
        there = {h.pid: _parent(h.pid) for h in helpers(lab) if (h.node, h.kind) == (node, kind)}
        found = [p for p, parent in there.items() if parent is not None and parent not in there]
        return found[0] if len(found) == 1 else 0

    return lab.wait_for(only_one, f"{node} has one {kind}")


def _parent(pid: int) -> int | None:
    try:
        return procfs.stat(pid).ppid
    except ProcessLookupError:
        return None


def kill_one(
    lab: LabUnderTest, chance: random.Random, spare: Container[str] = (), before: Callable[[Helper], None] = lambda victim: None
) -> Helper | None:
    """SIGKILL to one of them that is not of a kind to ``spare``, of which ``before`` is told; None where there is none."""
    there = sorted(h for h in helpers(lab) if h.kind not in spare)
    kinds = sorted({h.kind for h in there})
    if not kinds:
        return None
    kind = chance.choice(kinds)  # first, as there are many relays and one of most others
    victim = chance.choice([h for h in there if h.kind == kind])
    before(victim)
    try:
        os.kill(victim.pid, signal.SIGKILL)
    except ProcessLookupError:
        return None
    return victim
