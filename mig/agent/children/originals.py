"""Catches the signals that are sent to the originals of a guest's children, between a first move and their replacement by deputies.

An original stays frozen for as long as its memory is served. Its signals are blocked, or a fatal one would take that memory along. They
stay pending, and are read from there by ptrace. So a repeated standard signal merges with the first during that time.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import signal
import struct
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from mig.criu import images
from mig.kernel import procfs
from mig.kernel.ptrace import ALL_SIGNALS, WALL, Tracee, TraceeDied, ptrace
from mig.messages.children import ChildSignal

log = logging.getLogger(__name__)

_PTRACE_PEEKSIGINFO, _SHARED_QUEUE = 0x4209, 1
_SIGINFO = struct.Struct("=iii4xi108x")  # si_signo, si_errno, si_code, si_pid
_MOST = 64


class Originals:
    """The frozen descendants of a process that has left home. All methods block.

    ``tree``: the root and these descendants. ``img``: their images; the guest already has the signals that are pending in those.
    """

    def __init__(self, tree: list[int], img: str | os.PathLike[str]) -> None:
        self._tree = tree
        self._dumped: dict[int, int] = {}
        for pid in tree[1:]:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                self._dumped[pid] = images.pending_signals(img, pid) if procfs.status(pid).shd_pending else 0
        self._pending = dict(self._dumped)
        self._lock = threading.Lock()
        self._seen: dict[int, Counter[tuple[int, int]]] = {}

    def block_signals(self) -> None:
        """Block all signals in all of their threads."""
        for pid in self._dumped:
            with contextlib.suppress(ProcessLookupError):
                for tid in procfs.threads(pid):
                    with contextlib.suppress(OSError, TraceeDied), stopped(tid) as thread:  # a zombie cannot be traced
                        thread.setsigmask(ALL_SIGNALS)

    def collect(self) -> list[ChildSignal]:
        """Return the signals that processes have sent to them since the previous call."""
        found: list[ChildSignal] = []
        with self._lock:
            for pid in list(self._pending):
                try:
                    found += self._collect(pid)
                except (OSError, TraceeDied) as e:
                    log.info("cannot read the signals of the original %d: %s", pid, e)
                    self._pending.pop(pid, None)
        return [m for m in found if m.sender not in self._tree]  # a parent-death signal, as the conversion ends the root's threads

    def close(self) -> None:
        """Report nothing more: they are about to be killed by us."""
        with self._lock:
            self._pending = {}

    def forget_dead(self) -> None:
        """Ignore those that are dead now: the conversion of the root may have killed them by their parent-death signal."""
        self._pending = {pid: mask for pid, mask in self._pending.items() if not is_dying(pid)}

    def _collect(self, pid: int) -> list[ChildSignal]:
        if procfs.state(pid) == "Z":  # the freezer lets fatal signals through
            del self._pending[pid]
            sig = int(Path(f"/proc/{pid}/stat").read_bytes().split()[-1]) & 0x7F
            return [ChildSignal(pid=pid, sig=sig)] if sig else []
        pending = procfs.status(pid).shd_pending
        if pending == self._pending[pid] and not pending >> (signal.SIGRTMIN - 1):  # those are queued
            return []
        self._pending[pid] = pending
        with stopped(pid):
            queued = Counter((sig, sender) for sig, code, sender in _peek(pid) if code <= 0 and not self._dumped[pid] >> (sig - 1) & 1)
        new, self._seen[pid] = queued - self._seen.get(pid, Counter()), queued
        return [ChildSignal(pid=pid, sig=sig, sender=sender) for sig, sender in new.elements()]


@contextlib.contextmanager
def stopped(tid: int) -> Iterator[Tracee]:
    """Keep the thread in a ptrace stop during the block."""
    thread = Tracee(tid, suspend_seccomp=False)
    thread.stop()
    try:
        yield thread
    finally:
        try:
            thread.detach()
        except ProcessLookupError:  # it was killed, and its parent cannot wait for it before its tracer has
            os.waitpid(tid, WALL)


def is_dying(pid: int) -> bool:
    """Return whether the process is gone, is exiting, or has a pending SIGKILL."""
    try:
        status = procfs.status(pid)
        return procfs.stat(pid).is_exiting or bool((status.sig_pending | status.shd_pending) >> (signal.SIGKILL - 1) & 1)
    except ProcessLookupError:
        return True


def _peek(pid: int) -> list[tuple[int, int, int]]:
    """Return number, code and sender of the signals that are pending for a stopped tracee's whole process."""
    wanted = ctypes.create_string_buffer(struct.pack("=QIi", 0, _SHARED_QUEUE, _MOST))
    infos = ctypes.create_string_buffer(_SIGINFO.size * _MOST)
    ptrace(_PTRACE_PEEKSIGINFO, pid, ctypes.addressof(wanted), ctypes.addressof(infos))
    return [(sig, code, sender) for sig, _, code, sender in _SIGINFO.iter_unpack(infos.raw) if sig]
