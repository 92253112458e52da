"""Hash a job's large files in the background, so that a restart can compare them by all their contents."""

from __future__ import annotations

import collections
import logging
import os
import threading
from collections.abc import Callable

import xxhash

from mig.checkpoints.files.entry import APPENDED, WRITTEN, Entry, chunks
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.kernel import syscalls

log = logging.getLogger(__name__)

_MOST_WAITING = 256
"""The most files that wait for their turn, each with a descriptor."""


class Hasher:
    """A queue of files and the thread that hashes them as ``user``. ``done`` is called in that thread with each entry and its digest."""

    def __init__(self, user: Callable[[], User], done: Callable[[Entry, bytes], None]) -> None:
        self._user, self._done = user, done
        self._digests: dict[tuple[int, ...], bytes] = {}
        self._waiting: collections.deque[tuple[Entry, int]] = collections.deque()
        self._changed = threading.Condition()

    def complete(self, e: Entry, fd: int) -> None:
        """Give ``e`` the digest of all its contents if that is known. Otherwise queue its file, to which ``fd`` refers."""
        with self._changed:
            if e.ctime and (digest := self._digests.get(e.version)):
                e.digest, e.whole = digest, True
            elif len(self._waiting) < _MOST_WAITING and all(e.version != other.version for other, _ in self._waiting):
                try:
                    with syscalls.as_root():
                        self._waiting.append((e, os.open(f"/proc/self/fd/{fd}", os.O_PATH | os.O_CLOEXEC)))
                    if len(self._waiting) == 1:
                        self._start()
                except (OSError, RuntimeError) as error:
                    log.warning("%s is not hashed, so a restart accepts it only if it is untouched: %s", e.name, error)

    def _start(self) -> None:
        try:
            threading.Thread(target=self._run, name="hasher", daemon=True).start()
        except RuntimeError:
            os.close(self._waiting.pop()[1])
            raise

    def wait(self, seconds: float) -> None:
        """Wait until the queue is empty, or for at most ``seconds``."""
        with self._changed:
            self._changed.wait_for(lambda: not self._waiting, seconds)

    def _run(self) -> None:
        while True:
            e, fd = self._waiting[0]
            try:
                digest = self._hash(e, fd)
            except OSError as error:
                digest = b""
                log.warning("%s is not hashed, so a restart accepts it only if it is untouched: %s", e.name, error)
            os.close(fd)
            if digest:
                self._done(e, digest)
            with self._changed:
                self._digests |= {e.version: digest} if digest else {}
                self._waiting.popleft()
                if not self._waiting:
                    self._changed.notify_all()
                    return

    def _hash(self, e: Entry, path_fd: int) -> bytes:
        """Return the digest, or b"" if the file no longer is as ``e`` says. An input may grow meanwhile."""
        h = xxhash.xxh3_128()
        with acting_as(self._user()):
            fd = os.open(f"/proc/self/fd/{path_fd}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            for data in chunks(fd, e.size):
                st = os.fstat(fd)
                has_grown = st.st_size > e.size and not e.use & (WRITTEN | APPENDED)
                is_same = (st.st_ino, st.st_size, st.st_mtime_ns) == (e.ino, e.size, e.mtime) and e.ctime in (0, st.st_ctime_ns)
                if not (is_same or has_grown):
                    return b""
                h.update(data)
        finally:
            os.close(fd)
        return h.digest()
