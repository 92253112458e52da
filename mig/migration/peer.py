"""The source's connection to the destination of a move: request a cell, send the images, send GO, and query the outcome if in doubt."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import mmap
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

from mig import timeouts, wire
from mig.cpu.features import Abilities
from mig.criu import images, inherited_areas, two_way_pipes
from mig.errors import CannotMove, MigError, MoveFailed
from mig.faults import Fault, reach
from mig.kernel import procfs
from mig.kernel.ready import readable
from mig.messages import nodes
from mig.messages.message import Message
from mig.messages.migration import (
    Abort,
    Aborted,
    Connections,
    Failed,
    Fill,
    Filled,
    Go,
    Images,
    Known,
    LookedUp,
    LookUp,
    Prepared,
    Ready,
    Refused,
    Running,
)
from mig.model import NodeInfo, ProcessFacts
from mig.network.plain import Saved
from mig.trust import links

CHUNK = 1 << 20
MAX_IMAGES = 1 << 44
_SO_SNDBUFFORCE, _BUFFER = 32, 4 << 20
"""Send buffer size in bytes, large enough that sending the images does not wait for the relay."""
_AT_ONCE = 64 << 10
"""Number of bytes of small images that are batched into one send."""
_READ = 256 << 10
"""Size of the receive buffer for images, in bytes."""
MAX_FILES = 200_000
_CONNECTIONS = 32
"""Maximum number of connections in one message, which has to fit into one packet to the cell."""

RESTORES = 10
"""The restore capability level that this version advertises. Raise it when processes become movable that older cells cannot restore.

