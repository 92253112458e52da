"""The keeper's side of open files whose offset the guest shares with processes at home (``{ job; echo end; } > out``).

On a host, the guest's open file is bound to the real open file description in home's file server
(:mod:`mig.homefs.special.file_offsets`). At home the guest gets that description itself. In both cases the keeper holds a duplicate, to
identify the guest's descriptors at its next freeze.

Images from an older version do not mark these files. The guest then has a private offset, which is reported to home when it exits.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping

from mig import losses
from mig.cell.resources.offset_queries import OffsetQueries
from mig.criu import file_offsets as criu_offsets
from mig.criu.file_offsets import Mark, Shared
from mig.criu.sandbox_images import GIVEN, check_given
from mig.errors import MoveFailed
from mig.homefs import ioctls
from mig.homefs.inode_numbers import may_be
from mig.kernel import as_owner, filelocks, libc, procfs
from mig.model import SharedFile

_AT_ONCE = 200
"""Maximum number of descriptors sent in one message. The kernel's limit is 253."""
_SCANS = 3
"""Number of searches for a descriptor, each of which may miss one that is being renumbered."""
log = logging.getLogger(__name__)


def prepare(img: str, root: str, served: int) -> dict[int, Mark]:
    """Flag the shared files in the images for binding, before a restore on a host, and return their marks.

    ``root`` is the mount of home's files, and ``served`` is the result of :func:`ioctls.hello`. After a reboot of home the descriptions
    no longer exist; output files that have other writers then get O_APPEND instead.
    """
    marks = criu_offsets.marks(img)
    if marks and served > 0:
        criu_offsets.add_flags(img, {i: ioctls.TO_BE_BOUND for i, m in marks.items() if not ioctls.only_appends(m.flags)})
        return marks
    if appended := [i for i, m in marks.items() if m.at_end and m.flags & os.O_ACCMODE == os.O_WRONLY and _has_others(root, m)]:
        criu_offsets.add_flags(img, dict.fromkeys(appended, os.O_APPEND))
    return {}


def _path(fd: int, owner: as_owner.Owner) -> str | None:
    """Return the path of ``fd``, or None if that path no longer refers to the same file. Raises ``OSError`` if that is unknown."""
    path = os.readlink(f"/proc/self/fd/{fd}")
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return path if os.path.samestat(as_owner.if_denied(owner, os.lstat, path), os.fstat(fd)) else None
    return None


def _has_others(root: str, m: Mark) -> bool:
    with contextlib.suppress(OSError):  # CRIU will report it
        return m.contended or os.lstat(root + m.name).st_size > m.position
    return False


def _may_hold(ours: int, pids: Callable[[], list[int]]) -> bool:
    """Return whether these running processes may have the description ``ours``: by a descriptor, a mapping, or in a socket's queue."""
    file, before = procfs.descriptor(os.getpid(), ours), pids()
    try:
        for pid in before:
            for d in procfs.descriptors(pid).values():
                if d.extra.get("scm_fds", ["0"]) != ["0"] or (d.ino == file.ino and filelocks.is_shared(ours, pid, d.fd)):
                    return True
            if any(m.ino == file.ino for m in procfs.maps(pid)):
                return True
    except ProcessLookupError:
        return True  # it may have left a child
    return not before or not set(pids()) <= set(before)


