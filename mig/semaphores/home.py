"""The agent's end of the semaphores that stay at home: it applies the guest's accesses, and waits and wakes on its behalf."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import mmap
import os
import struct
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Protocol

from mig import native
from mig.channels.mirror import CellMirror, HomeMirror
from mig.kernel import semaphore_files
from mig.messages.message import Message
from mig.messages.semaphores import ADD, COMPARE_AND_SWAP, LOAD, SIZE, SWAP, Access, Exchange, Exchanged, Futex, PipesChanged, Woken

_NR_FUTEX, _FUTEX_WAIT, _FUTEX_WAKE = 202, 0, 1
_WAIT_SLICE = struct.pack("qq", 1, 0)
"""The timeout of one futex wait, after which its thread checks whether it is still wanted."""
_FLUSH_S = 0.25, 2.0
"""The first and the longest time, in seconds, that an access waits for the guest's output. A terminal needs a round trip."""
_libc = ctypes.CDLL(None, use_errno=True)

Send = Callable[[Message], None]


class Pipes(Protocol):
    """Home's ends of the guest's pipes."""

    def mirrors(self) -> Mapping[int, HomeMirror]:
        """Return the input pipes by external ID."""

    def synced(self) -> Awaitable[None]:
        """Wait until the output that has arrived is in home's pipes."""


class Semaphore:
    """A semaphore's file, mapped into the agent. The object owns ``fd``, and its mapping lasts as long as the object."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._memory = mmap.mmap(fd, SIZE)
        self._address = native.address(memoryview(self._memory))

    def apply(self, access: Access) -> int:
        """Apply ``access`` atomically, and return the word's previous value. Raises ``ValueError`` if it is invalid."""
        word, size = self._word(access.offset, access.size), access.size
        if os.fstat(self.fd).st_size < SIZE:
            raise ValueError("its file was truncated")
        swap: Callable[[int, int, int, int], int] = native.library().compare_and_swap
        if access.kind == COMPARE_AND_SWAP:
            return swap(word, size, access.expected, access.operand)
        old = swap(word, size, 0, 0)
        if access.kind == LOAD:
            return old
        if access.kind not in (ADD, SWAP):
            raise ValueError(f"unknown operation {access.kind!r}")
        while (found := swap(word, size, old, access.operand + (old if access.kind == ADD else 0))) != old:
            old = found
        return old

    def wait(self, futex: Futex) -> bool:
        """Sleep while the word has the futex's value, for a second at most. Return False on a timeout. Blocking."""
        if self._futex(futex.offset, _FUTEX_WAIT, futex.value, _WAIT_SLICE) < 0:
            return ctypes.get_errno() not in (errno.ETIMEDOUT, errno.EINTR)
        # The wake-up was meant for a process that takes the token, and the guest may time out, move or die before it does.
        self._futex(futex.offset, _FUTEX_WAKE, 1)
        return True

    def wake(self, futex: Futex) -> None:
        """Wake as many waiters as the futex's value says."""
        self._futex(futex.offset, _FUTEX_WAKE, futex.value)

    def check(self, futex: Futex) -> None:
        """Raise ``ValueError`` unless the futex is a word of the semaphore."""
        self._word(futex.offset, 4)

    def _futex(self, offset: int, command: int, value: int, timeout: bytes | None = None) -> int:
        word = ctypes.c_void_p(self._word(offset, 4))
        return int(_libc.syscall(ctypes.c_long(_NR_FUTEX), word, command, ctypes.c_uint32(value), timeout))

    def _word(self, offset: int, size: int) -> int:
        if size not in (4, 8) or offset % size or not 0 <= offset < SIZE:
            raise ValueError(f"no word of {size} bytes at offset {offset}")
        return self._address + offset


