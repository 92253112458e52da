"""One FUSE mount as the file server sees it: its tables, the layers of its dispatch table, and the invalidation of its caches."""

from __future__ import annotations

import logging
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

from mig import timeouts
from mig.homefs.access_log import Noticed, Table, Using
from mig.homefs.callers import AskCaller, Borders
from mig.homefs.coherence import invalidate
from mig.homefs.coherence.contents import Sharing
from mig.homefs.coherence.dir_watch import Changes
from mig.homefs.coherence.invalidate import Notices
from mig.homefs.coherence.mappings import Ask, Mapped
from mig.homefs.coherence.writeback_errors import Unwritten
from mig.homefs.guest import Guest, Key
from mig.homefs.handles import HandleTable
from mig.homefs.locks.handover import GuestLocks
from mig.homefs.locks.killed_cell import AskDying, is_dying
from mig.homefs.locks.table import LockTable
from mig.homefs.node import Validity
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Operations
from mig.homefs.special.file_offsets import Descriptions, SharedPositions
from mig.homefs.special.home_only import HomeOnly
from mig.homefs.special.service_sockets import Files, Offer, Offered
from mig.homefs.special.synthetic import Synthetic
from mig.homefs.undo.writer.log import UndoLog
from mig.homefs.undo.writer.requests import Noted

log = logging.getLogger(__name__)


class Layer(Protocol):
    """A wrapper around some handlers of a mount's dispatch table."""

    def over(self, table: Table) -> Table: ...


class SharedState(Protocol):
    """The part of :class:`mig.homefs.server.HomeServer` that all mounts of a guest share."""

    root_fd: int
    max_open: int
    guest: Guest
    validity: Validity
    synthetic: Synthetic
    sharing: Sharing
    changes: Changes
    unwritten: Unwritten
    guest_locks: GuestLocks
    descriptions: Descriptions
    services: Files
    own_pipes: set[Key]
    undo_log: UndoLog
    using: Using
    ask: Ask
    ask_caller: AskCaller
    ask_dying: AskDying
    offer: Offer

    def kept(self, key: Key) -> bool: ...
    def drop(self, key: Key, then: Callable[[], None]) -> None: ...
    def extra_layer(self, mount: Mount) -> Layer | None: ...


