"""Placeholders in a cell's IPC namespace for home's System V objects and POSIX message queues.

Those cannot be shared between machines.  Without placeholders a guest that asks for one with IPC_CREAT or O_CREAT would get an empty one of
its own, and a number that it had looked up at home could name another object.  With them it gets EACCES.
"""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

from mig.kernel import ipc
from mig.messages.migration import Taken

log = logging.getLogger(__name__)


class IpcPlaceholders:
    """The placeholders in the IPC namespace of process ``pid``, which vanish with it. ``pid`` is 0 if the cell shares the node's."""

    def __init__(self, pid: int = 0, work: Path = Path()) -> None:
        """``work`` is a directory of the keeper, in the keeper's mount namespace."""
        self._pid, self._work = pid, work
        self._settings = self._queue_dir = -1
        self._objects: dict[tuple[str, int, int], int] = {}  # the number that each has here
        self._queues: set[str] = set()
        self._reported: set[str] = set()

    def have(self, homes: Taken) -> list[str]:
        """Create and remove placeholders to match home's objects. Return descriptions of newly found objects that the guest has
        duplicated.
        """
        objects = {(kind, key, number) for kind, key, number in homes.objects[: len(ipc.KINDS) * ipc.MOST] if kind in ipc.KINDS}
        queues, duplicates = set(homes.queues[: ipc.MOST]), []
        if not self._pid or (objects == self._objects.keys() and queues == self._queues):
            return []
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), ipc.namespace_of(self._pid):  # the cell may have ended
            for removed in self._objects.keys() - objects:
                ipc.remove(removed[0], self._objects.pop(removed))
            for name in self._queues - queues:
                ipc.remove_queue(name)
            self._queues &= queues
            for kind, key, number in objects - self._objects.keys():
                try:
                    self._objects[kind, key, number] = ipc.reserve(kind, key, number, self._open_settings())
                except FileExistsError:
                    duplicates.append(_describe(kind, key))
                except OSError as e:  # at a limit the guest cannot create one either
                    log.warning("home's %s %d has no placeholder: %s", ipc.KINDS[kind], number, e)
            for name in queues - self._queues:
                try:
                    ipc.reserve_queue(name)
                    self._queues.add(name)
                except FileExistsError:
                    duplicates.append(_describe_queue(name))
                except OSError as e:
                    log.warning("home's message queue %s has no placeholder: %s", name, e)
        news = [what for what in duplicates if what not in self._reported]
        self._reported.update(news)
        return news

    def created(self) -> list[str]:
        """Describe the objects with a key or name that the guest has created in this cell."""
        if not self._pid:
            return []
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), ipc.namespace_of(self._pid):  # the cell may have ended
            ours = {(kind, number) for (kind, _, _), number in self._objects.items()}
            found = [_describe(kind, key) for kind, key, number in ipc.objects() if key and (kind, number) not in ours]
            if self._queue_dir < 0:
                with contextlib.suppress(OSError):  # a kernel without POSIX message queues
                    self._queue_dir = ipc.open_queues()
            queues = set(os.listdir(self._queue_dir)) if self._queue_dir >= 0 else set()
            return sorted([*found, *map(_describe_queue, queues - self._queues)])
        return []

    def _open_settings(self) -> int:
        """Return a descriptor for the namespace's IPC sysctls. It is opened on first use and stays open until :meth:`close`."""
        if self._settings < 0:
            (empty := self._work / "proc").mkdir(exist_ok=True)
            self._settings = ipc.open_settings(str(empty))
        return self._settings

    def close(self) -> None:
        """Close the descriptors that keep the namespace alive. Idempotent."""
        for fd in {self._settings, self._queue_dir} - {-1}:
            os.close(fd)
        self._pid, self._settings, self._queue_dir = 0, -1, -1


def _describe(kind: str, key: int) -> str:
    return f"the System V {ipc.KINDS[kind]} with key {key & 0xFFFFFFFF:#x}"


def _describe_queue(name: str) -> str:
    return f"the POSIX message queue /{name}"
