"""Placeholders in a cell's IPC namespace for home's System V objects and POSIX message queues.

Those cannot be shared between machines.  Without placeholders a guest that asks for one with IPC_CREAT or O_CREAT would get an empty one of
its own, and a number that it had looked up at home could name another object.  With them it gets EACCES.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

from mig.kernel import ipc
from mig.messages.migration import Taken

log = logging.getLogger(__name__)


class IpcPlaceholders:
    """In the namespace of process ``pid``, with which they end; 0: the cell has none of its own."""

    def __init__(self, pid: int = 0, work: Path = Path()) -> None:
        """``work``: a directory of the keeper's, in its own mount namespace."""
        self._pid, self._work = pid, work
        self._settings = -1
        self._objects: dict[tuple[str, int, int], int] = {}  # the number that each has here
        self._queues: set[str] = set()
        self._told: set[str] = set()

    def have(self, homes: Taken) -> list[str]:
        """These and no others.  Returns, in words and each once, those of which the guest has made one of its own."""
        objects = {(kind, key, number) for kind, key, number in homes.objects[: len(ipc.KINDS) * ipc.MOST] if kind in ipc.KINDS}
        queues, twice = set(homes.queues[: ipc.MOST]), []
        if not self._pid or (objects == self._objects.keys() and queues == self._queues):
            return []
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), ipc.namespace_of(self._pid):  # the cell may have ended
            for gone in self._objects.keys() - objects:
                ipc.remove(gone[0], self._objects.pop(gone))
            for name in self._queues - queues:
                ipc.remove_queue(name)
            self._queues &= queues
            for kind, key, number in objects - self._objects.keys():
                try:
                    self._objects[kind, key, number] = ipc.reserve(kind, key, number, self._open_settings())
                except FileExistsError:
                    twice.append(f"the System V {ipc.KINDS[kind]} with key {key & 0xFFFFFFFF:#x}")
                except OSError as e:  # at a limit the guest cannot create one either
                    log.warning("home's %s %d has no placeholder: %s", ipc.KINDS[kind], number, e)
            for name in queues - self._queues:
                try:
                    ipc.reserve_queue(name)
                    self._queues.add(name)
                except FileExistsError:
                    twice.append(f"the POSIX message queue /{name}")
                except OSError as e:
                    log.warning("home's message queue %s has no placeholder: %s", name, e)
        news = [what for what in twice if what not in self._told]
        self._told.update(news)
        return news

    def _open_settings(self) -> int:
        """Once; the descriptor ends with the keeper."""
        if self._settings < 0:
            (empty := self._work / "proc").mkdir(exist_ok=True)
            self._settings = ipc.open_settings(str(empty))
        return self._settings