class Mount:
    """The server's state for one FUSE mount on one host: nodes, handles, locks and connections."""

    def __init__(self, name: str, server: SharedState) -> None:
        self.name = name
        self.nodes = NodeTable(server.root_fd, server.synthetic, server.validity, server.max_open, server.sharing.standing, server.changes)
        self.handles = HandleTable()
        dying = partial(is_dying, server.ask_dying, lambda: server.undo_log.on and not self.locks.closed)
        self.locks: LockTable = LockTable(name, self.nodes, self.handles, server.guest_locks, dying)
        self.mapped = Mapped(server.sharing.who_shares, server.ask, server.unwritten)
        self.offered = Offered(server.services, server.offer)
        self.operations = Operations(
            self.nodes, self.handles, self.locks, self.mapped, server.synthetic, server.sharing, server.drop, server.kept, self.in_order,
            self.offered,
        )  # fmt: skip
        self.noted = Noted(self.operations, server.undo_log, server.sharing.peace)
        self._noticed, self._using = Noticed(self.nodes, server.using), server.using
        self._positions = SharedPositions(self.operations, server.descriptions.by_index, server.ask_caller)
        self._borders = Borders(self.operations, server.ask_caller, lambda uid: uid != 0 or server.guest.privileged)
        self._home_only = HomeOnly(self.operations, server.ask_caller)
        self.nodes.own_pipes = server.own_pipes
        self._parts = server.extra_layer(self)
        self.switch(notes=server.undo_log.on)
        self.over = False
        """Whether the mount is fenced: no further request of its host is executed."""
        self.sockets: list[socket.socket] = []
        self.notices = Notices()
        self._changes = server.changes

    def switch(self, *, notes: bool) -> None:
        """Rebuild the dispatch table from its layers.  ``notes`` enables the undo log's layer."""
        self.noted.switch(on=notes)
        self.operations.table = self._home_only.over(self._borders.over(self._positions.over(self.operations.table)))
        if self._parts is not None:
            self.operations.table = self._parts.over(self.operations.table)
        if self._using.on:
            self.operations.table = self._noticed.over(self.operations.table)

    def uses(self, node: int) -> None:
        """Add to the access log a node that was opened outside the dispatch table."""
        if self._using.on:
            self._noticed.note(node)

    def note_use(self) -> None:
        """Start recording this mount's accesses in the access log (:class:`mig.homefs.access_log.Using`)."""
        self.switch(notes=self.noted.on)
        self._noticed.note_known()

    def is_known(self) -> bool:
        """Return whether the host has processed the invalidations for all changes at home so far; a fast path for :meth:`in_order`."""
        return self._changes.are_told() and not self.notices.waiting

    def hear(self) -> None:
        """Process pending change events, so that the next request takes them into account."""
        if not self._changes.are_told():
            self._changes.catch_up()

    def in_order(self, answer: Callable[[], None], *, locked: bool = True) -> None:
        """Call ``answer`` once the host has processed the invalidations for all changes at home so far.  ``locked``: see
        :meth:`Notices.after`.
        """
        self._changes.catch_up()
        self.notices.after(answer, locked=locked)

    def begin_anew(self, answer: Callable[[], None], *, locked: bool) -> None:
        """Call ``answer``, which sends ESTALE to restart the host's path walk, once the host has dropped its stale entries.  ``locked``:
        see :meth:`Notices.after`.
        """
        gone = self.nodes.gone()

        def forgotten() -> None:
            self.nodes.settle(gone)
            answer()

        if not self.operations.expires_only:
            wait = threading.Timer(max([0.0, *(g.until - time.monotonic() for g in gone)]), forgotten)
            wait.daemon = True
            wait.start()
            return
        self.notices.after(forgotten, locked=locked)

    def stale(self, directory: Key, name: bytes, *, renamed: bool) -> list[bytes]:
        """See :meth:`NodeTable.stale`."""
        return self.nodes.stale(directory, name, renamed=renamed)

    def all_stale(self) -> list[bytes]:
        """See :meth:`NodeTable.all_stale`."""
        return self.nodes.all_stale()

    def tell(self, messages: Iterable[bytes]) -> None:
        """Send the invalidations ``messages`` to the host, followed by those for newly stale entries."""
        self.notices.tell(messages)
        gone = self.nodes.gone(new=True)
        if gone and self.operations.expires_only:
            names = [invalidate.stale_name(parent, name) for g in gone for parent, name in g.names]
            # they stay recorded until a path walk that was already under way has ended: begin_anew()
            self.notices.tell(names, in_order=False)

    def expire(self, *, heard: bool = True) -> bool:
        """Expire the host's cached entries and attributes, and return whether it confirmed in time.  Without ``heard``, watched
        directories are skipped.

        Before Linux 6.2 the host cannot expire entries, so this waits until they time out.
        """
        same, changed = self.operations.opened_ahead()
        if changed and not self._done([invalidate.stale_file(node) for node in changed]):
            return False
        names, nodes, last = self.nodes.trusted(heard=heard)
        nodes = {node: until for node, until in nodes.items() if node not in same}
        if names and not self.operations.expires_only:
            time.sleep(max(0.0, last - time.monotonic()))
            return True
        messages = [invalidate.stale_name(parent, name) for parent, name in names]
        done = self._done(messages + [invalidate.stale_file(node, attributes_only=True) for node in nodes])
        if done:
            self.nodes.expired(nodes)
        return done

    def _done(self, messages: list[bytes]) -> bool:
        """Send the invalidations ``messages`` and return whether the host acknowledged them in time."""
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self.notices.tell(messages, answers.put, in_order=False)
        try:
            return answers.get(timeout=timeouts.BARRIER())
        except queue.Empty:
            log.warning("mount %s did not confirm in time that its names are expired", self.name)
            return False

    def misnamed(self, validity: Validity, *, tell: bool) -> list[str]:
        """See :meth:`mig.homefs.server.HomeServer.misnamed`."""
        names = self.nodes.misnamed(ever=tell)
        if names and tell:
            if self.operations.expires_only:
                self._done([invalidate.stale_name(parent, name) for parent, name in names])
            else:
                time.sleep(validity.entry_s)
        return list(names.values())

    def shut_down(self) -> None:
        """Shut down all connections, which makes their threads exit."""
        for s in list(self.sockets):
            try:
                s.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # already disconnected

    def close(self) -> None:
        """Release locks, open files and nodes."""
        self._positions.close()
        self.locks.close()
        self.offered.close()
        self.handles.close()
        self.nodes.close()
