"""Take the memory of a running process away, and serve it to a pager as a page source does."""

from __future__ import annotations

import os
import random
import socket
import threading
import time
from contextlib import suppress

from mig.criu.hide_memory import read_areas
from mig.kernel import libc, pagemap, uffd
from mig.kernel.ptrace import NR, Tracee
from mig.memory import frames, inject
from mig.memory.frames import PAGE, Kind
from mig.memory.ranges import subtract
from mig.memory.source import dirty_pages

NR.setdefault("madvise", 28)
MADV_DONTNEED = 4
EVENTS = uffd.UFFD_FEATURE_EVENT_FORK | uffd.UFFD_FEATURE_EVENT_REMAP | uffd.UFFD_FEATURE_EVENT_REMOVE | uffd.UFFD_FEATURE_EVENT_UNMAP


def take_memory(pid: int) -> tuple[int, dict[int, bytes], list[tuple[int, int]]]:
    """Stop the process, copy its private memory, discard it, register it for missing pages; returns the userfaultfd, the copy by page
    and the ranges.  The process runs on, without its memory."""
    threads: dict[int, Tracee] = {}
    try:
        inject._stop_all(pid, threads, 10.0)
        ranges = [(a.mapping.start, a.mapping.end) for a in read_areas(pid) if a.hidden]
        t = next(iter(threads.values()))
        t.begin()
        inner = t.syscall("userfaultfd", os.O_CLOEXEC | os.O_NONBLOCK)
        fd = libc.pidfd_getfd(pid, inner)
        t.syscall("close", inner)
        maps = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY)
        copy: dict[int, bytes] = {}
        for start, end in ranges:
            for a, b in pagemap.contents(maps, start, end):
                data = libc.process_vm_readv(pid, a, b - a)
                copy.update({a + at: data[at : at + PAGE] for at in range(0, len(data), PAGE)})
            t.syscall("madvise", start, end - start, MADV_DONTNEED)
        os.close(maps)
        t.undo()
        dirty_pages.enable(fd, EVENTS)
        for start, end in ranges:
            assert dirty_pages.register(fd, [(start, end)], uffd.UFFDIO_REGISTER_MODE_MISSING)
        return fd, copy, ranges
    finally:
        for t in threads.values():
            t.detach()


class Source:
    """Sends the copy: what is demanded at once, the rest in random order, slowly enough that the process meets many missing pages."""

    def __init__(
        self, copy: dict[int, bytes], ranges: list[tuple[int, int]], demand: socket.socket, push: socket.socket, seconds: float
    ) -> None:
        self.ranges = ranges
        self.copy, self.demand, self.push, self.seconds = copy, demand, push, seconds
        self.threads = [threading.Thread(target=t, daemon=True) for t in (self._answer, self._push)]
        for t in self.threads:
            t.start()

    def _answer(self) -> None:
        with suppress(BrokenPipeError):  # the pager has all that it needs: who asked has ended
            while len(b := self.demand.recv(frames.REQUEST.size, socket.MSG_WAITALL)) == frames.REQUEST.size:
                addr, index = frames.REQUEST.unpack(b)
                self.demand.sendall(self._frame(index, addr))

    def _frame(self, index: int, addr: int) -> bytes:
        if addr not in self.copy:
            return frames.note(Kind.ZERO, index, addr, addr + PAGE)
        return frames.data(Kind.DATA, index, addr, PAGE) + self.copy[addr]

    def _push(self) -> None:
        todo = list(self.copy)
        for start, end in subtract(self.ranges, [(a, a + PAGE) for a in todo]):
            self.push.sendall(frames.note(Kind.ZERO, 0, start, end))
        random.shuffle(todo)
        began = time.monotonic()
        for n, addr in enumerate(todo):
            self.push.sendall(self._frame(0, addr))
            if n % 16 == 0 and (ahead := n / len(todo) * self.seconds - (time.monotonic() - began)) > 0:
                time.sleep(ahead)
        self.push.sendall(frames.note(Kind.ALL))