class HomeSemaphores:
    """The semaphores that one guest shares with processes at home."""

    def __init__(self, pipes: Pipes) -> None:
        self._pipes = pipes
        self._semaphores: list[Semaphore] = []
        self._keeper: object = None  # the one that the mirrors and the waiting threads serve
        self._waits: set[Futex] = set()
        self._flush_s = _FLUSH_S[0]

    def open(self, pids: Iterable[int], keys: Sequence[str]) -> None:
        """Open the semaphores with these keys through the mappings of ``pids``, and close those of an earlier attempt.

        Raises ``OSError``, with ``EBADF`` if one is no longer mapped.
        """
        self.close()
        links = dict(semaphore_files.mappings(pids, keys))
        for number, key in enumerate(keys):
            native.library()
            try:
                fd = os.open(links[number], os.O_RDWR | os.O_CLOEXEC)
            except (KeyError, FileNotFoundError) as e:
                raise OSError(errno.EBADF, "a semaphore has been closed") from e
            # The address may have been reused, and root must not write a file that the process could only read.
            if semaphore_files.key_of(fd) != key or os.fstat(fd).st_size != SIZE:
                os.close(fd)
                raise OSError(errno.EBADF, "a semaphore has been replaced")
            self._semaphores.append(Semaphore(fd))

    def fds(self) -> list[int]:
        """Return our descriptors in the order of the semaphores' numbers, for a cell at home to duplicate."""
        return [s.fd for s in self._semaphores]

    async def exchange(self, keeper: object, m: Exchange, send: Send) -> None:
        """Serve a request of ``keeper``, and reply by ``send``. A keeper has one request in flight at most."""
        if keeper is not self._keeper:
            self._keeper, self._waits = keeper, set()
            for mirror in self._pipes.mirrors().values():
                mirror.reset(lambda: send(PipesChanged()))
        try:
            send(await self._serve(m, send))
        except (ValueError, OSError, RuntimeError) as e:
            send(Exchanged(error=f"a semaphore that it shares with processes at home cannot be used: {e}"))

    async def _serve(self, m: Exchange, send: Send) -> Exchanged:
        mirrors = {i: p for i, p in self._pipes.mirrors().items() if i in m.consumed and not p.closed}
        if not all(p.consume(m.consumed[i]) for i, p in mirrors.items()):
            return Exchanged(error=CellMirror.CONFLICT)
        for futex in m.wakes:
            self._get(futex.semaphore).wake(futex)
        for futex in m.waits:
            self._begin_wait(futex, send)
        old = None
        if m.access is not None and (m.access.kind == LOAD or await self._flush()):
            old = self._get(m.access.semaphore).apply(m.access)
        updates = {i: p.refresh(eager=m.consumed[i] > 0) for i, p in mirrors.items() if not p.closed}
        return Exchanged(
            old=old, appended={i: u.data for i, u in updates.items() if u.data}, replaced=[i for i, u in updates.items() if u.replace],
            ended=[i for i, u in updates.items() if u.eof],
        )  # fmt: skip

    async def _flush(self) -> bool:
        """Wait until the guest's output is in home's pipes. Return False after a while, so that the guest can get signals and move."""
        try:
            async with asyncio.timeout(self._flush_s):
                await self._pipes.synced()
        except TimeoutError:
            self._flush_s = min(2 * self._flush_s, _FLUSH_S[1])
            return False
        self._flush_s = _FLUSH_S[0]
        return True

    def _get(self, number: int) -> Semaphore:
        if not 0 <= number < len(self._semaphores):
            raise ValueError(f"it has no semaphore {number}")
        return self._semaphores[number]

    def _begin_wait(self, futex: Futex, send: Send) -> None:
        semaphore, waits, loop = self._get(futex.semaphore), self._waits, asyncio.get_running_loop()
        semaphore.check(futex)

        def woken() -> None:
            waits.discard(futex)
            send(Woken(futex=futex))

        def wait() -> None:
            while self._waits is waits:
                if semaphore.wait(futex):
                    with contextlib.suppress(RuntimeError):  # the loop is closed
                        loop.call_soon_threadsafe(woken)
                    return

        if futex not in waits:
            waits.add(futex)
            threading.Thread(target=wait, daemon=True).start()

    def close(self) -> None:
        """Close the semaphores, and end the waits. Idempotent."""
        self._keeper, self._waits = None, set()
        while self._semaphores:
            semaphore = self._semaphores.pop()
            semaphore.wake(Futex(semaphore=0, offset=0, value=1))  # the guest may have died between a post and its wake-up
            os.close(semaphore.fd)
