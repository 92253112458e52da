"""Detect that a guest has asked for or set a file offset that it shares with processes at home.

The host's kernel answers lseek(2) from its own offset, which does not follow theirs. Whether the two have differed is known only when the
guest is frozen or has exited (:mod:`mig.cell.restore.file_offsets`), so until then this module keeps which files the calls were about.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Iterable
from pathlib import Path

from mig.cell.resources import local_calls
from mig.cell.resources.redirections import STANDARD, Redirections
from mig.homefs.inode_numbers import may_be
from mig.homefs.ioctls import only_appends
from mig.kernel import procfs
from mig.kernel.tracepoints import Sample
from mig.model import SharedFile

_QUERY, _SEEK = ord("0"), ord("0") + (1 << 14)
"""A process's calls are kept as a string, with one character for each: the descriptor number plus one of these."""
_START_UP, _UNFINISHED = re.compile("0{0,6}1{1,3}2{1,3}"), re.compile(r"0{0,6}(1{1,3}2{0,3})?\Z")
"""Python, Perl and PHP ask for the offsets of their standard streams in turn when they start, and do not use them."""
_MAX_USERS = 4096
_MAX_REDIRECTIONS = 1000
"""The number of forks and redirections between two polls of which none is overwritten."""


class OffsetQueries:
    """Records the calls of lseek(2) in ``cgroup`` on the files ``shared``. All methods block, and may be called from any thread."""

    def __init__(self, cgroup: Path, shared: Iterable[SharedFile], on_failure: local_calls.OnFailure) -> None:
        files = [f for f in shared if not only_appends(f.flags) and f.fd < _SEEK - _QUERY]
        self._inodes = {f.ino for f in files}
        self._inputs = {f.fd: f.ino for f in files if f.flags & os.O_ACCMODE != os.O_WRONLY}
        self._fds = {0, 1, 2, *(f.fd for f in files)}
        self._calls = local_calls.record_seeks(cgroup, self._fds, on_failure) if files else None
        has_outputs = any(f.flags & os.O_ACCMODE == os.O_WRONLY for f in files)
        self._redirections = local_calls.record_redirections(cgroup, STANDARD, on_failure) if has_outputs else []
        self._descent = Redirections()
        self._read_ns = self._redirected_ns = 0
        self._pending: dict[int, str] = {}  # by PID: calls that may be the beginning of a start-up
        self._users: dict[int, dict[int, int]] = {}  # by PID: each descriptor's shared inode, or 0, when it was last seen
        self._asked: set[int] = set()
        self._lock = threading.Lock()

    def start(self, pids: Iterable[int]) -> None:
        """Ignore the calls so far, which are CRIU's, and note the descriptors of the restored, still frozen processes."""
        with self._lock:
            self._new_calls()
            self._new_redirections()
        for pid in pids:
            self.note_user(pid)
        with self._lock:
            for pid, files in self._users.items():
                self._descent.add(pid, files)

    def note_user(self, pid: int) -> None:
        """Note which shared files the process has open, so that its calls can be attributed after its exit."""
        if self._calls is None or procfs.state(pid) in (None, "Z"):
            return
        found = self._read_files(pid)
        with self._lock:
            self._users[pid] = self._users.pop(pid, {}) | found
            if len(self._users) > _MAX_USERS:
                del self._users[next(iter(self._users))]

    def poll(self, *, is_last: bool = False) -> None:
        """Attribute the new calls to files, before the kernel overwrites their records. ``is_last``: the guest makes no more for now."""
        with self._lock:
            calls, self._pending = self._pending, {}
            for pid, call in self._new_calls():
                calls[pid] = calls.get(pid, "") + call
            inferred = self._infer(calls)
        for pid, text in calls.items():
            self.note_user(pid)
            with self._lock:
                if not is_last and procfs.state(pid) not in (None, "Z") and (tail := _UNFINISHED.search(text)) and tail[0]:
                    text, self._pending[pid] = text[: tail.start()], tail[0]
                files = self._users.get(pid) or inferred[pid] | self._inputs
                fds = {(ord(call) - _QUERY) % (_SEEK - _QUERY) for call in _START_UP.sub("", text)}
                self._asked |= {files[fd] for fd in fds if files.get(fd)}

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
            if self._calls is not None:
                self._calls.close()
            while self._redirections:
                self._redirections.pop().close()

    def _infer(self, pids: Iterable[int]) -> dict[int, dict[int, int]]:
        """Return the shared files of these processes, as far as they follow from their descent."""
        if not (calls := self._new_redirections()):
            return {pid: self._descent.files(pid) for pid in pids}
        if is_complete := len(calls) <= _MAX_REDIRECTIONS:
            self._descent.replay(calls)
        inferred = {pid: self._descent.files(pid) for pid in pids}
        known = self._descent.keep(procfs.state)
        for pid in {call.pid for call in calls}.difference(known if is_complete else ()):
            if procfs.state(pid):
                self._descent.add(pid, self._read_files(pid))
        return inferred

    def _new_redirections(self) -> list[Sample]:
        calls = [call for recorder in self._redirections for call in recorder.read(self._redirected_ns)]
        self._redirected_ns = max([self._redirected_ns, *(call.time_ns + 1 for call in calls)])
        return calls

    def _read_files(self, pid: int) -> dict[int, int]:
        found = {}
        for fd in self._fds:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                d = procfs.descriptor(pid, fd)
                found[fd] = next((ino for ino in self._inodes if d.target.startswith("/") and may_be(d.ino, ino)), 0)
        return found

    def _new_calls(self) -> list[tuple[int, str]]:
        samples = sorted(self._calls.read(self._read_ns)) if self._calls is not None else []
        self._read_ns = samples[-1].time_ns + 1 if samples else self._read_ns
        return [(s.pid, chr(s.values[0] + (_QUERY if s.values[1] == os.SEEK_CUR else _SEEK))) for s in samples]
