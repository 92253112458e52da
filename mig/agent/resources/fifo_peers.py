"""Detect programs at home that use a named pipe which the guest has made, or has first opened, on a host.

The agent must not open such a pipe, as it does with those that the guest took along (:mod:`mig.agent.resources.fifos`): the program's
open would return, and its data or its end of file would get ahead of the guest. So the program stays blocked until the guest is at home.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Callable
from dataclasses import dataclass

from mig import standby
from mig.homefs import nfs
from mig.homefs.guest import Key
from mig.kernel import as_owner, fanotify, fifo_openers, inotify, libc, openers, procfs
from mig.process_names import NAMES
from mig.tasks import Tasks, lasting

log = logging.getLogger(__name__)

POLL_S = 0.1, 2.0
"""The first and the longest interval, in seconds, between two searches for blocked openers."""
_READER_CLOSED = inotify.IN_CLOSE_NOWRITE * ([int(n) for n in re.findall(r"\d+", os.uname().release)[:2]] >= [6, 10])
"""Older kernels also report the close of a descriptor with O_PATH, such as the file server's. There fanotify tells who has closed it."""
_HELPERS = {NAMES[module].encode() for module in ("mig.agent.main", "mig.agent.fileserver")} | {standby.NAME.encode()}


@dataclass
class _Pipe:
    fd: int  # O_PATH
    watch: int = -1
    readers: fanotify.ChangeWatcher | None = None

    @property
    def path(self) -> str:
        return os.readlink(f"/proc/self/fd/{self.fd}")

    @property
    def is_removed(self) -> bool:
        return os.fstat(self.fd).st_nlink <= nfs.is_silly_renamed(self.fd)

    def watch_readers(self, owner: as_owner.Owner) -> None:
        """Start reporting closes by :meth:`had_reader`. Raises ``OSError``."""
        self.readers = fanotify.ChangeWatcher()
        as_owner.if_denied(owner, self.readers.add, f"/proc/self/fd/{self.fd}", inotify.IN_CLOSE_NOWRITE, is_directory=False)

    def had_reader(self) -> bool:
        """Return whether a process other than a guest's helper has closed the pipe, not open for writing, since the last call."""
        return self.readers is not None and any([not (close.is_own or _is_helper(close.pid)) for close in self.readers.read()])

    def unwatch(self) -> None:
        """Forget the watches. Idempotent."""
        if self.readers is not None:
            self.readers.close()
        self.watch, self.readers = -1, None


def _is_helper(pid: int) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return procfs.read(f"/proc/{pid}/comm").strip() in _HELPERS
    return False