Versions that advertise no level are below all of these.
"""
MEMORY_FILES = 10
"""The lowest :data:`RESTORES` level that installs all pages before it resumes a process that has ``/proc/PID/mem`` open."""
TWO_WAY_PIPES = 9
"""The lowest :data:`RESTORES` level with :mod:`mig.criu.two_way_pipes`."""
CHILDREN = 8
"""The lowest :data:`RESTORES` level with ``mig/criu/zombies.c`` and :mod:`mig.criu.inherited_areas`."""
PKEYS = 7
"""The lowest :data:`RESTORES` level that restores memory protection keys (:mod:`mig.criu.pkeys`)."""
SANDBOXES = 6
"""The lowest :data:`RESTORES` level that supports a guest with a view or a user namespace (:mod:`mig.sandbox`)."""
NOTICES = 6
"""The lowest :data:`RESTORES` level whose keepers take over the notices that an older home has ignored (:mod:`mig.cell.older_home`)."""
DATAGRAMS = 6
"""The lowest :data:`RESTORES` level that restores all datagrams and the pending error of a UDP socket, or reports their loss."""
SEMAPHORES = 5
"""The lowest :data:`RESTORES` level that supports semaphores that stay at home (:mod:`mig.semaphores`)."""
ORPHANS = 4
"""The lowest :data:`RESTORES` level that supports processes whose parent has exited (:mod:`mig.criu.orphans`)."""
NEARBY = 3
"""The lowest :data:`RESTORES` level that supports X server connections (:mod:`mig.cell.namespaces.mounts`) and sockets at ``::1``."""
SERVICES = 2
"""The lowest :data:`RESTORES` level that supports connections to services at home (:mod:`mig.channels.sockets`) and checkpoints."""


class Contents(Protocol):
    """The contents of an image that is generated in chunks instead of read from a file."""

    size: int

    def __iter__(self) -> Iterator[bytes]: ...


class PeerError(MigError):
    """The destination failed or broke the protocol. The message quotes its error, if it sent one."""


class Destination:
    """One move's control connection to node ``node``."""

    def __init__(self, node: NodeInfo) -> None:
        self.node = node
        self.sock: socket.socket | None = None
        self.restores = RESTORES
        self.shares = False
        """Whether the destination accepts shared memory ahead of the images, which then omit it."""
        self.rings: list[int] = []
        """The io_uring layout of the destination's kernel: see :func:`mig.criu.io_uring.places`."""
        self.looks_up = False
        self.device = -1
        """The device number of home's files at the destination (:attr:`mig.model.ProcessFacts.device`), or -1 if it did not report one."""
        self._saves = self._needs_pins = self._has_no_root = False
        self.connects = False
        """Whether the destination accepts plain TCP connections ahead of the images, which then omit them."""

    async def ask_for_cell(self, request: dict[str, Any]) -> None:
        """Connect, and send the prepare message; raises :class:`MoveFailed` when the node cannot be reached."""
        self._saves, self._has_no_root = bool(request.get("saves")), request.get("root_group") is not None
        self._needs_pins = self._saves and bool(request.get("facts", {}).get("connected"))
        try:
            self.sock = await self._connect()
        except (OSError, TimeoutError) as e:
            why = f"{self.node.name} ({self.node.addr}) cannot be reached: {links.silence(e)}"
            raise MoveFailed(why, hint="see: mosctl status") from e
        self.sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _BUFFER)
        await wire.asend(self.sock, **request)

    async def _connect(self) -> socket.socket:
        n = self.node
        return await links.connect(n.id, n.addr, n.port, timeout=timeouts.PROOF(n.patience), dead_after=timeouts.SILENCE(n.patience))

    async def prepared(self) -> Prepared:
        """Wait for the cell.  Raises :class:`CannotMove` with the destination's reasons, or :class:`PeerError` when preparing failed."""
        m = await self._expect(Prepared)
        self.restores, self.shares, self.rings, self.looks_up = m.restores, m.shares, m.rings, m.looks_up
        self.connects, self.device = m.connects, m.device
        if self._needs_pins and not m.pins:  # home may know nothing of the connections of a job that has resumed
            why = f"{self.node.name} runs an older version, which takes no checkpoints of a job with network sockets"
            raise CannotMove(why, hint="update it, or take another node")
        if self._has_no_root and m.restores < ORPHANS:  # there all would be killed when the first one exits
            why = f"{self.node.name} runs an older version, which cannot take a process whose parent has exited"
            raise CannotMove(why, hint="update it, or take another node")
        if self._saves and m.restores < SERVICES:  # there the job would die with the node
            raise CannotMove(f"{self.node.name} runs an older version, which takes no checkpoints", hint="update it, or take another node")
        return m

    async def look_up(self, names: list[str], mapped: list[str]) -> None:
        """Have the destination look up ``names`` at home and open the ``mapped`` files, and wait until it has."""
        assert self.sock is not None
        await wire.asend(self.sock, **LookUp(names=names, mapped=mapped).to_map())
        await self._expect(LookedUp)

    async def _expect[M: Message](self, due: type[M]) -> M:
        if self.sock is None:
            raise EOFError("no connection")
        try:
            m = await wire.arecv(self.sock)
        except (EOFError, ConnectionError) as e:
            raise PeerError(f"{self.node.name} ended the connection while we waited for '{due.op}'") from e
        if m.get("op") == due.op:
            return due.from_map(m)
        if m.get("op") == Refused.op:
            raise CannotMove(f"{self.node.name} does not take it", reasons=[str(r) for r in Refused.from_map(m).reasons])
        if m.get("op") == Failed.op:
            raise self._failure(m)
        if m.get("op") == Aborted.op:
            raise PeerError(f"{self.node.name} has aborted the move", hint=f"the cause is in /run/mig/log on {self.node.name}")
        raise PeerError(f"{self.node.name} answered {m.get('op')!r} where '{due.op}' was expected")

    def _failure(self, m: wire.Map) -> PeerError:
        reported = MigError.from_wire(Failed.from_map(m).error)
        return PeerError(f"{self.node.name}: {reported.message}", reasons=reported.reasons, hint=reported.hint)

    async def ship(self, img_dir: str, pages: Mapping[str, Contents] | None = None, **head: Any) -> int:
        """Send all images in ``img_dir`` as one header message and a raw stream. Return the number of bytes.

        ``pages`` replaces the contents of some images. ``head`` has the other fields of :class:`mig.messages.migration.Images`.
        Raises :class:`PeerError` if the destination has reported an error and closed the connection, and otherwise ``OSError``.
        """
        self._check_images(img_dir)
        try:
            return await self._send_images(img_dir, pages or {}, head)
        except (BrokenPipeError, ConnectionResetError) as e:
            with contextlib.suppress(OSError, EOFError):  # the socket does not block, and all that the peer has sent is queued
                if self.sock is not None and (m := wire.recv(self.sock)).get("op") == Failed.op:
                    raise self._failure(m) from e
            raise

    def _check_images(self, img_dir: str) -> None:
        older = f"{self.node.name} runs an older version, which would"
        if self.restores < TWO_WAY_PIPES and two_way_pipes.exist(img_dir):
            raise MoveFailed(f"{older} make a pipe read-only that it reads and writes", hint="update that node, or take another")
        if self.restores >= CHILDREN:
            return
        if pid := images.zombie_above_127(img_dir):
            raise MoveFailed(f"{older} change the exit status of its child {pid}", hint="try again, or update that node")
        if pid := inherited_areas.with_other_offset(img_dir):
            raise MoveFailed(f"{older} give its child {pid} the wrong part of a mapped file", hint="update that node, or take another")

    async def _send_images(self, img_dir: str, pages: Mapping[str, Contents], head: Mapping[str, Any]) -> int:
        assert self.sock is not None
        loop = asyncio.get_running_loop()
        found = {name: os.stat(f"{img_dir}/{name}").st_size for name in os.listdir(img_dir) if name.endswith(".img")}
        files = sorted((found | {name: p.size for name, p in pages.items()}).items())
        total = sum(size for _, size in files)
        await wire.asend(self.sock, **Images(files=files, keeps_datagrams=True, **head).to_map())
        sent, half_way = 0, False
        small = bytearray()
        for name, size in files:
            # most images are tiny: one send for many of them instead of a packet each
            if name in pages:
                await loop.sock_sendall(self.sock, small)
                small.clear()
                contents = iter(pages[name])
                while part := await asyncio.to_thread(next, contents, b""):
                    await loop.sock_sendall(self.sock, part)
            elif size < CHUNK:
                small += procfs.read(f"{img_dir}/{name}")
                if len(small) > _AT_ONCE:  # the other end has something to do meanwhile
                    await loop.sock_sendall(self.sock, small)
                    small.clear()
            else:
                await loop.sock_sendall(self.sock, small)
                small.clear()
                with open(os.path.join(img_dir, name), "rb") as f:
                    await loop.sock_sendfile(self.sock, f, 0, size, fallback=True)
            sent += size
            if not half_way and sent >= total // 2:
                half_way = True
                await reach(Fault.MID_TRANSFER)
        await loop.sock_sendall(self.sock, small)
        return total

    async def ready(self) -> None:
        """Wait until the destination has restored the copy up to its barrier."""
        try:
            await self._expect(Ready)
        except PeerError as e:
            if self.restores < RESTORES:
                e.hint = f"{self.node.name} runs an older version, which restores less than this one: update it, or take another node"
            raise

    async def tell(self, m: Message) -> None:
        """Send a message that has no reply."""
        assert self.sock is not None
        await wire.asend(self.sock, **m.to_map())

    async def send_connections(self, saved: Iterator[Saved]) -> None:
        """Send the plain connections, which ``saved`` reads on demand."""
        while some := list(itertools.islice(saved, _CONNECTIONS)):  # in no thread, which could outlast a thaw
            await self.tell(Connections(each=some))
            await asyncio.sleep(0)

    async def fill(self) -> None:
        """Have the destination fetch what the images lack, and wait until it has all of it."""
        assert self.sock is not None
        await wire.asend(self.sock, **Fill().to_map())
        await self._expect(Filled)

    def check_version(self, facts: ProcessFacts, orphans: Callable[[], list[int]], *, is_sandboxed: bool) -> None:
        """Raise :class:`CannotMove` if the destination, which has prepared a cell, is too old for this tree."""
        if self.restores < SERVICES and any(e.kind == "socket" for e in facts.externals):
            what = "carry connections to services at home"
        elif self.restores < ORPHANS and orphans():
            what = "take a process whose parent has exited"
        elif self.restores < SANDBOXES and is_sandboxed:
            what = "take a process in a sandbox"
        elif self.restores < SEMAPHORES and facts.semaphores:
            what = "share semaphores with processes at home"
        elif self.restores < NEARBY and (facts.loopback6 or any(e.x11 for e in facts.externals)):
            what = "carry connections by ::1 or to an X server"
        else:
            return
        raise CannotMove(f"{self.node.name} runs an older version, which cannot {what}", hint="update it, or take another node")

    def check_protection_keys(self) -> None:
        """Raise :class:`CannotMove` if the destination cannot restore a process that has memory protection keys."""
        cpu = Abilities.from_text(self.node.can)
        if self.restores < PKEYS:
            why = "runs an older version, which cannot restore"
        elif cpu is not None and "pku" not in cpu.features:
            why = "has a CPU or kernel without"
        else:
            return
        raise CannotMove(f"{self.node.name} {why} memory protection keys, which the process uses", hint="take another node")

    def verify(self) -> None:
        """Raise :class:`PeerError` if the destination has already closed the connection."""
        assert self.sock is not None
        if readable(self.sock, seconds=0):
            # no message is expected before GO, so a readable socket means EOF or an error report
            raise PeerError(f"{self.node.name} is gone")

    async def go(self, unconfirmed: list[str] | None = None, signals: list[tuple[int, int]] | None = None) -> Running:
        """Send GO and wait for RUNNING. Raises if the reply is lost.

        The connection is then closed, so that a destination that never received GO sees EOF and drops its copy.
        """
        assert self.sock is not None
        try:
            await reach(Fault.AFTER_COMMIT)
            await wire.asend(self.sock, **Go(unconfirmed=unconfirmed, signals=signals).to_map())
            m = await wire.arecv(self.sock)
            if m.get("op") == Failed.op:
                raise self._failure(m)
            if m.get("op") != Running.op:
                raise EOFError(f"{self.node.name} answered {m.get('op')!r} to GO")
            return Running.from_map(m)
        except BaseException:
            self.close()
            raise

    async def ask(self, mid: str) -> str:
        """Query the destination's node on a new connection for the outcome of move ``mid``: ``running``, ``aborted`` or ``pending``."""
        return nodes.Verdict.from_map(await self._question(nodes.AskVerdict(mid=mid))).state

    async def _question(self, question: Message) -> wire.Map:
        s = await self._connect()
        try:
            await wire.asend(s, **question.to_map())
            return await asyncio.wait_for(wire.arecv(s), timeouts.VERDICT(self.node.patience))
        finally:
            s.close()

    async def known(self, mid: str) -> None:
        """Tell the destination that the outcome is known here, so that it can delete its journal.

        Uses the move's connection, or a new one if that was lost. Errors are ignored: they only leave a small journal behind.
        """
        with contextlib.suppress(OSError, EOFError, TimeoutError):
            if self.sock is not None:
                await wire.asend(self.sock, **Known().to_map())
            else:
                await self._question(nodes.Known(mid=mid))

    async def abort(self) -> None:
        """Tell the destination to drop its copy, wait briefly for its confirmation, and close the connection, which also means abort."""
        if self.sock is None:
            return
        try:
            await wire.asend(self.sock, **Abort().to_map())
            while (await asyncio.wait_for(wire.arecv(self.sock), timeouts.ABORTED(self.node.patience))).get("op") != Aborted.op:
                pass  # an answer to an earlier step was still on its way
        except (OSError, EOFError, TimeoutError):
            pass  # it sees the end of the connection, which means abort as well
        self.close()

    def close(self) -> None:
        """Close the connection; idempotent."""
        if self.sock is not None:
            self.sock.close()
            self.sock = None


