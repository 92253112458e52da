"""Detect that a guest has asked for or set a file offset that it shares with processes at home.

The host's kernel answers lseek(2) from its own offset, which does not follow theirs. Whether the two have differed is known only when the
guest is frozen or has exited (:mod:`mig.cell.restore.file_offsets`), so until then this module keeps which files the calls were about.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Collection, Iterable
from pathlib import Path

from mig.cell.resources import local_calls
from mig.cell.resources.redirections import STANDARD, Redirections
from mig.homefs.inode_numbers import may_be
from mig.homefs.ioctls import only_appends
from mig.kernel import procfs, tracepoints
from mig.kernel.tracepoints import Recorder, Sample
from mig.model import SharedFile

_QUERY, _SEEK = ord("0"), ord("0") + (1 << 14)
"""A process's calls are kept as a string, with one character for each: the descriptor number plus one of these."""
_START_UP, _UNFINISHED = re.compile("0{0,6}1{1,3}2{1,3}"), re.compile(r"0{0,6}(1{1,3}2{0,3})?\Z")
"""Python, Perl and PHP ask for the offsets of their standard streams in turn when they start, and do not use them."""
_MAX_USERS = 4096


class OffsetQueries:
    """Records the calls of lseek(2) in ``cgroup`` on the files ``shared``. All methods block, and may be called from any thread."""

    def __init__(self, cgroup: Path, shared: Iterable[SharedFile], on_failure: local_calls.OnFailure) -> None:
        files = [f for f in shared if not only_appends(f.flags) and f.fd < _SEEK - _QUERY]
        self._inodes = {f.ino for f in files}
        self._inputs = {f.fd: f.ino for f in files if f.flags & os.O_ACCMODE != os.O_WRONLY}
        self._fds = {0, 1, 2, *(f.fd for f in files)}
        self._places = {(f.fd, f.ino) for f in files}  # where a process has had a shared file
        groups = ((0,), (1, 2), tuple(self._fds.difference(STANDARD))) if files else ()  # a shell's read floods only the first
        self._calls = {fds: calls for fds in groups if fds and (calls := local_calls.record_seeks(cgroup, fds, on_failure))}
        has_outputs = any(f.flags & os.O_ACCMODE == os.O_WRONLY for f in files)
        self._redirections = local_calls.record_redirections(cgroup, STANDARD, on_failure) if has_outputs else []
        self._descent = Redirections()
        self._has_lost_descent = False
        self._pending: dict[int, str] = {}  # by PID: calls that may be the beginning of a start-up
        self._users: dict[int, dict[int, int]] = {}  # by PID: each descriptor's shared inode, or 0, when it was last seen
        self._asked: set[int] = set()
        self._lock = threading.Lock()
        self._polling = threading.Lock()  # the calls that a poll has taken are in none of the above until it ends

    def start(self, pids: Iterable[int]) -> None:
        """Ignore the calls so far, which are CRIU's, and note the descriptors of the restored, still frozen processes."""
        with self._lock:
            for recorder in self._recorders():
                recorder.take()
        for pid in pids:
            self.note_user(pid)
        with self._lock:
            for pid, files in self._users.items():
                self._descent.add(pid, files)

    def note_user(self, pid: int) -> None:
        """Note which shared files the process has open, so that its calls can be attributed after its exit."""
        if not self._calls or procfs.is_exiting(pid):
            return
        found = self._read_files(pid)
        if procfs.is_exiting(pid):  # the descriptors that were read last may be missing
            return
        with self._lock:
            self._users[pid] = self._users.pop(pid, {}) | found
            self._places |= {(fd, ino) for fd, ino in found.items() if ino}
            if len(self._users) > _MAX_USERS:
                del self._users[next(iter(self._users))]

    def needs_poll(self) -> bool:
        """Return whether :meth:`poll` may have work. Unlike the other methods, this does not block."""
        if not self._lock.acquire(blocking=False):
            return True
        try:
            return bool(self._pending) or any(recorder.has_news for recorder in self._recorders())
        finally:
            self._lock.release()

    def poll(self, *, is_last: bool = False) -> None:
        """Attribute the new calls to files, before the kernel overwrites their records. ``is_last``: the guest makes no more for now."""
        with self._polling:
            self._attribute_calls(is_last=is_last)

    def _attribute_calls(self, *, is_last: bool) -> None:
        with self._lock:
            calls, self._pending = self._pending, {}
            for pid, call in self._new_calls(now := tracepoints.now_ns()):
                calls[pid] = calls.get(pid, "") + call
            inferred = self._infer(calls, now)
        for pid, text in calls.items():
            self.note_user(pid)
            with self._lock:
                if not is_last and not procfs.has_exited(pid) and (tail := _UNFINISHED.search(text)) and tail[0]:
                    text, self._pending[pid] = text[: tail.start()], tail[0]
                files = self._users.get(pid) or inferred[pid] | self._inputs
                fds = {(ord(call) - _QUERY) % (_SEEK - _QUERY) for call in _START_UP.sub("", text)}
                self._asked |= {files[fd] for fd in fds if files.get(fd)}
                if self._has_lost_descent and not (self._users.get(pid) or inferred[pid]):
                    self._suspect(fds)

    def take(self, ino: int) -> bool:
        """Return whether the frozen or exited guest has made a call on the file with home's inode number ``ino``, and forget that."""
        self.poll(is_last=True)
        with self._lock:
            was_asked = ino in self._asked
            self._asked.discard(ino)
            return was_asked

    def close(self) -> None:
        """Stop recording. Idempotent."""
        with self._lock:
            for recorder in self._recorders():
                recorder.close()

    def _recorders(self) -> list[Recorder]:
        return [*self._calls.values(), *self._redirections]

    def _suspect(self, fds: Collection[int]) -> None:
        """Take calls on these descriptors by an unknown process for calls on each shared file that has been seen there."""
        self._asked |= {ino for fd, ino in self._places if fd in fds}

    def _infer(self, pids: Iterable[int], until_ns: int) -> dict[int, dict[int, int]]:
        """Return the shared files of these processes, as far as they follow from their descent."""
        taken = [recorder.take(until_ns=until_ns) for recorder in self._redirections]
        calls, is_overrun = [call for new, _ in taken for call in new], any(is_overrun for _, is_overrun in taken)
        if not (calls or is_overrun):
            return {pid: self._descent.files(pid) for pid in pids}
        unknown = {call.pid for call in calls}
        if is_overrun:
            unknown.update(self._descent.keep(procfs.state))
            self._has_lost_descent, self._descent = True, Redirections()
        else:
            self._descent.replay(calls)
        inferred = {pid: self._descent.files(pid) for pid in pids}
        for pid in unknown.difference(self._descent.keep(procfs.state)):
            if procfs.state(pid):
                self._descent.add(pid, self._read_files(pid))
        return inferred

    def _read_files(self, pid: int) -> dict[int, int]:
        found = {}
        for fd in self._fds:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                d = procfs.descriptor(pid, fd)
                found[fd] = next((ino for ino in self._inodes if d.target.startswith("/") and may_be(d.ino, ino)), 0)
        return found

    def _new_calls(self, until_ns: int) -> list[tuple[int, str]]:
        samples: list[Sample] = []
        for fds, recorder in self._calls.items():
            new, is_overrun = recorder.take(until_ns=until_ns)
            samples += new
            if is_overrun:
                self._suspect(fds)
        return [(s.pid, chr(s.values[0] + (_QUERY if s.values[1] == os.SEEK_CUR else _SEEK))) for s in sorted(samples)]