class FifoPeers:
    """The named pipes of one guest that are not open at home.

    ``is_away`` tells whether the guest runs on a host, or returns None while it moves. ``is_held`` tells whether the agent has a pipe
    open. ``on_open`` and ``on_loss`` get the path of a pipe that a program at home uses, or has closed; the latter also
    whether it had it open for writing. ``owner`` returns the guest's credentials.
    """

    def __init__(
        self,
        is_away: Callable[[], bool | None],
        is_held: Callable[[Key], bool],
        on_open: Callable[[str], None],
        on_loss: Callable[[str, bool], None],
        owner: Callable[[], as_owner.Owner] = lambda: None,
    ) -> None:
        self._owner = owner
        self._is_away, self._is_held, self._on_open, self._on_loss = is_away, is_held, on_open, on_loss
        self._pipes: dict[Key, _Pipe] = {}
        self._watcher: inotify.Watcher | None = None
        self._may_be_open = False
        self._added = asyncio.Event()
        self._tasks: Tasks | None = None

    def add(self, key: Key, names: list[str]) -> None:
        """Monitor the pipe ``key``, which one of ``names`` leads to unless it has been removed. Without names, stop that."""
        if not names and key in self._pipes:
            self.read_events()
            self._forget(key)
        for name in names:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                fd = as_owner.if_denied(self._owner(), os.open, name, os.O_PATH | os.O_CLOEXEC)
                if key not in self._pipes and libc.identity(f"/proc/self/fd/{fd}") == key:
                    self._pipes[key] = _Pipe(fd)
                else:
                    os.close(fd)
        if self._is_away():
            self._watch()
        if self._tasks is None:
            self._tasks = Tasks()
            self._tasks.spawn(lasting(self._run))
        self._added.set()

    async def _run(self) -> None:
        pause = POLL_S[0]
        while True:
            try:
                await asyncio.wait_for(self._added.wait(), pause if self._pipes else None)
                pause = POLL_S[0]
            except TimeoutError:
                pause = min(2 * pause, POLL_S[1])
            self._added.clear()
            if (is_away := self._is_away()) is None:
                continue
            self.read_events()
            for key in [key for key, p in self._pipes.items() if not is_away or self._is_held(key) or p.is_removed]:
                self._forget(key)
            if self._pipes:
                self._watch()
                await asyncio.sleep(POLL_S[0])  # limits the searches for a guest that makes many pipes
                await self._search()

    async def _search(self) -> None:
        keys, may_be_open, self._may_be_open = list(self._pipes), self._may_be_open, False
        try:
            used = await asyncio.to_thread(fifo_openers.awaited)
            if may_be_open:  # older kernels report an open with O_PATH too
                used |= (await asyncio.to_thread(openers.others, keys, readers=keys)).keys()
        except OSError:  # a shortage; the next round tries again
            self._may_be_open |= may_be_open
            return
        for key in used & self._pipes.keys():
            self._on_open(self._pipes[key].path)

    def _watch(self) -> None:
        try:
            self._watcher = self._watcher or inotify.Watcher()
            for key, p in self._pipes.items():
                if p.watch < 0 and not self._is_held(key):
                    self._may_be_open = True
                    mask = inotify.IN_OPEN | inotify.IN_CLOSE_WRITE | _READER_CLOSED
                    p.watch = as_owner.if_denied(self._owner(), self._watcher.add, f"/proc/self/fd/{p.fd}", mask)
                    if not _READER_CLOSED:
                        p.watch_readers(self._owner())
        except OSError as e:
            log.warning("named pipes cannot be watched, so they are only polled: %s", e)
            self._may_be_open = True

    def read_events(self) -> None:
        """Handle the opens and closes at home so far."""
        by_watch = {p.watch: p for p in self._pipes.values() if p.watch >= 0}
        for event in self._watcher.read() if self._watcher is not None else ():
            self._may_be_open = True
            if event.mask & (inotify.IN_CLOSE_WRITE | _READER_CLOSED) and event.watch in by_watch:
                self._on_loss(by_watch[event.watch].path, bool(event.mask & inotify.IN_CLOSE_WRITE))
        for p in by_watch.values():
            if p.had_reader():
                self._on_loss(p.path, False)

    def links(self) -> dict[Key, str]:
        """Return a link in /proc to each monitored pipe."""
        return {key: f"/proc/self/fd/{p.fd}" for key, p in self._pipes.items()}

    def suspend(self) -> None:
        """Stop watching until the move is over, because the guest is about to open its pipes at home."""
        self.read_events()
        if self._watcher is not None:
            self._watcher.close()
            self._watcher = None
        for p in self._pipes.values():
            p.unwatch()

    def _forget(self, key: Key) -> None:
        p = self._pipes.pop(key)
        if self._watcher is not None and p.watch >= 0:
            inotify.remove_watch(self._watcher.fd, p.watch)
        p.unwatch()
        os.close(p.fd)

    def close(self) -> None:
        """Stop monitoring all pipes. Idempotent."""
        if self._tasks is not None:
            self._tasks.cancel()
            self._tasks = None
        for key in list(self._pipes):
            self._forget(key)
        self.suspend()
