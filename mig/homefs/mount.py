"""One FUSE mount as the file server sees it: its tables, the layers of its dispatch table, and the invalidation of its caches."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
import time
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Protocol

from mig.homefs import birth_times, parking, threads
from mig.homefs.access_log import AccessLog, AccessLogLayer, Table
from mig.homefs.callers import CONNECTS, USES_LOCKS, AskCaller
from mig.homefs.coherence import fresh_paths, invalidate
from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.dir_watch import DirectoryWatcher, NameChange
from mig.homefs.coherence.entry_credit import EntryCredit
from mig.homefs.coherence.expiry import Expiry
from mig.homefs.coherence.file_readahead import FileReadaheadLayer
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.coherence.growth import Growth
from mig.homefs.coherence.host_cache import HostCacheLayer, Policy
from mig.homefs.coherence.invalidate import Invalidator
from mig.homefs.coherence.mappings import Ask, Listener, SharedMappings
from mig.homefs.coherence.negative_entries import NegativeLeases
from mig.homefs.coherence.own_writes import OwnWriteLayer
from mig.homefs.coherence.prefetch import PrefetchLayer
from mig.homefs.coherence.renames import RenamedDirectories
from mig.homefs.coherence.reopens import ReopenLayer
from mig.homefs.coherence.truncation import TruncationLayer
from mig.homefs.coherence.unhashed_dirs import UnhashedDirLayer
from mig.homefs.coherence.write_behind import WriteBehindLayer
from mig.homefs.coherence.writeback_errors import WritebackErrors
from mig.homefs.copy_range import CopyLayer
from mig.homefs.guest import Guest, Key
from mig.homefs.handles import HandleTable
from mig.homefs.inode_numbers import NumberOwners
from mig.homefs.locks import restored_mappings
from mig.homefs.locks.handover import GuestLocks
from mig.homefs.locks.killed_cell import AskDying, is_dying
from mig.homefs.locks.table import LockTable
from mig.homefs.node import CacheTimeouts, Node
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Operations
from mig.homefs.request import Request
from mig.homefs.special import broken_links
from mig.homefs.special.appends import AppendLayer
from mig.homefs.special.databases import Origins
from mig.homefs.special.file_offsets import Descriptions, SharedPositions
from mig.homefs.special.home_only import HomeOnlyLayer
from mig.homefs.special.kept_writers import KeptWriters
from mig.homefs.special.mount_flags import MountFlagLayer
from mig.homefs.special.mount_points import MountPointLayer
from mig.homefs.special.name_caches import NameCacheLayer
from mig.homefs.special.o_path import OPathLayer
from mig.homefs.special.open_names import OpenNameLayer
from mig.homefs.special.pid_files import PidFileLayer
from mig.homefs.special.proc_links import ProcLinkLayer
from mig.homefs.special.service_sockets import Offer, ServiceFiles, SocketProxies
from mig.homefs.special.synthetic import SyntheticFiles
from mig.homefs.special.watches import WatchLayer
from mig.homefs.undo.writer.log import UndoLog
from mig.homefs.undo.writer.requests import UndoLayer
from mig.kernel import inotify

log = logging.getLogger(__name__)

_RELEASED_S = 1.0
"""Seconds for which a host may take to close the files of a guest that has exited."""


class Layer(Protocol):
    """A wrapper around some handlers of a mount's dispatch table."""

    def wrap(self, table: Table) -> Table: ...


class SharedState(Protocol):
    """The part of :class:`mig.homefs.server.HomeServer` that all mounts of a guest share."""

    root_fd: int
    max_open: int
    is_partial: bool
    guest: Guest
    validity: CacheTimeouts
    host_cache: Policy
    synthetic: SyntheticFiles
    sharing: SharingTracker
    changes: DirectoryWatcher
    unwritten: WritebackErrors
    guest_locks: GuestLocks
    descriptions: Descriptions
    kept_writers: KeptWriters
    services: ServiceFiles
    own_pipes: set[Key]
    database_origins: Origins
    number_owners: NumberOwners
    listener: Listener
    undo_log: UndoLog
    access_log: AccessLog
    ask: Ask
    ask_caller: AskCaller
    ask_dying: AskDying
    offer: Offer

    def is_cached(self, key: Key) -> bool: ...
    def invalidate(self, key: Key, then: Callable[[], None]) -> None: ...
    def extra_layer(self, mount: Mount) -> Layer | None: ...


