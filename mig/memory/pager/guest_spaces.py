"""The pager's model of its guest's address spaces: their userfaultfds, and the pages that are missing in each.

The model follows the guest's munmap, discards, mremap and fork. Events are read into the log, sorted into their true order and applied
at once; faults are queued until the pager serves them. A replacement pager rebuilds the model from the dead pager's log.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import time
from collections import deque
from collections.abc import Callable

from mig.kernel import libc, uffd
from mig.memory.frames import PAGE
from mig.memory.pager import event_order as order
from mig.memory.pager.eventlog import Closed, EventLog, LoggedEvent, Note, Opened
from mig.memory.ranges import Spaces

log = logging.getLogger(__name__)

_LOWEST, _HIGHEST = 1 << 16, (1 << 47) - PAGE
_RETRY = 0.0003
"""Seconds to wait when the kernel says EAGAIN and has no event: the thread whose call is under way has to run first."""


class GuestSpaces:
    """The address spaces of one guest. ``poll`` watches their userfaultfds, and ``forked`` is called when one is added.

    * ``owner``: the process index of each userfaultfd. A process and its later children share one index.
    * ``spaces``: the pages that are missing now, by process index.
    * ``ranges``: the pages that were missing initially, by process index.
    * ``faults``: the pending faults as userfaultfd and address, in order of arrival.
    """

    def __init__(self, log: EventLog, poll: select.epoll, forked: Callable[[], None]) -> None:
        self.log, self.poll, self.forked = log, poll, forked
        self.ranges: dict[int, list[tuple[int, int]]] = {}
        self.spaces: dict[int, Spaces] = {}
        self.owner: dict[int, int] = {}
        self.faults: deque[tuple[int, int]] = deque()
        self._index_of: dict[int, int] = {}  # by pid in the images
        self._closed_before = -1

    # -- which there are -------------------------------------------------------------------------------------------------------

    def layout(self, processes: list[tuple[int, int, list[tuple[int, int]]]]) -> None:
        """Record the memory that the images omit, as (index, PID in the images, ranges). Call this before the restore."""
        for index, pid, ranges in processes:
            self._index_of[pid] = index
            self.ranges[index] = ranges
            self.spaces[index] = Spaces()

    def adopt(self, fd: int, pid: int) -> None:
        """Take ownership of the userfaultfd of the process that has this PID in the images."""
        index = self._index_of.get(pid, -1)
        os.set_inheritable(fd, False)
        os.set_blocking(fd, False)
        self.log.opened(fd, index)
        spaces = self.spaces.setdefault(index, Spaces())
        spaces.open(fd, self.ranges.get(index, ()))
        self.owner[fd] = index
        self.poll.register(fd, select.EPOLLIN)

    def close(self, fd: int) -> None:
        """Close the userfaultfd of an address space that has ended or is complete; idempotent."""
        index = self.owner.pop(fd, None)
        if index is not None:
            self.spaces[index].close(fd)
            self.log.closed(fd)
            with contextlib.suppress(FileNotFoundError):
                self.poll.unregister(fd)
            os.close(fd)

    # -- from a pager that died ------------------------------------------------------------------------------------------------

    def take_over(self, holder: int, old: EventLog) -> None:
        """Rebuild the state of a dead pager from its log ``old``, copying its descriptors from the fd holder ``holder``."""
        notes = list(old.replay())
        ours: dict[int, int] = {}  # by number there
        for at, note in enumerate(notes):
            match note:
                case Opened(fd, index):
                    ours[fd] = self._take_over_one(holder, fd, index, notes[at:])
                    self.spaces.setdefault(index, Spaces()).open(ours[fd], self.ranges.get(index, ()))
                case Closed(fd):
                    space = ours.pop(fd)
                    self.spaces[self.owner.pop(space)].close(space)
                case LoggedEvent(fd, event):
                    if event.kind == uffd.EVENT_FORK:
                        child = self._take_over_one(holder, event.a, self.owner[ours[fd]], notes[at:], noted=False)
                        ours[event.a] = child
                        event = uffd.Event(event.kind, child)
                    if ours[fd] >= 0 and (event.kind != uffd.EVENT_FORK or event.a >= 0):
                        self.log.append(ours[fd], event)
                    self._apply(ours[fd], event)
        for fd in ours.values():
            self.poll.register(fd, select.EPOLLIN)
            uffd.wake(fd, _LOWEST, _HIGHEST - _LOWEST)  # who waits for the dead pager's answer asks again

    def _take_over_one(self, holder: int, fd: int, index: int, later: list[Note], *, noted: bool = True) -> int:
        """Duplicate one of the fd holder's descriptors; return a negative placeholder if the log shows that it was closed later."""
        if any(isinstance(n, Closed) and n.fd == fd for n in later):
            self._closed_before -= 1
            space = self._closed_before
        else:
            space = libc.pidfd_getfd(holder, fd)
            if noted:
                self.log.opened(space, index)
        self.owner[space] = index
        return space

    # -- what happens in them --------------------------------------------------------------------------------------------------

    def drain(self, fd: int) -> bool:
        """Read one userfaultfd, apply its events and queue its faults. Return whether there were any messages."""
        mark = self.log.used
        try:
            events = self.log.read(fd)
        except OSError as e:
            log.info("userfaultfd %d: %s", fd, e)
            return False
        if any(e.kind != uffd.EVENT_PAGEFAULT for e in events):
            self._apply_batch(fd, events, mark)
        else:
            for event in events:
                self._apply(fd, event)
        return bool(events)

    def let_change(self, fd: int) -> None:
        """Wait out a change of the address space, during which the kernel installs no pages: read its events, or sleep briefly."""
        if not self.drain(fd):
            time.sleep(_RETRY)

    def _apply_batch(self, fd: int, events: list[uffd.Event], mark: int) -> None:
        """Read until no call is in progress, sort the then complete batch of events into its true order, and apply it.

        There is no timeout: a guest may wait long for a CPU, and an incomplete batch cannot be sorted.
        """
        index = self.owner[fd]
        while True:
            while uffd.changing(fd):  # no page can be placed anyway
                try:
                    more = self.log.read(fd)
                except OSError:  # a fork's event needs a descriptor
                    more = []
                events += more
                if not more:
                    time.sleep(_RETRY)
            reported = [e for e in events if e.kind != uffd.EVENT_PAGEFAULT]
            happened = order.settle(self.spaces[index].missing[fd], fd, reported, uffd.registered)
            if not uffd.changing(fd):
                break  # nothing has changed for as long as we looked
        for event in reported:
            if event.kind == uffd.EVENT_FORK:
                self.owner[event.a] = index
                self.poll.register(event.a, select.EPOLLIN)
                self.forked()
        if happened != reported:
            self.log.rewrite(mark, fd, happened)
        for event in [*happened, *(e for e in events if e.kind == uffd.EVENT_PAGEFAULT)]:
            self._apply(fd, event)

    def _apply(self, fd: int, event: uffd.Event) -> None:
        spaces = self.spaces[self.owner[fd]]
        match event.kind:
            case uffd.EVENT_PAGEFAULT:
                self.faults.append((fd, event.a))
            case uffd.EVENT_REMOVE | uffd.EVENT_UNMAP:
                spaces.remove(fd, event.a, event.b)
            case uffd.EVENT_REMAP:
                spaces.remap(fd, event.a, event.b, event.n)
            case uffd.EVENT_FORK:
                spaces.fork(fd, event.a)
