"""Creates one child deputy, by the program ``deputy-spawn`` (``mig/deputy/spawn.c``).

A process inherits its session, terminal, cgroups and credentials from the process that forks it, so another deputy of the guest must run
the spawner. That deputy is unprivileged, and choosing a PID needs ``CAP_CHECKPOINT_RESTORE``. So it is passed the descriptor of an unlinked
copy of the spawner with that file capability. The copy can create only the one PID, for a few seconds, and loses the capability afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import struct
import subprocess
import tempfile
import termios
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

from mig import paths, timeouts
from mig.agent.deputy_link import DeputyLink
from mig.deputy import link
from mig.deputy.convert import Deputy
from mig.kernel import hierarchies, oom, procfs, seccomp
from mig.kernel.cgroup import Cgroup
from mig.kernel.fullio import write_all
from mig.kernel.ptrace import stopped
from mig.sandbox import confinement

NEW_SESSION = -1
_GRANT_MARK = b"mig-spawn-grant:"
_CAPABILITY = "security.capability"
_CAP_CHECKPOINT_RESTORE = 40
_ONLY_THAT_CAPABILITY = struct.pack("<5I", 0x02000001, 0, 0, 1 << (_CAP_CHECKPOINT_RESTORE - 32), 0)  # struct vfs_cap_data, effective
_SPAWNER_CALLS = ((47,), (56, signal.SIGCHLD), (72,), (33,), (322,), (436,), (102,), (109,))
"""recvmsg, clone, fcntl, dup2, execveat, close_range, getuid and setpgid: what :func:`unnamed` needs beyond a deputy's usual calls."""
_tracing = threading.Lock()


class Request(NamedTuple):
    """The deputy to create."""

    pid: int
    """0: any."""
    pgid: int
    """0: a new group; or :data:`NEW_SESSION`."""
    uid: int
    """Used if the creator is root."""
    name: bytes
    """See :func:`mig.deputy.link.name_packet`."""


def can_fork(deputy: int) -> bool:
    """Return whether a deputy may be asked to run the spawner: a seccomp filter might kill it for that. Raises ``ProcessLookupError``."""
    if confinement.has_own_users(deputy):  # a capability there chooses no PID
        return False
    return not procfs.status(deputy).no_new_privs and not procfs.has_own_filter(deputy)


def filters_allow_spawner(deputy: int) -> bool:
    """Return whether the deputy's seccomp filters allow :func:`unnamed`. Blocks, and raises ``OSError``."""
    return filters_allow(deputy, *_SPAWNER_CALLS)


def filters_allow(deputy: int, *calls: tuple[int, ...]) -> bool:
    """Return whether the deputy's seccomp filters allow these calls, each a number and arguments. Blocks, and raises ``OSError``."""
    if not procfs.status(deputy).seccomp:
        return True
    with _tracing, stopped(deputy):
        filters = seccomp.filters(deputy)
    return all(seccomp.allows(filters, *call) for call in calls)


async def unnamed(creator: DeputyLink, pgid: int) -> Deputy:
    """Have ``creator`` make a deputy that stands for no process, in group ``pgid`` if possible. Raises as :func:`by_deputy` does."""
    # root of a user namespace has no other user to become
    uid = 0 if confinement.has_own_users(creator.deputy.pid) else procfs.status(creator.deputy.pid).uids[0]
    return await by_deputy(creator, Request(0, pgid, uid, link.name_packet(b"mig-deputy", b"")), as_child=False)


async def by_deputy(creator: DeputyLink, request: Request, *, as_child: bool) -> Deputy:
    """Have ``creator`` make the deputy, as its child or as an orphan. Raises ``OSError``, and ``TimeoutError`` if it does not run."""
    if any(fcntl.ioctl(creator.deputy.sock, termios.TIOCOUTQ, bytes(4))):  # in a frozen unit the requests would pile up
        raise TimeoutError("the creator has not read its previous request")
    with _link(request, as_child=as_child) as (ours, theirs), _spawner(request.pid) as program:
        await creator.run_spawner(program, theirs.fileno())
        theirs.close()
        return await _hello(ours, request, {request.uid, procfs.status(creator.deputy.pid).uids[0]})


async def by_agent(beside: int, request: Request) -> Deputy:
    """Make the deputy in the cgroups of process ``beside``, but outside of its family. Raises ``OSError`` and ``TimeoutError``."""
    groups = hierarchies.of(beside)
    with _link(request, as_child=False, queued=False) as (ours, theirs):
        with oom.unprotected():
            spawner = subprocess.Popen([paths.libexec() / "deputy-spawn"], stdin=theirs.fileno(), env={}, cwd="/", start_new_session=True)
        theirs.close()
        try:
            for group in groups:
                Cgroup(group.path).add(spawner.pid)
            _queue(ours, request, as_child=False)
            return await _hello(ours, request, {request.uid})
        finally:
            spawner.kill()
            await asyncio.to_thread(spawner.wait)


@contextlib.contextmanager
def _link(request: Request, *, as_child: bool, queued: bool = True) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield both ends of a new link. Ours stays open unless the block fails: a child deputy exits when its link closes."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs, contextlib.ExitStack() as on_failure:
        on_failure.enter_context(ours)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        ours.setblocking(False)
        if queued:
            _queue(ours, request, as_child=as_child)
        yield ours, theirs
        on_failure.pop_all()


def _queue(ours: socket.socket, request: Request, *, as_child: bool) -> None:
    packed = struct.pack("iiIi", request.pid, request.pgid, request.uid, as_child)
    with open(paths.libexec() / "deputy", "rb") as program:
        socket.send_fds(ours, [packed], [program.fileno()])  # atomic: a packet
    ours.send(request.name)  # atomic: a packet


@contextlib.contextmanager
def _spawner(pid: int) -> Iterator[int]:
    """Yield a descriptor of a spawner that can create ``pid`` until the block ends."""
    installed = paths.libexec() / "deputy-spawn"
    if not pid:
        with open(installed, "rb") as f:
            yield f.fileno()
        return
    head, mark, tail = installed.read_bytes().partition(_GRANT_MARK)
    grant = struct.pack("qq", pid, int(time.monotonic() + timeouts.DEPUTY()) + 1)
    paths.SPAWNERS.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryFile(dir=paths.SPAWNERS, buffering=0) as copy:
        write_all(copy.fileno(), head + mark + grant + tail[len(grant) :])
        os.fchmod(copy.fileno(), 0o111)
        fd = os.open(f"/proc/self/fd/{copy.fileno()}", os.O_RDONLY | os.O_CLOEXEC)  # a file that is open for writing cannot be executed
    try:
        os.setxattr(fd, _CAPABILITY, _ONLY_THAT_CAPABILITY)
        try:
            yield fd
        finally:
            os.removexattr(fd, _CAPABILITY)
    finally:
        os.close(fd)


async def _hello(ours: socket.socket, request: Request, uids: set[int]) -> Deputy:
    """Wait for the new deputy's first packet. Its PID is taken from the kernel: the user controls the other end of the link."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(ours, readable.set)
    try:
        async with asyncio.timeout(timeouts.DEPUTY()):
            await readable.wait()
    finally:
        loop.remove_reader(ours)
    packet, control, _, _ = ours.recvmsg(link.MAX_PACKET, socket.CMSG_SPACE(12))
    if not packet or not control:
        raise ChildProcessError("the spawner has failed")
    pid, uid, _ = struct.unpack("iII", control[0][2])
    if request.pid not in (0, pid) or uid not in uids:
        raise ChildProcessError(f"process {pid} has answered instead of the new deputy")
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 0)
    return Deputy(pid, ours, -1)
