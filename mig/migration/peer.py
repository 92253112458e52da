"""The source's connection to the destination of a move: ask, ship images, commit's GO, and the question when an answer was lost."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import socket
from collections.abc import Iterator, Mapping
from typing import Any, Protocol, TypeVar

from mig import timeouts, wire
from mig.errors import CannotMove, MigError, MoveFailed
from mig.faults import Fault, reach
from mig.kernel import procfs
from mig.kernel.ready import readable
from mig.messages import nodes
from mig.messages.message import Message
from mig.messages.migration import (
    Abort,
    Aborted,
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
from mig.model import NodeInfo
from mig.trust import links

M = TypeVar("M", bound=Message)

CHUNK = 1 << 20
MAX_IMAGES = 1 << 44
_SO_SNDBUFFORCE, _BUFFER = 32, 4 << 20
"""Bytes that may lie between us and the relay, so that images are sent without waiting for it."""
_AT_ONCE = 64 << 10
"""Bytes of small images that go together."""
_READ = 256 << 10
"""Bytes that are received at a time."""
MAX_FILES = 200_000

RESTORES = 3
"""How much the cells of a destination can restore, as it says itself; to be raised when processes may move that it could not restore
until then.  Those of versions that do not say it can less."""
NEARBY = 3
"""From here on: connections to an X server (:mod:`mig.cell.namespaces.mounts`), and sockets at ``::1``."""
SERVICES = 2
"""From here on: connections to services at home (:mod:`mig.channels.sockets`), and checkpoints of guests."""


class Contents(Protocol):
    """Of an image that is no file."""

    size: int

    def __iter__(self) -> Iterator[bytes]: ...


class PeerError(MigError):
    """The destination reported a failure of its own; its words are quoted."""


class Destination:
    """One move's control connection to node ``node``."""

    def __init__(self, node: NodeInfo) -> None:
        self.node = node
        self.sock: socket.socket | None = None
        self.restores = RESTORES
        self.shares = False
        """Whether shared memory may go there before the images, which then lack it."""
        self.rings: list[int] = []
        """What it says of its io_uring: :func:`mig.criu.io_uring.places`."""
        self.looks_up = False
        self.device = -1
        """The device number that files have there: :attr:`mig.model.ProcessFacts.device`; -1: it does not tell."""
        self._saves = self._needs_pins = False
        self.connects = False
        """Whether plain connections may go there before the images, which then lack them."""

    async def ask_for_cell(self, request: dict[str, Any]) -> None:
        """Connect, and send the prepare message; raises :class:`MoveFailed` when the node cannot be reached."""
        self._saves = bool(request.get("saves"))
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
        if self._saves and m.restores < SERVICES:  # there the job would die with the node
            raise CannotMove(f"{self.node.name} runs an older version, which takes no checkpoints", hint="update it, or take another node")
        return m

    async def look_up(self, names: list[str], mapped: list[str]) -> None:
        """Have it ask home for these names, and open those that are only ``mapped``; returns when it knows where they lead."""
        assert self.sock is not None
        await wire.asend(self.sock, **LookUp(names=names, mapped=mapped).to_map())
        await self._expect(LookedUp)

    async def _expect(self, due: type[M]) -> M:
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
        raise PeerError(f"{self.node.name} answered {m.get('op')!r} where '{due.op}' was expected")

    def _failure(self, m: wire.Map) -> PeerError:
        said = MigError.from_wire(Failed.from_map(m).error)
        return PeerError(f"{self.node.name}: {said.message}", reasons=said.reasons, hint=said.hint)

    async def ship(self, img_dir: str, pages: Mapping[str, Contents] | None = None, **head: Any) -> int:
        """Send every file of ``img_dir`` in one message and a raw stream; returns the number of bytes.

        ``pages``: what is sent instead of the contents of some; ``head``: the other fields of :class:`mig.messages.migration.Images`.
        """
        assert self.sock is not None
        loop = asyncio.get_running_loop()
        found = {name: os.stat(f"{img_dir}/{name}").st_size for name in os.listdir(img_dir) if name.endswith(".img")}
        pages = pages or {}
        files = sorted((found | {name: p.size for name, p in pages.items()}).items())
        total = sum(size for _, size in files)
        await wire.asend(self.sock, **Images(files=files, **head).to_map())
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
        """Wait until the copy stands at the destination's barrier."""
        try:
            await self._expect(Ready)
        except PeerError as e:
            if self.restores < RESTORES:
                e.hint = f"{self.node.name} runs an older version, which restores less than this one: update it, or take another node"
            raise

    async def tell(self, m: Message) -> None:
        """Say something to which there is no answer."""
        assert self.sock is not None
        await wire.asend(self.sock, **m.to_map())

    async def fill(self) -> None:
        """Have the destination fetch what the images lack, and wait until it has all of it."""
        assert self.sock is not None
        await wire.asend(self.sock, **Fill().to_map())
        await self._expect(Filled)

    def verify(self) -> None:
        """Raises :class:`PeerError` when the destination has already closed the connection."""
        assert self.sock is not None
        if readable(self.sock, seconds=0):
            # nothing is due before GO: readable means closed, or a last word
            raise PeerError(f"{self.node.name} is gone")

    async def go(self) -> Running:
        """GO, then wait for RUNNING; raises when the answer is lost.

        The connection is closed then: a destination that has not heard GO sees its end and drops its copy instead of waiting for a word
        that does not come.
        """
        assert self.sock is not None
        try:
            await reach(Fault.AFTER_COMMIT)
            await wire.asend(self.sock, **Go().to_map())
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
        """What the destination's node says of the move: ``running``, ``aborted`` or ``pending``.  On a fresh connection."""
        return nodes.Verdict.from_map(await self._question(nodes.AskVerdict(mid=mid))).state

    async def _question(self, question: Message) -> wire.Map:
        s = await self._connect()
        try:
            await wire.asend(s, **question.to_map())
            return await asyncio.wait_for(wire.arecv(s), timeouts.VERDICT(self.node.patience))
        finally:
            s.close()

    async def known(self, mid: str) -> None:
        """Tell the destination that its answer arrived: nobody will ask it about this move any more.

        By the move's connection, or on a fresh one after a doubt; a destination that does not hear it keeps a small journal.
        """
        with contextlib.suppress(OSError, EOFError, TimeoutError):
            if self.sock is not None:
                await wire.asend(self.sock, **Known().to_map())
            else:
                await self._question(nodes.Known(mid=mid))

    async def abort(self) -> None:
        """Tell the destination to drop its copy, and wait a moment for its word; the end of the connection says the same."""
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
    """The destination's end of :meth:`Destination.ship`: write the announced files; returns bytes.

    Raises :class:`wire.WireError` for names or sizes that no honest source sends; nothing outside ``directory`` is ever touched.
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
