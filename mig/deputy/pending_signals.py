"""Takes pending signals from a frozen original, and gives them back. All functions block, and raise ``OSError``.

A signal that stays pending there would be forwarded although the guest has it from its images, or would absorb the next one of its kind.
SIGCONT has the opposite problem: it continues an original without becoming pending, and the guest would stay stopped.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import struct
from collections.abc import Callable, Iterable, Mapping

from mig import losses
from mig.deputy import link
from mig.deputy.remote_syscalls import injecting
from mig.kernel import procfs
from mig.kernel.libc import process_vm_readv, process_vm_writev
from mig.kernel.ptrace import ALL_SIGNALS, STOP_SIGNALS, InjectedError, Tracee, TraceeDied, stopped

_SIGINFO = struct.Struct("=iii4xiIQ96x")
"""``siginfo_t``: si_signo, si_errno, si_code, si_pid, si_uid and si_value."""
_MOST = 1 << 16
"""The most signals that one pass takes from a process."""
_UNCAUGHT = (signal.SIGKILL, signal.SIGSTOP)
_CONT, _STOPS = 1 << (signal.SIGCONT - 1), sum(1 << (sig - 1) for sig in STOP_SIGNALS)


def pack(s: link.Signal) -> bytes:
    """Return the ``siginfo_t`` of a signal."""
    return _SIGINFO.pack(s.sig, s.error, s.code, s.pid, s.uid, s.value)


def block_all(pids: Iterable[int]) -> None:
    """Block all signals in frozen originals whose memory is still to be sent. The freezer lets fatal ones through, also of their timers."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            for tid in procfs.threads(pid):
                with contextlib.suppress(OSError, TraceeDied), stopped(tid) as thread:  # a zombie cannot be traced
                    thread.setsigmask(ALL_SIGNALS)


def take(pid: int, masks: Iterable[int]) -> list[link.Signal]:
    """Take one signal for each of ``masks``, until there is none."""
    taken = []
    with injecting(pid) as (thread, scratch):
        for mask in masks:
            if (s := _take_one(thread, scratch, mask)) is None:
                break
            taken.append(s)
    return taken


def take_sent(pid: int) -> list[link.Signal]:
    """Take the signals that processes have sent, and discard the others.

    Taking a timer's signal restarts the timer. When it comes a second time, all earlier signals of its number have been taken.
    """
    sent: list[link.Signal] = []
    mask, seen = ALL_SIGNALS, set()
    with injecting(pid) as (thread, scratch):
        while len(sent) < _MOST and (s := _take_one(thread, scratch, mask)) is not None:
            if s.code in link.FROM_A_PROCESS:
                sent.append(s)
            elif (source := (s.sig, s.code, s.pid)) in seen:  # for a POSIX timer, si_pid is its ID
                mask &= ~(1 << (s.sig - 1))
            else:
                seen.add(source)
    return sent


def _take_one(thread: Tracee, scratch: int, mask: int) -> link.Signal | None:
    process_vm_writev(thread.tid, scratch, struct.pack("=Q16x", mask))  # and a timeout of zero
    try:
        thread.syscall("rt_sigtimedwait", scratch, scratch + 24, scratch + 8, 8)
    except InjectedError as e:
        if e.errno == errno.EAGAIN:
            return None
        raise
    sig, error, code, sender, uid, value = _SIGINFO.unpack(process_vm_readv(thread.tid, scratch + 24, _SIGINFO.size))
    return link.Signal(sig, code, sender, uid, value, error)


def _give_back(pid: int, signals: list[link.Signal]) -> None:
    with injecting(pid) as (thread, scratch):
        for s in signals:
            process_vm_writev(pid, scratch, pack(s))
            thread.syscall("rt_sigqueueinfo", procfs.inner(pid), s.sig, scratch)


class DumpedSignals:
    """The signals that are pending both in the images of a first move or split and in the originals."""

    def __init__(self) -> None:
        self._dumped: dict[int, list[tuple[int, int]]] = {}
        self._taken: dict[int, list[link.Signal]] = {}
        self._stopping: list[int] = []
        self._masks: dict[int, int] = {}  # from before SIGCONT was blocked

    def read(self, numbers: Mapping[int, int], in_images: Callable[[int], list[tuple[int, int]]], will_stop: Callable[[int], bool]) -> None:
        """Read number and si_code of each with ``in_images``, and whose copy ``will_stop``. ``numbers`` maps originals to image PIDs."""
        for pid, number in numbers.items():
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # a zombie
                if (status := procfs.status(pid)).shd_pending | status.sig_pending:
                    self._dumped[pid] = in_images(number)
                if will_stop(number):
                    self._stopping.append(pid)
                    self._dumped[pid] = [s for s in self._dumped.get(pid, ()) if s[0] != signal.SIGCONT]  # the copy's stop discards it

    def __bool__(self) -> bool:
        return bool(self._dumped or self._stopping)

    def take(self) -> None:
        """Take those that a deputy would forward from the originals, before the guest runs and its peers send the next. Does not raise."""
        continued = [pid for pid in self._stopping if self._retain_sigcont(pid)]
        for pid, dumped in self._dumped.items():
            forwarded = [sig for sig, code in dumped if (code <= 0 or sig not in link.SELF_INDUCED) and sig not in _UNCAUGHT]
            if forwarded:
                try:
                    self._taken[pid] = take(pid, [1 << (sig - 1) for sig in forwarded])
                except OSError as e:
                    losses.warn_of_shortage(f"process {pid} may have missed a signal during its move", e)
        for pid in continued:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def _retain_sigcont(self, pid: int) -> bool:
        """Make a SIGCONT stay pending in an original whose copy stops, and return whether it has been continued since the dump."""
        try:
            with stopped(pid) as thread:
                if not (status := procfs.status(pid)).sig_caught & _CONT:
                    self._masks[pid] = thread.getsigmask()
                    thread.setsigmask(self._masks[pid] | _CONT)
                return not (thread.is_group_stopped or status.shd_pending & _STOPS)
        except OSError as e:
            losses.warn_of_shortage(f"process {pid} may have missed a SIGCONT during its move", e)
            return False

    def give_back(self) -> None:
        """Undo :meth:`take`, because the originals run on."""
        while self._taken:
            with contextlib.suppress(ProcessLookupError):
                _give_back(*self._taken.popitem())
        while self._masks:
            pid, mask = self._masks.popitem()
            with contextlib.suppress(ProcessLookupError), stopped(pid) as thread:
                thread.setsigmask(mask)

    def left(self, pid: int) -> int:
        """Return the mask (bit ``sig - 1``) of those that are still pending in the original ``pid``."""
        signals = {sig for sig, _ in self._dumped.get(pid, ())} - {s.sig for s in self._taken.get(pid, ())}
        return sum(1 << (sig - 1) for sig in signals)
