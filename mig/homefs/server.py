"""The file server: it executes the FUSE requests of a guest's host on a directory tree at home, with the guest's credentials.

Connections whose greetings have the same id (:mod:`mig.homefs.acceptor`) form one mount: several for requests, each served by a thread,
and one for notifications.  When any of them ends, the whole mount is torn down, because a host cannot continue with lost
replies.  Two mounts coexist during a move between hosts.
"""

from __future__ import annotations

import errno
import logging
import os
import resource
import socket
import threading
from collections.abc import Callable
from functools import partial

from mig import timeouts
from mig.errors import MigError
from mig.homefs import protocol as p
from mig.homefs.acceptor import Acceptor
from mig.homefs.access_log import AccessLog
from mig.homefs.callers import EXECUTES, AskCaller, check_stale_mapping, default_answer
from mig.homefs.channel import Channel
from mig.homefs.coherence import barrier, invalidate
from mig.homefs.coherence.blocked_opens import BlockedOpens
from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.host_cache import Policy
from mig.homefs.coherence.mappings import Ask, Listener, NullListener, never_mapped
from mig.homefs.coherence.writeback_errors import WritebackErrors
from mig.homefs.credentials import Groups
from mig.homefs.guest import Guest, Key, OriginalFiles
from mig.homefs.handles import OpenFile
from mig.homefs.inode_numbers import NumberOwners
from mig.homefs.locks.handover import GuestLocks
from mig.homefs.locks.killed_cell import AskDying, never_dying
from mig.homefs.mount import Layer, Mount
from mig.homefs.mount_rights import MountRights
from mig.homefs.node import CacheTimeouts
from mig.homefs.special import databases, unlinked
from mig.homefs.special.file_offsets import Descriptions
from mig.homefs.special.kept_writers import KeptWriters
from mig.homefs.special.programs import RunningPrograms
from mig.homefs.special.service_sockets import Offer, ServiceFiles, no_proxies
from mig.homefs.special.socket_names import SavedSockets
from mig.homefs.special.synthetic import SyntheticFiles
from mig.homefs.undo.rollback import rights
from mig.homefs.undo.rollback.restore import Result
from mig.homefs.undo.writer.log import UndoLog
from mig.homefs.undo.writer.replica import Replica
from mig.messages.file_server import Original
from mig.model import HeldLock
from mig.os_errors import failure
from mig.sandbox import mount_table
from mig.trust import relay_control

log = logging.getLogger(__name__)