class Mount:
    """The server's state for one FUSE mount on one host: nodes, handles, locks and connections."""

    def __init__(self, name: str, server: SharedState) -> None:
        self.name = name
        self.handles = HandleTable()
        growth = Growth(self.handles, server.sharing, self.send_invalidations)
        warn = partial(server.listener.warn, unreliable=False)
        self.nodes = NodeTable(
            server.root_fd, server.synthetic, server.validity, server.max_open, server.sharing.cache_mode, server.changes, growth,
            server.number_owners, self.send_invalidations, NegativeLeases(lambda until: self.renames.add(until=until)), warn,
        )  # fmt: skip
        self.fenced = False
        """Whether the mount is fenced: no further request of its host is executed."""
        self.sockets: list[socket.socket] = []
        self.invalidator = Invalidator(self.nodes.stale_for)
        self.renames = RenamedDirectories(server.ask_caller, partial(self.in_order, locked=False), self.invalidator, warn)
        self._changes, self._sharing, self._is_inherited = server.changes, server.sharing, False
        self._begin(server)

    def _begin(self, server: SharedState) -> None:
        """Create the state that belongs to one guest, and the dispatch table."""
        dying = partial(is_dying, server.ask_dying, lambda: server.undo_log.on and not self.locks.closed, server.guest_locks.unconfirmed)
        warn = partial(server.listener.warn, unreliable=False)
        on_close = partial(restored_mappings.check, self.handles, self.nodes, server.ask_caller, warn)
        self.locks: LockTable = LockTable(self.name, self.nodes, self.handles, server.guest_locks, dying, on_close)
        self._policy, self._has_locked = server.host_cache, False
        self.mapped = SharedMappings(server.sharing.who_shares, server.ask, server.unwritten)
        is_connecting = partial(server.ask_caller, CONNECTS)
        self.proxies = SocketProxies(server.services, server.offer, is_connecting, warn, is_replica=server.is_partial)
        self.operations = Operations(
            self.nodes, self.handles, self.locks, self.mapped, server.synthetic, server.sharing, server.invalidate, server.is_cached,
            self.in_order, self.proxies, server.database_origins, warn, server.ask_caller, server.kept_writers.on_close,
        )  # fmt: skip
        self.expiry = Expiry(self.name, self.operations, self.invalidator)
        self.undo_layer = UndoLayer(self.operations, server.undo_log, server.sharing.exclusive_generation)
        self._access_layer, self._access_log = AccessLogLayer(self.nodes, server.access_log), server.access_log
        self._positions = SharedPositions(self.operations, server.descriptions.by_index, server.ask_caller)
        self._copies = CopyLayer(self.operations, self._positions.is_bound)
        self._borders = MountPointLayer(self.operations, server.ask_caller, is_guest := lambda uid: uid != 0 or server.guest.privileged)
        self._mount_flags = MountFlagLayer(self.operations, server.synthetic, server.ask_caller, is_guest)
        self._home_only = HomeOnlyLayer(self.operations, server.ask_caller, server.listener.own_pipe)
        self._o_path = OPathLayer(self.operations, server.validity, server.ask_caller, partial(self.restart_lookup, locked=False))
        self._truncation = TruncationLayer(self.operations, server.ask_caller)
        self._open_names = OpenNameLayer(self.operations, server.ask_caller, self.in_order, self.restart_lookup, self._mount_flags)
        self._appends, self._pid_files = AppendLayer(self.operations, server.ask_caller), PidFileLayer(self.operations, server.ask_caller)
        self._proc_links = ProcLinkLayer(self.operations, server.ask_caller)
        self._fresh_paths = fresh_paths.FreshPathLayer(self.operations, server.ask_caller, self._are_invalidated, self.restart_lookup)
        self._unhashed = UnhashedDirLayer(self.nodes, self.renames, self.in_order)
        self._watches = WatchLayer(self.nodes, self.handles)
        if self._is_inherited:
            self._host_cache.rebind(self.operations)
        else:
            self._host_cache: HostCacheLayer = HostCacheLayer(
                self.operations, server.host_cache, server.changes, server.sharing, server.invalidate, self.send_invalidations,
                lambda: bool(server.undo_log.retained.names), self._lags, lambda: self._home_only.poll_directories(),
            )  # fmt: skip
        self._write_behind = WriteBehindLayer(
            self.operations, server.sharing, partial(self._may_delegate, server), self._positions.is_bound
        )  # fmt: skip
        self._own_writes = OwnWriteLayer(self.nodes, server.sharing)
        self._reopens = ReopenLayer(self.operations, server.sharing, server.changes, lambda: not server.host_cache.is_logged)
        self._prefetch = PrefetchLayer(self.operations, self._host_cache, partial(self._may_prefetch, server))
        self._readahead = FileReadaheadLayer(
            self.operations, server.sharing, server.changes, self.send_invalidations,
            lambda: self._host_cache.opens_ahead and self._may_prefetch(server), lambda: not (self._lags() or self.renames.are_pending),
        )  # fmt: skip
        self._listener, self._ask_caller = server.listener, server.ask_caller
        self.nodes.own_pipes = server.own_pipes
        self._parts = server.extra_layer(self)
        self.switch(notes=server.undo_log.on)

    def park(self) -> bool:
        """Release everything of a guest that has exited, and refuse all requests until :meth:`unpark`.  The host keeps its page cache.

        Returns False if the mount cannot serve another guest; it must be closed then.
        """
        deadline = time.monotonic() + _RELEASED_S
        while self.handles.files or self.handles.directories:  # the host sends RELEASE in the background
            if time.monotonic() > deadline or not self.sockets:
                return False
            time.sleep(0.002)
        if self.fenced or not self.operations.expires_only or len(self.nodes.by_id) > parking.MAX_NODES or self._proc_links.is_any_cached:
            return False
        if self.nodes.collision is not None:  # a revival could confuse those files, and the next guest needs its own warning
            return False
        self._prefetch.stop()
        self.operations.table = dict.fromkeys(self.operations.table, _refuse)
        self.operations.keeper_answers = False
        with contextlib.suppress(BlockingIOError):  # the files that were removed so far do not linger
            os.eventfd_read(self._changes.uninstalled)
        if not self.park_nodes(but=self.nodes.lingering()):
            return False
        self._end()
        return True

    def park_nodes(self, but: Collection[int] = ()) -> bool:
        """Revoke what the host has cached of all nodes ``but`` these, and park them.  Returns False if the host does not confirm."""
        self._changes.catch_up()
        stale = self.nodes.stale_entries()
        messages = self._host_cache.all_stale(but) + [invalidate.stale_name(*name) for s in stale for name in s.names]
        self.invalidator.notify(messages, in_order=False)
        if not self.expiry.expire(but=but):
            return False
        self.nodes.forget_stale(stale)
        self.nodes.park(but)
        self._changes.files.close_probes({node.key for number in but if (node := self.nodes.by_id.get(number)) is not None})
        return True

    def unpark(self, server: SharedState) -> None:
        """Serve the next guest."""
        self._is_inherited, self.nodes.entry_credit = True, EntryCredit()
        maps_direct = self.operations.maps_direct
        self._begin(server)
        self.operations.expires_only, self.operations.maps_direct = True, maps_direct

    @property
    def is_abandoned(self) -> bool:
        """Whether the mount is a previous guest's, and its keeper has not taken the present one."""
        return self._is_inherited and not self.operations.keeper_answers

    def switch(self, *, notes: bool) -> None:
        """Rebuild the dispatch table from its layers.  ``notes`` enables the undo log's layer."""
        self.undo_layer.switch(on=notes)
        innermost_first: list[Layer | None] = [
            self._copies, self._positions, self._borders, self._home_only, self._proc_links, self._pid_files,
            self._appends, self._truncation, self._o_path, self._watches, self._host_cache, self._open_names, self._mount_flags,
            self._write_behind, self._parts, self._access_layer if self._access_log.on else None, self._own_writes, self._reopens,
            NameCacheLayer(self.operations), self._prefetch, self._readahead, self._fresh_paths, self._unhashed,
        ]  # fmt: skip
        for layer in innermost_first:
            if layer is not None:
                self.operations.table = layer.wrap(self.operations.table)
        self.operations.table = birth_times.wrap(self.nodes, broken_links.wrap(self.nodes, self._listener.warn, self.operations.table))

    def _may_prefetch(self, server: SharedState) -> bool:
        """Return whether requests may come ahead of the guest."""
        return server.host_cache.writes and not server.host_cache.sees_misses and not server.unwritten.why

    def _may_delegate(self, server: SharedState) -> bool:
        """Return whether requests may follow behind.

        With checkpoints, a close that frees a lock waits for the keeper, whose answer would wait for that close.  With a replica of the
        undo log, a write fails when its lease has ended.
        """
        if (server.host_cache.is_logged and self._has_locked) or server.undo_log.replica is not None:
            return False
        return server.host_cache.writes and not server.unwritten.why

    def note_lock_request(self) -> bool:
        """Record that the guest uses locks, and return whether the host's delegations must be revoked for that."""
        is_first, self._has_locked = not self._has_locked, True
        if is_first:
            self._ask_caller(USES_LOCKS, 0, 0, lambda _: None, "")
        return is_first and self._policy.is_logged and self._write_behind.is_wanted

    def delegate_locks(self, node: int, body: bytes, unique: int) -> bool:
        """Try to delegate a file's record locks to the owner whose request has just succeeded (:meth:`LockTable.delegate`)."""
        return self.locks.delegate(node, body, unique, self._write_behind.may_delegate_locks)

    def locked(self, node: int) -> None:
        """Invalidate a file that the guest has just locked, if another machine may have changed it.  NFS does that with its own cache."""
        if (file := self.nodes.by_id.get(node)) is not None and self._sharing.cache_mode(file.key) is CacheMode.UNKNOWN:
            self.invalidator.notify([invalidate.stale_file(node)])

    def abort(self, node: int, error: Exception) -> None:
        """Fence the mount and tell the user, because a request for ``node`` has failed after the host had acknowledged it."""
        self.fenced = True
        log.error("an acknowledged request has failed", exc_info=error)
        path = "a file"
        with contextlib.suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{self.nodes.get(node).fd}")
        why = error.strerror if isinstance(error, OSError) else repr(error)
        text = f"it was killed because a change to {path}, which it had seen succeed, failed at home: {why}"
        self._listener.warn(f"{text}; nothing that it did afterwards has taken effect", unreliable=True)

    def uses(self, node: int) -> None:
        """Add to the access log a node that was opened outside the dispatch table."""
        if self._access_log.on:
            self._access_layer.note(node)

    def note_use(self) -> None:
        """Start recording this mount's accesses in the access log (:class:`mig.homefs.access_log.AccessLog`)."""
        self.switch(notes=self.undo_layer.on)
        self._access_layer.note_existing()

    def is_coherent(self) -> bool:
        """Return whether the host has processed the invalidations for all changes at home so far; a fast path for :meth:`in_order`."""
        return self._changes.catch_up() and not self.invalidator.waiting and not self.renames.are_pending

    def postpone_changes(self, own: Collection[NameChange] = ()) -> bool:
        """Return whether no name has changed but ``own``, and the host has applied all invalidations.  :meth:`process_changes` must
        follow soon (:meth:`DirectoryWatcher.postpone`).
        """
        if not self._changes.postpone(own) or self.invalidator.waiting or self.renames.are_pending:
            return False
        for directory, mask, name in own:
            if self.nodes.has_aliases(directory):
                return False
            if mask == inotify.IN_DELETE and self.nodes.other_spellings(self.nodes.number(directory) or 0, name):
                return False
        return self.nodes.negatives.stale_until < time.monotonic()

    def has_pending_entries(self) -> bool:
        """Return whether the host has yet to invalidate or move an entry that home has changed."""
        self.process_changes()
        return self.invalidator.waiting_for_entries or self.renames.are_pending

    def _are_invalidated(self) -> bool:
        self.process_changes()
        return self.operations.expires_only and not self.invalidator.waiting_for_entries

    def after_aliases(self, directories: Collection[int], answer: Callable[[], None]) -> None:
        """See :func:`fresh_paths.after_aliases`."""
        fresh_paths.after_aliases(self.nodes, self.invalidator, directories, answer, self.operations.warn)

    def may_tell_of_rename(self, node: int) -> bool:
        """Return whether the data that was just read may be newer than a rename which the host has yet to follow."""
        if (file := self.nodes.by_id.get(node)) is None or self._sharing.untouched(file.key):
            return False
        self.process_changes()
        return self.renames.are_pending

    def _lags(self) -> bool:
        self.process_changes()
        return self.invalidator.waiting

    def process_changes(self) -> None:
        """Process pending change events, so that the next request takes them into account."""
        self._changes.catch_up()

    def in_order(self, answer: Callable[[], None], *, locked: bool = True) -> None:
        """Call ``answer`` once the host has processed the invalidations for all changes at home so far.  ``locked``: see
        :meth:`Invalidator.after`.
        """
        self._changes.catch_up()
        if (left := self.nodes.negatives.stale_until - time.monotonic()) > 0:
            threads.start("negatives", partial(self.invalidator.after, answer, locked=locked), after_s=left)
        else:
            self.invalidator.after(answer, locked=locked)

    def restart_lookup(self, answer: Callable[[], None], *, locked: bool, node: int = 0) -> None:
        """Call ``answer``, which sends ESTALE to restart the host's path walk, once the host has dropped its stale entries.

        ``locked``: the request holds the lock of ``node``.  It does not wait if an entry in that is stale, and else only briefly, because
        the holder of a directory's lock may be waiting for it.
        """
        gone = self.nodes.stale_entries()

        def forgotten() -> None:
            self.nodes.forget_stale(gone)
            answer()

        if not self.operations.expires_only:
            threads.start("restart", forgotten, after_s=max([0.0, *(g.until - time.monotonic() for g in gone)]))
            return
        if locked and self.invalidator.waiting_for_entries and all(parent != node for g in gone for parent, _ in g.names):
            return self.invalidator.after_entries(forgotten, ARRIVED_S, partial(self.invalidator.after, forgotten))
        self.invalidator.after(forgotten, locked=locked)

    def is_own_write(self, key: Key, name: bytes) -> bool:
        """Return whether the event of a write to the file ``key``, or to ``name`` in this directory, needs no invalidation."""
        return (node := self.nodes.just_written(key, name)) is not None and (bool(name) or not self._host_cache.tracks(node.id))

    def stale(self, directory: Key, name: bytes, *, renamed: bool, added: bool) -> list[bytes]:
        """Return the invalidations for one change at home (:meth:`NodeTable.stale`)."""
        return [message for node in self.nodes.aliases(directory) for message in self._stale(node, name, renamed=renamed, added=added)]

    def _stale(self, node: Node, name: bytes, *, renamed: bool, added: bool) -> list[bytes]:
        missing = self._host_cache.stale_directory(node.id) if renamed or not name else []
        if added or not name:
            missing += self._host_cache.stale_names(node.id, name)
        if (added or not name) and node.negative_until:
            self.nodes.negatives.break_leases([node])
            if name and self.operations.expires_only:
                self.nodes.negatives.note_added(node, name)
                missing.append(invalidate.stale_file(node.id, attributes_only=True))  # without any message, nothing would be sent
        stale = self.nodes.stale(node.id, name, renamed=renamed)
        if renamed and self.nodes.uninstall(node.id, name):
            os.eventfd_write(self._changes.uninstalled, 1)
        if added and not self.operations.expires_only and (until := self.nodes.wrong_type_until(node.id, name)):
            self.renames.add(until=until)
        return missing + stale

    def used(self, file: Key, *, is_watched: bool) -> list[bytes]:
        """Return the invalidations for an event of a file's own watch, or for the end of that."""
        return self._host_cache.stale_open(file) + self.nodes.stale_file(file, is_watched=is_watched)

    def moved(self, directory: Key) -> None:
        """Have the host look up a directory that was renamed, which moves its dentry."""
        for node in self.nodes.aliases(directory):
            if self.operations.keeper_answers and (path := self.nodes.new_path(node)):
                self._unhashed.add(node)
                self.renames.add(path, self.nodes.known_path(node.id))

    def drop_host_cache(self) -> bool:
        """Revoke all replies that the host's relay has cached, and return whether it confirmed in time."""
        return not (messages := self._host_cache.all_stale()) or self.expiry.invalidate(messages, in_order=True)

    def all_stale(self) -> list[bytes]:
        """Return invalidations for everything that may be stale."""
        return self._host_cache.all_stale() + self.nodes.all_stale() + self.nodes.covered(self._changes.mount_point_names)

    def lost_events(self) -> list[bytes]:
        """Like :meth:`all_stale`, after inotify's queue has overflowed.  Any directory may have got another name or other permissions."""
        stale = self.all_stale()
        for directory in self.nodes.directories():
            stale += self.nodes.stale(directory.id, b"", renamed=False)
            self.moved(directory.key)
        return stale

    def send_invalidations(self, messages: Iterable[bytes]) -> None:
        """Send the invalidations ``messages`` to the host, followed by those for newly stale entries."""
        self.invalidator.notify(messages)
        if added := self.nodes.negatives.take_added():
            self.invalidator.notify([invalidate.stale_name(*name) for name in added], in_order=False)
        gone = self.nodes.stale_entries(new=True)
        if gone and self.operations.expires_only:
            names = [invalidate.stale_name(parent, name) for g in gone for parent, name in g.names]
            # they stay recorded until a path walk that was already under way has ended: begin_anew()
            self.invalidator.notify(names, in_order=False)
            self.renames.unlock({parent for g in gone for parent, _ in g.names})

    def shut_down(self) -> None:
        """Shut down all connections, which makes their threads exit."""
        self._copies.stop()
        for s in list(self.sockets):
            try:
                s.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # already disconnected

    def close(self) -> None:
        """Release locks, open files and nodes."""
        self._end()
        self.handles.close()
        self.nodes.close()
        self._changes.files.close_probes()

    def _end(self) -> None:
        self._copies.close()
        self._open_names.close()
        self._positions.close()
        self.locks.close()
        self.proxies.close()
        self._watches.close()
        self._write_behind.close()
        self._own_writes.close()


def _refuse(r: Request) -> bytes:
    raise OSError(errno.ESTALE, "the guest has exited")
