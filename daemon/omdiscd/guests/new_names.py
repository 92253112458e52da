"""Waits for a file to be renamed into a directory. Polling at omdiscd's priority would keep preempting the helper that is to do so."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import inotify

log = logging.getLogger(__name__)

_TIMEOUT_S = 0.05


class NewNames:
    """The notifications for ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._changed = directory, asyncio.Event()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the directory within the block. Without inotify, :meth:`wait` only times out."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            try:
                watcher = stack.enter_context(contextlib.closing(inotify.Watcher()))
                watcher.add(str(self._directory), inotify.IN_MOVED_TO)
                loop.add_reader(watcher.fd, self._on_events, watcher)
                stack.callback(loop.remove_reader, watcher.fd)
            except OSError as e:
                log.info("%s is polled: %s", self._directory, e)
            yield

    def _on_events(self, watcher: inotify.Watcher) -> None:
        watcher.read()
        self._changed.set()
        self._changed.clear()

    async def wait(self) -> None:
        """Return at the next new name, or after a short timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                await self._changed.wait()