class HomeServer:
    """The server of the tree below ``root``, for clients that know ``token`` (32 bytes).

    ``groups`` (uid -> gids) may be changed at any time, ``guest`` (by default the user nobody) before the first mount.  Needs root, and
    raises the process's soft RLIMIT_NOFILE to the hard one.  ``locks.wait.allow_interrupts`` and ``openers.block_signals`` must have
    been called in the main thread.
    """

    def __init__(
        self,
        token: bytes,
        root: str = "/",
        *,
        groups: Groups | None = None,
        validity: CacheTimeouts | None = None,
        secure: Callable[[socket.socket], socket.socket] | None = None,
        ask: Ask = never_mapped,
        offer: Offer = no_proxies,
        ask_dying: AskDying = never_dying,
        ask_caller: AskCaller = default_answer,
        listener: Listener | None = None,
        deputy_pid: int = 0,
        parts: Callable[[HomeServer, Mount], Layer] | None = None,
        is_view: bool = False,
    ) -> None:
        """``deputy_pid`` is the PID of the guest's deputy, or 0.  ``parts`` adds the layer for an incomplete replica
        (:mod:`mig.guard.files.partial`).  ``is_view``: the tree is a sandbox's, whose guest may also hold files outside of it.
        """
        if len(token) != p.TOKEN_SIZE:
            raise ValueError(f"the token must have {p.TOKEN_SIZE} bytes")
        self._acceptor = Acceptor(token, secure, self._serve)
        self.ask, self.offer, self.ask_dying = ask, offer, ask_dying
        self.services, self.parts, self.access_log = ServiceFiles(), parts, AccessLog()
        self.groups: Groups = {} if groups is None else groups
        self.guest, self.is_view = Guest(), is_view
        self.held = OriginalFiles()
        self.own_pipes: set[Key] = set()
        self.ask_caller, self.descriptions = ask_caller, Descriptions()
        self.listener = listener = listener or NullListener()
        self.names, self.kept_writers = SavedSockets(), KeptWriters(partial(listener.warn, unreliable=False))
        self.guest_locks = GuestLocks(listener.warn)
        self.database_origins: databases.Origins = {}
        self.number_owners = NumberOwners()
        self.validity = validity or CacheTimeouts()
        self.host_cache, self.is_partial = Policy(), parts is not None
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        # nodes of two mounts, and as many again for open files, sockets and duplicates
        self.max_open = (hard if hard != resource.RLIM_INFINITY else 1 << 20) // 3
        self.root_fd = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        self.synthetic = SyntheticFiles(self.root_fd)
        self._lock = threading.Lock()
        self.undo_log = UndoLog(self.validity.hidden, "/" if is_view else os.path.realpath(root))
        self._mounts: dict[str, Mount] = {}
        self._served: set[Mount] = set()
        """Mounts that still have a connection thread."""
        self._ended = threading.Condition(self._lock)
        self._known: set[str] = set()
        self._fenced: set[str] = set()
        """Names of fenced mounts, which may not reconnect."""
        self.changes = DirectoryWatcher(self.mounts)
        self.unwritten = WritebackErrors(listener.unwritten)
        known_as, warn = self.number_owners.known_as, partial(listener.warn, unreliable=False)
        programs = RunningPrograms(lambda key, then: ask_caller(EXECUTES, 0, known_as(key)[1], then), listener.warn)
        blocked = BlockedOpens(listener, lambda key, path: check_stale_mapping(ask_caller, warn, known_as(key)[1], path))
        copies = self.access_log.is_copied_by
        self.sharing = SharingTracker(self._recall, self.changes, deputy_pid, copies, listener.opened, programs, blocked, warn)

    def extra_layer(self, mount: Mount) -> Layer | None:
        """Return the layer that ``parts`` adds to a new mount's dispatch table, if any."""
        return self.parts(self, mount) if self.parts else None

    def start_barrier(self, relay: socket.socket) -> None:
        """Serve the input barrier (:mod:`mig.homefs.coherence.barrier`) on ``relay`` in a thread, which takes ownership of it."""
        relay.set_inheritable(False)
        self.host_cache.names = True
        self.host_cache.opens = self.host_cache.writes = not self.is_partial
        args = relay, self.changes, self._wait_for_hosts, lambda: [m.renames for m in self.mounts()]
        threading.Thread(target=barrier.serve, args=args, name="barrier", daemon=True).start()

    def _wait_for_hosts(self) -> None:
        for m in self.mounts():
            m.invalidator.wait(self.validity.usual_s + ARRIVED_S, m.nodes.installed_until)

    def begin_logging(self) -> None:
        """Revoke the replies that hosts have cached before the guest's accesses were logged.  Raises :class:`MigError`."""
        if not self.host_cache.is_logged:
            self.host_cache.is_logged = True
            if not all([m.drop_host_cache() for m in self.mounts()]):
                raise MigError("the guest's host does not confirm that it has dropped its cache of open files")

    # -- connections -----------------------------------------------------------------------------------------------------------------

    def serve_forever(self, listener: socket.socket) -> None:
        """Accept connections, a thread each, until ``listener`` is shut down."""
        self._acceptor.run(listener)

    def _serve(self, s: socket.socket, source: str, kind: bytes, name: str) -> None:
        try:
            mount = self._join(name, s, kind)
        except ConnectionRefusedError as e:
            self.note(source, f"a mount is rejected: {e.strerror}")
            return
        try:
            s.sendall(p.ACCEPTED)
            if kind == p.REQUESTS:
                relay_control.mark_replies(s)
                Channel(s, self.groups, MountRights(self, mount, source), mount).run(self.sharing.blocked.receives)
            else:
                mount.invalidator.run(s)
        except (OSError, EOFError) as e:
            log.info("a connection of mount %s ended: %s", name, e)
        finally:
            self._leave(mount, s, kind)

    def _join(self, name: str, s: socket.socket, kind: bytes) -> Mount:
        with self._lock:
            if name in self._fenced:
                raise ConnectionRefusedError(errno.ECONNREFUSED, "the guest runs elsewhere now")
            mount = self._mounts.get(name)
            if mount is None:
                for abandoned in [m for m in self._mounts.values() if m.is_abandoned]:
                    abandoned.shut_down()
                mount = self._mounts[name] = Mount(name, self)
            self._known.add(name)
            self._served.add(mount)
            mount.sockets.append(s)
            if kind == p.NOTIFICATIONS:
                mount.invalidator.connected(s)
            return mount

    def _leave(self, mount: Mount, s: socket.socket, kind: bytes) -> None:
        with self._lock:
            mount.sockets.remove(s)
            # a new connection of the same name must not join what is ending
            if self._mounts.get(mount.name) is mount:
                del self._mounts[mount.name]
            last = not mount.sockets
        if self.undo_log.on:
            self.guest_locks.keep_for_restart(mount.locks)
        mount.locks.close()  # a thread of ours that waits for a lock must not get it now
        mount.shut_down()
        if last:
            mount.close()
            log.info("mount %s is gone", mount.name)
            with self._ended:
                self._served.discard(mount)
                self._ended.notify_all()

    # -- questions of the home agent ---------------------------------------------------------------------------------------------------

    def mounts(self) -> list[Mount]:
        """Return the mounts that have a live connection."""
        with self._lock:
            return list(self._mounts.values())

    def open_files(self) -> list[OpenFile]:
        """Return the open files of all those mounts."""
        return [file for mount in self.mounts() for file in list(mount.handles.files.values())]

    def expire(self, *, heard: bool = True) -> bool:
        """Expire the cached entries and attributes of all mounts (:meth:`Expiry.expire`), and return whether nothing stale is left."""
        self.changes.catch_up()
        return all([m.expiry.expire(heard=heard, but=m.nodes.installed_nodes(), may_time_out=True) for m in self.mounts()])

    def misnamed(self, *, tell: bool = False) -> list[str]:
        """Return the paths of open files that were renamed or removed at home.  With ``tell``, also expire those entries on the hosts."""
        return [path for m in self.mounts() for path in m.expiry.misnamed(self.validity.entry_s, tell=tell)]

    def replaced(self) -> list[str]:
        """Return the paths under which hosts may know open files, but which now lead to other files."""
        return [path for m in self.mounts() for path in m.nodes.misnamed(ever=True, lost=False).values()]

    def guests_path(self, path: str) -> str:
        """Return the path by which the guest knows the file that /proc shows us as ``path``."""
        root = os.readlink(f"/proc/self/fd/{self.root_fd}")
        return mount_table.relative(path, root) if self.is_view and mount_table.is_below(path, root) else path

    def originals(self) -> list[Original]:
        """Return the guest's unlinked files that a process at home holds too (:mod:`mig.homefs.special.unlinked`)."""
        self._drop_dumped()
        return [o for m in self.mounts() for o in unlinked.shared(m.handles, m.nodes, self.sharing, self.validity.hidden)]

    def note_databases(self) -> list[str]:
        """Record under which device number the frozen guest has opened its SQLite databases, and return those opened on a host."""
        for m in self.mounts():
            m.operations.databases.record(m.handles)
        return databases.opened_on_a_host(self.database_origins)

    def split_databases(self) -> list[str]:
        """Return the SQLite databases that the guest has open under two lock owners (:mod:`mig.homefs.special.databases`)."""
        return [path for m in self.mounts() for path in databases.split_owners(m.handles)]

    def _drop_dumped(self) -> None:
        """Invalidate the pages of shared unlinked files, which CRIU's dump has read into the host's cache, where a mapping could find
        them.
        """
        for key in {key for m in self.mounts() for key in unlinked.files(m.handles, self.validity.hidden) if self.sharing.shared(key)}:
            self.invalidate_mapped(key)

    def is_cached(self, key: Key) -> bool:
        """Return whether any host may have pages or attributes of this file cached."""
        return any(m.nodes.cached_ids(key) for m in self.mounts())

    def invalidate(self, key: Key, then: Callable[[], None]) -> None:
        """Invalidate a file's cache on every host, and call ``then`` when all have acknowledged."""
        told = [(m, node) for m in self.mounts() for node in m.nodes.cached_ids(key)]
        if not told:
            return then()
        left = iter(range(len(told) - 1, -1, -1))  # next() is atomic: hosts answer in threads of their own

        def dropped(_: bool) -> None:
            if next(left) == 0:
                then()

        for mount, node in told:
            mount.invalidator.notify([invalidate.stale_file(node)], dropped)

    def _recall(self, key: Key, then: Callable[[], None]) -> None:
        """Invalidate a file like :meth:`invalidate`, and also wait until the host has returned a delegation of its locks."""

        def invalidated() -> None:
            if not any(m.locks.on_return(key, then) for m in self.mounts()):
                then()

        self.invalidate(key, invalidated)

    def invalidate_mapped(self, key: Key) -> bool:
        """Invalidate a shared mapped file on every host while the guest is frozen, and return whether all acknowledged in time."""
        done = threading.Event()
        self.invalidate(key, done.set)
        if not done.wait(timeouts.BARRIER()):
            return False
        for m in self.mounts():
            m.mapped.dropped(key)
        return True

    def locks(self) -> list[HeldLock]:
        """Return the guest's file locks on all mounts."""
        return [lock for m in self.mounts() for lock in m.locks.held()]

    def access(self, key: Key, but: Mount | None = None) -> int | None:
        """Return the access bits with which the guest holds a file in its frozen original or on a mount other than ``but``.

        0 means a working directory or a file that was only looked up; None means that it is not held.
        """
        found = self.held.holdings().open.get(key)
        for m in self.mounts():
            if m is not but:
                known = 0 if m.nodes.knows(key) else None
                for modes in m.handles.modes(key):
                    known = (known or 0) | modes
                if known is not None:
                    found = (found or 0) | known
        return found

    # -- standby ------------------------------------------------------------------------------------------------------------------------

    def park(self) -> bool:
        """Release everything of a guest that has exited, except its one mount (:meth:`Mount.park`).  Returns whether that succeeded."""
        self.kept_writers.release_all()
        mounts = self.mounts()
        if len(mounts) != 1 or not self.host_cache.opens or self.host_cache.is_logged or self.unwritten.why or not mounts[0].park():
            return False
        self._acceptor.token = os.urandom(p.TOKEN_SIZE)
        self.descriptions.take(0, {})
        self.own_pipes.clear()
        self.number_owners.clear()
        mounts[0].nodes.claim_numbers()
        self.database_origins.clear()
        self.held.close()
        self.held, self.guest_locks = OriginalFiles(), GuestLocks(self.listener.warn)
        return True

    def park_rest(self, *, keep_installed: bool = False) -> bool:
        """Park the nodes that have lingered since :meth:`park`, and stop watching them.  Returns whether that succeeded."""
        watched: set[Key] = set()
        self.number_owners.clear()
        for mount in self.mounts():
            kept = mount.nodes.lingering(only_installed=True) if keep_installed else set()
            if not mount.park_nodes(but=kept):
                return False
            if kept:
                mount.nodes.claim_numbers()
            watched |= {node.key for node in map(mount.nodes.by_id.get, kept) if node is not None}
        self.changes.remove_all(but=watched)
        return True

    def unpark(self, token: bytes, deputy_pid: int) -> str:
        """Serve the next guest.  Returns the ID of the parked mount, or "" if that has ended.  Raises :class:`MigError`."""
        self.changes.catch_up()
        if any(mount.nodes.stale_entries() for mount in self.mounts()) and not self.park_rest():
            raise MigError("the host does not confirm that it has dropped the names that have changed")
        self._acceptor.token = token
        self.sharing.set_guest(deputy_pid)
        self.changes.files.renew_probes()
        with self._lock:
            for mount in self._mounts.values():
                mount.unpark(self)
            return next(iter(self._mounts), "")

    # -- the undo log ------------------------------------------------------------------------------------------------------------------

    def mark(self, number: int, directory: str) -> None:
        """Set the checkpoint mark ``number`` in the undo log (:class:`mig.messages.file_server.Mark`).  Raises :class:`MigError`."""
        if self.unwritten.why:
            raise MigError(self.unwritten.why)
        self._drop_dumped()
        try:
            self.undo_log.mark(number, directory, rights.of_guest(self.guest, self.groups))
        except OSError as e:
            raise MigError(f"the guest's changes to home's files cannot be logged in {directory}: {e.strerror}") from e
        self.descriptions.mark(number)
        self._note_changes(on=True)

    def replicate(self, directory: str, uid: int) -> None:
        """Replicate the undo log from the next mark on (:class:`mig.messages.file_server.Replicate`).  Raises :class:`MigError`."""
        if (user := rights.of_guest(self.guest, self.groups)).uid != uid:
            raise MigError(f"the guest's undo log cannot be replicated to {directory}: it has other rights than user {uid}")
        try:
            self.undo_log.replica = Replica(directory, user)
        except FileNotFoundError:
            log.warning("the undo log is not replicated: %s was removed", directory)
        except OSError as e:
            raise MigError(f"the guest's undo log cannot be replicated to {directory}: {e.strerror}") from e

    def forget_marks(self, before: int) -> None:
        """Discard the undo log older than the mark ``before``; a negative value turns logging off."""
        self.descriptions.forget(before)
        if before >= 0:
            return self.undo_log.forget(before)
        self._note_changes(on=False)
        self.undo_log.off()
        self.guest_locks.free()

    def _note_changes(self, *, on: bool) -> None:
        with self._lock:
            for m in self._served:
                m.switch(notes=on)

    def note_use(self, file: str) -> None:
        """Start the access log in ``file`` (:class:`mig.messages.file_server.NoteUse`).  Raises :class:`MigError`."""
        try:
            self.access_log.begin(file)
        except OSError as e:
            raise MigError(f"the guest's accesses to home's files cannot be logged in {file}: {e.strerror}") from e
        with self._lock:
            served = list(self._served)
        for m in served:
            m.note_use()

    def undo(self, to: int, directory: str) -> Result:
        """Fence all mounts and roll home's files back to the mark ``to`` (:class:`mig.messages.file_server.Undo`).  Raises
        :class:`MigError`.
        """
        self._fence_mounts()
        self.unwritten.clear()
        if conflicts := self.descriptions.conflicts(to):
            return Result(conflicts)
        try:
            result = self.undo_log.undo(to, directory, rights.of_guest(self.guest, self.groups))
        except OSError as e:
            raise failure("the guest's changes to home's files could not be undone", e) from e
        if not result.conflicts:
            self.descriptions.rewind(to)
        return result

    def _fence_mounts(self) -> None:
        """Fence all mounts: after this returns, no request of their hosts is running or will run."""
        with self._ended:
            self._fenced |= self._known
            for m in self._served:
                m.fenced = True
                m.shut_down()
            if not self._ended.wait_for(lambda: not self._served, timeouts.DROPPED()):
                raise MigError("a request of the guest's host is still running at home")

    def note(self, host: str, what: str) -> None:
        """Count a refused request of ``host``, and log it at most once a minute."""
        self._acceptor.strangers.say(log, host, what)

    def close(self) -> None:
        """End all mounts; their threads release what they hold."""
        for m in self.mounts():
            m.shut_down()
        self.kept_writers.release_all()
        self.undo_log.close()
        self.access_log.close()
        self.sharing.end()
        self.changes.close()
        self.held.close()
        self.synthetic.close()
        os.close(self.root_fd)
