"""Placeholders in a cell's IPC namespace for home's System V objects and POSIX message queues.

Those cannot be shared between machines.  Without placeholders a guest that asks for one with IPC_CREAT or O_CREAT would get an empty one of
its own, and a number that it had looked up at home could name another object.  With them it gets EACCES, which
:mod:`mig.cell.resources.denied_ipc` reports. Root gets the placeholder, and is caught by the traces of its use.

ftok(3) derives a key from a file's device number, which is another in a cell. So each key has a second placeholder with the cell's.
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

    def __init__(self, pid: int = 0, work: Path = Path(), device: int = 0) -> None:
        """``work`` is a directory of the keeper, in the keeper's mount namespace. ``device`` is that of home's files in the cell."""
        self._pid, self._work, self._device = pid, work, device
        self._settings = self._queue_dir = -1
        self._objects: dict[tuple[str, int, int], int] = {}  # the number that each has here
        self._tables: dict[str, int] = {}  # a descriptor of each file in /proc/sysvipc
        self._queues: set[str] = set()
        self._reported: set[str] = set()
        self._unused: dict[str, object] = {}  # the first state of each placeholder, by its description
        self._used: list[str] = []

    def have(self, homes: Taken) -> list[str]:
        """Create and remove placeholders to match home's objects. Return descriptions of newly found objects that the guest has
        duplicated.
        """
        objects = {(kind, key, number) for kind, key, number in homes.objects[: len(ipc.KINDS) * ipc.MOST] if kind in ipc.KINDS}
        keys = {(kind, key) for kind, key, _ in objects if key}
        objects |= {(kind, key, ipc.ANY_ID) for kind, key in {(kind, ipc.key_on(key, self._device)) for kind, key in keys} - keys if key}
        queues, duplicates = set(homes.queues[: ipc.MOST]), []
        if not self._pid or (objects == self._objects.keys() and queues == self._queues):
            return []
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), ipc.namespace_of(self._pid):  # the cell may have ended
            self._open_tables()
            self._used += self._changed()
            for removed in self._objects.keys() - objects:
                ipc.remove(removed[0], self._objects.pop(removed))
            for name in self._queues - queues:
                ipc.remove_queue(name)
            self._queues &= queues
            self._note_unused()  # a new object may have the key of a removed one
            for kind, key, number in sorted(objects - self._objects.keys(), key=lambda o: -o[2]):  # ANY_ID last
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
            self._note_unused()
        news = [what for what in duplicates if what not in self._reported]
        self._reported.update(news)
        return news

    def take_used(self) -> list[str]:
        """Describe the placeholders that the guest has used in place of home's objects, each once."""
        used, self._used = sorted({*self._used, *self._changed()} - self._reported), []
        self._reported.update(used)
        return used

    def _note_unused(self) -> None:
        self._unused = {what: self._unused.get(what, state) for what, state in self._states().items()}

    def _changed(self) -> list[str]:
        if not self._unused:
            return []
        now = self._states()
        changed = [what for what, state in self._unused.items() if now.get(what) != state]
        return changed if changed and os.path.exists(f"/proc/{self._pid}/ns/ipc") else []  # they vanish with the cell

    def _states(self) -> dict[str, object]:
        """Return for each placeholder what any change to it would alter, and None if it was removed."""
        rows = {(kind, number): rest for kind, fd in self._tables.items() for _, number, rest in _rows(fd)}
        states: dict[str, object] = {
            _describe(kind, key) if key else f"the System V {ipc.KINDS[kind]} {n}": rows.get((kind, n))
            for (kind, key, _), n in self._objects.items()
        }
        for name in self._queues if self._queue_dir >= 0 else ():
            states[_describe_queue(name)] = None
            with contextlib.suppress(FileNotFoundError):
                states[_describe_queue(name)] = os.stat(name, dir_fd=self._queue_dir).st_mtime_ns
        return states

    def created(self) -> list[str]:
        """Describe the objects with a key or name that the guest has created in this cell."""
        if not self._pid:
            return []
        try:
            self._open_tables()
        except (FileNotFoundError, ProcessLookupError):  # the cell has ended
            return []
        ours = {(kind, number) for (kind, _, _), number in self._objects.items()}
        found = [_describe(kind, key) for kind, fd in self._tables.items() for key, n, _ in _rows(fd) if key and (kind, n) not in ours]
        if self._queue_dir >= 0:
            found += map(_describe_queue, set(os.listdir(self._queue_dir)) - self._queues)
        return sorted(found) if found and os.path.exists(f"/proc/{self._pid}/ns/ipc") else []  # our descriptors outlast the cell

    def _open_tables(self) -> None:
        """Open the lists of objects and queues, once. They keep showing the namespace in which they were opened."""
        if len(self._tables) == len(ipc.KINDS) and self._queue_dir >= 0:
            return
        with ipc.namespace_of(self._pid):
            for kind in ipc.KINDS.keys() - self._tables.keys():
                with contextlib.suppress(FileNotFoundError):  # a kernel without System V IPC
                    self._tables[kind] = os.open(f"/proc/sysvipc/{kind}", os.O_RDONLY | os.O_CLOEXEC)
            if self._queue_dir < 0:
                with contextlib.suppress(OSError):  # a kernel without POSIX message queues
                    self._queue_dir = ipc.open_queues()

    def _open_settings(self) -> int:
        """Return a descriptor for the namespace's IPC sysctls. It is opened on first use and stays open until :meth:`close`."""
        if self._settings < 0:
            (empty := self._work / "proc").mkdir(exist_ok=True)
            self._settings = ipc.open_settings(str(empty))
        return self._settings

    def close(self) -> None:
        """Close the descriptors that keep the namespace alive. Idempotent."""
        for fd in {self._settings, self._queue_dir, *self._tables.values()} - {-1}:
            os.close(fd)
        self._pid, self._settings, self._queue_dir, self._tables, self._unused = 0, -1, -1, {}, {}


def _rows(table: int) -> list[tuple[int, int, bytes]]:
    """Return the key, number and other columns of each object in an open file of /proc/sysvipc."""
    text = bytearray()
    while part := os.pread(table, 4096, len(text)):
        text += part
    lines = bytes(text).splitlines()[1 : 2 * ipc.MOST + 1]
    return [(int(key), int(number), rest) for key, number, rest in (line.split(None, 2) for line in lines)]


def _describe(kind: str, key: int) -> str:
    return f"the System V {ipc.KINDS[kind]} with key {key & 0xFFFFFFFF:#x}"


def _describe_queue(name: str) -> str:
    return f"the POSIX message queue /{name}"