class SharedOffsets:
    """Duplicates of the guest's descriptors with shared offsets, by index in ``shared``. Create it while the restored guest is frozen.

    ``marks`` lists the files that use the real offset. With ``bind`` (on a host) they are bound to home's descriptions now, and
    ``queries`` tells whether the guest has relied on the host's offsets.
    """

    def __init__(
        self, shared: list[SharedFile], pids: Iterable[int], marks: Mapping[int, Mark] = {}, *, bind: bool = False,
        queries: OffsetQueries | None = None,
    ) -> None:  # fmt: skip
        here = {procfs.inner(p): p for p in pids} if shared else {}
        self._fds: dict[int, int] = {}
        self._real, self._bound = set(marks), bind
        self._names = {i: m.name for i, m in marks.items()}
        self._appending = {i for i, m in marks.items() if ioctls.only_appends(m.flags)}
        self._given = any(m.name == GIVEN for m in marks.values())
        self._numbers: tuple[int, ...] = ()
        self._queue: tuple[socket.socket, socket.socket] | None = None
        self._lock = threading.Lock()
        self._queries, self._inodes = queries, {i: f.ino for i, f in enumerate(shared)}
        if queries is not None:
            queries.start(here.values())
        self.warnings: list[str] = []
        """A message for each file in which home may have missed a seek. The caller removes those that it has reported."""
        self.mounts: set[int] = set()
        """At home or in a view, the IDs of the mounts outside the guest's namespace to which the descriptions belong."""
        self.external: dict[str, int] = {}
        """Likewise the index of each description by its CRIU ``--external`` key, which the foreign mounts make necessary."""
        for i, m in marks.items():
            self._fds[i] = libc.pidfd_getfd(here[m.pid], m.fd)
            if bind:
                self._bind(i, m)
        if self._given or not bind:
            self.mounts = {procfs.descriptor(os.getpid(), fd).mnt_id for fd in self._fds.values()}
            self.external = criu_offsets.external_keys(self._fds)
        for i, f in enumerate(() if marks else shared):
            if f.pid not in here:
                continue
            try:
                fd = libc.pidfd_getfd(here[f.pid], f.fd)
            except OSError as e:
                log.info("descriptor %d of %d is closed: %s", f.fd, f.pid, e)
                continue
            if may_be(os.fstat(fd).st_ino, f.ino):
                self._fds[i] = fd
            else:
                os.close(fd)  # the number has been used for another file since it left home

    def _bind(self, index: int, m: Mark) -> None:
        fcntl.fcntl(self._fds[index], fcntl.F_SETFL, m.flags)
        try:
            ioctls.bind(self._fds[index], index)
        except FileNotFoundError:
            log.warning("%s is another file now, whose position the guest shares with nobody", m.name)
            os.close(self._fds.pop(index))
            self._real.remove(index)

    def find(self, holders: list[tuple[int, int]]) -> list[int | None]:
        """Return the index of the shared file behind each (host PID, descriptor), or None for any other file. Blocking."""
        with self._taken_out():
            return [next((i for i in self._real if filelocks.is_shared(self._fds[i], pid, fd)), None) for pid, fd in holders]

    def is_closed(self, index: int, pids: Callable[[], list[int]], *, is_deleted: bool) -> bool:
        """Return whether the running guest, whose processes are ``pids``, has surely closed the shared file ``index``. Blocking."""
        with self._taken_out():
            if (fd := self._fds.get(index)) is None:
                return not is_deleted  # of which it would have a copy without a mark
            return not any(_may_hold(fd, pids) for _ in range(_SCANS))

    def unlock(self, index: int) -> None:
        """Release the locks of the shared file ``index``. On a host that passes the file server, which keeps a record of them. Blocking."""
        with self._taken_out():
            if index in self._fds:
                filelocks.unlock(self._fds[index])

    @contextlib.contextmanager
    def _taken_out(self) -> Iterator[None]:
        try:
            with self._lock:
                self._take_out()
                yield
        finally:
            self.park()

    def add(self, index: int, pid: int, fd: int) -> None:
        """On a host, have home keep the offset of a frozen guest's open file from now on, as shared file ``index``. Blocking."""
        with self._taken_out(), contextlib.ExitStack() as on_failure:
            on_failure.callback(os.close, copy := libc.pidfd_getfd(pid, fd))
            ioctls.share(copy, index)
            on_failure.pop_all()
            self._fds[index] = copy
            self._real.add(index)

    def mark(self, img: str, targets: procfs.Targets, owner: as_owner.Owner) -> None:
        """Mark the shared files in the images of the frozen, dumped guest. Blocking. Raises :class:`MoveFailed`."""
        if not self._real:
            return
        try:
            with self._lock:
                self._take_out()
                if self.external:
                    names = {k: GIVEN if self._given else _path(self._fds[i], owner) for k, i in self.external.items()}
                    criu_offsets.name_external(img, names)
                criu_offsets.mark(img, {i: self._settle(i) for i in self._real}, targets)
                if self._given:
                    check_given(img)
        except OSError as e:
            raise MoveFailed(f"a file position that it shares with a process at home cannot be carried on: {e}") from e
        finally:
            self.park()

    def _settle(self, index: int) -> Shared:
        fd = self._fds[index]
        if not self._bound:
            return Shared(fd, os.lseek(fd, 0, os.SEEK_CUR))
        position, contended, has_diverged = ioctls.settle(fd)
        has_differed = index not in self._appending and (has_diverged or position != os.lseek(fd, 0, os.SEEK_CUR))
        if has_differed and self._queries is not None and index in self._names and self._queries.take(self._inodes.get(index, -1)):
            self.warnings.append(ioctls.describe_missed_seek(self._names[index]))
        return Shared(fd, position, contended)

    def park(self) -> None:
        """Park the duplicates in a socket's queue. Blocking, because each close is a request to home.

        A killed process waits for a FUSE reply for each of home's files that it has open. If the helpers that reply are killed too, the
        keeper would wait forever, because it also holds the FUSE device. Descriptors in a queue are dropped without a request.
        """
        with self._lock:
            if self._fds and self._queue is None:
                self._queue = socket.socketpair()
                order = list(self._fds.items())
                for i in range(0, len(order), _AT_ONCE):
                    socket.send_fds(self._queue[0], [b"."], [fd for _, fd in order[i : i + _AT_ONCE]])
                self._close()

    def read(self, *, closes: bool = False) -> dict[int, int]:
        """After the guest's exit, flush the shared offsets to home, and return the private ones by index. ``closes``: then close all."""
        with self._lock:
            self._take_out()
            for i in self._real:
                try:
                    self._settle(i)
                except OSError as e:
                    what = f"its last offset in {self._names.get(i, 'a file')} did not reach home"
                    losses.report(f"{what} ({e.strerror or e}), so the programs there that share it continue from an earlier one")
            private = {i: os.lseek(fd, 0, os.SEEK_CUR) for i, fd in self._fds.items() if i not in self._real}
            if closes:
                self._close()
            return private

    def _take_out(self) -> None:
        if self._queue is not None:
            left = list(self._numbers)
            while left:
                _, fds, _, _ = socket.recv_fds(self._queue[1], 1, _AT_ONCE, socket.MSG_CMSG_CLOEXEC)
                if not fds:
                    raise OSError(errno.EMFILE, "the keeper has no descriptors left")
                self._fds |= dict(zip(left, fds, strict=False))
                del left[: len(fds)]
            self._drop_queue()

    def close(self) -> None:
        """Close all duplicates. Idempotent."""
        with self._lock:
            self._close()
            self._drop_queue()

    def _close(self) -> None:
        self._numbers = tuple(self._fds)
        for fd in self._fds.values():
            with contextlib.suppress(OSError):  # home is gone, and its files; the descriptor is closed all the same
                os.close(fd)
        self._fds.clear()

    def _drop_queue(self) -> None:
        for s in self._queue or ():
            s.close()
        self._queue = None