async def receive_images(s: socket.socket, files: list[Any], directory: str) -> int:
    """Receive the images that :meth:`Destination.ship` sends into ``directory``, and return the number of bytes.

    Raises :class:`wire.WireError` for an invalid name or size. Nothing outside ``directory`` is ever touched.
    """
    loop = asyncio.get_running_loop()
    if len(files) > MAX_FILES:
        raise wire.WireError(f"{len(files)} image files were announced")
    sizes, total = dict[str, int](), 0
    for item in files:
        name, size = str(item[0]), int(item[1])
        total += size
        if "/" in name or name.startswith(".") or not name.endswith(".img") or size < 0 or total > MAX_IMAGES or name in sizes:
            raise wire.WireError(f"not an image file: {name!r} of {size} bytes")
        sizes[name] = size
    view = memoryview(mmap.mmap(-1, _READ, mmap.MAP_PRIVATE))  # a bytearray would touch all of its pages first
    at = end = 0  # what of the buffer is not written yet: most images are tiny, and many come at once
    to_come = total
    for name, left in sizes.items():
        fd = os.open(f"{directory}/{name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            while left:
                if at == end:
                    at, end = 0, await loop.sock_recv_into(s, view[: min(to_come, _READ)])
                    to_come -= end
                    if not end:
                        raise EOFError("the source closed the connection in the middle of the images")
                n = os.write(fd, view[at : min(end, at + left)])
                at, left = at + n, left - n
        finally:
            os.close(fd)
    return total
