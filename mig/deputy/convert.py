"""Convert a migrated process into its deputy in place, keeping its PID, parent, session, terminal and descriptors.

All threads are seized with ptrace while the process is frozen. The leader then executes a few injected system calls, the last of which
is an ``execveat`` of the static deputy binary. Everything before that exec can be rolled back without a trace.

If the converter dies halfway, the old program must not resume, because the guest already runs elsewhere. So every thread is parked
first: without its tracer it falls into ``pause`` with all signals blocked. :mod:`mig.deputy.repair` recovers from there.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import signal
import socket
import struct
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from mig import paths, timeouts
from mig.deputy import link
from mig.deputy.starvation import Starvation
from mig.errors import MigError
from mig.kernel import libc, procfs, ready
from mig.kernel.fullio import pwrite_all
from mig.kernel.ptrace import (
    PTRACE_EVENT_CLONE,
    PTRACE_EVENT_EXEC,
    PTRACE_INTERRUPT,
    PTRACE_O_SUSPEND_SECCOMP,
    PTRACE_O_TRACECLONE,
    WALL,
    Tracee,
    TraceeDied,
    passed_on,
    ptrace,
    reaped,
)

_FLAGS = re.compile(rb"^flags:\s*(\d+)", re.M)
PAGE = 4096
PROT_READ, PROT_WRITE, PROT_EXEC = 1, 2, 4
MAP_PRIVATE_ANONYMOUS = 0x22
MAP_FIXED_NOREPLACE = 0x100000
F_SETFD, FD_CLOEXEC = 2, 1
AT_EMPTY_PATH = 0x1000
MSG_CMSG_CLOEXEC = 0x40000000
PR_GET_TID_ADDRESS = 40
ROBUST_LIST_HEAD = 24  # bytes of struct robust_list_head, the only size that the kernel takes

MARK = b"DEPUTY="
"""The prefix of a deputy's environment, which distinguishes it from every other program of this project."""

NOT_WRITABLE = (errno.EACCES, errno.EPERM, errno.EIO, errno.EFAULT)
"""The errnos with which the kernel refuses executable memory or a write to code."""

SYSCALL_THEN_PAUSE = bytes.fromhex("0f05 b822000000 0f05 ebf7")
"""Machine code for ``syscall; 1: mov $34, %eax (pause); syscall; jmp 1b``: make one call, then pause until a tracer intervenes."""


class DeputyError(MigError):
    """A conversion failed. If ``rolled_back``, the process is unchanged; otherwise it is lost, because it or the deputy died."""

    def __init__(self, message: str, *, rolled_back: bool = True, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.rolled_back = rolled_back


@dataclass
class Deputy:
    """A running deputy and the agent's end of its link.

    ``peer_fd`` is the deputy's own copy of the agent's end (see :func:`retake_link`). ``holder`` is the PID of the process that keeps
    the old address space.
    """

    pid: int
    sock: socket.socket
    peer_fd: int
    holder: int | None = None


def retake_link(pid: int, peer_fd: int) -> socket.socket:
    """Recover the agent's end of a deputy's link after an agent restart. The deputy's unread reports are still queued in it.

    Raises ``OSError`` if the process or descriptor does not exist, or is not a socket.
    """
    fd = libc.pidfd_getfd(pid, peer_fd)
    try:
        return socket.socket(fileno=fd)  # asks the kernel for family and type
    except OSError:
        os.close(fd)
        raise


def nothing(*_: object) -> None:
    """Do nothing; the default for optional callbacks."""


def convert(
    pid: int,
    *,
    thaw: Callable[[], None] = nothing,
    freeze: Callable[[], None] = nothing,
    drop_signals: int = 0,
    hold: bool = False,
    on_hold: Callable[[int], None] = nothing,
    on_step: Callable[[str], None] = nothing,
    journal: Callable[[Conversion], None] = nothing,
    reverse: tuple[str, str] | None = None,
    title: str | None = None,
) -> Deputy:
    """Turn ``pid`` into its deputy. Blocks for a few milliseconds, plus the time to free its memory unless ``hold`` is set.

    The process may be running, stopped by a signal, or frozen in its cgroup (as in a move). ``thaw`` is called once all threads are
    seized, and ``freeze`` before they are detached after a failure. The caller has already killed its descendants.

    Args:
        drop_signals: mask of the signals that are pending in the guest's image; the deputy discards them.
        hold: keep the old address space in a child, reported to ``on_hold(pid)`` right before the exec; it exits with the deputy.
        on_step: called with the name of each completed step; an exception from it rolls the conversion back.
        journal: called with the conversion before the first change and whenever there is more to undo.
        reverse: make it a reverse deputy instead; see :class:`mig.messages.converter.Convert`.
        title: the deputy's name and arguments, separated by NUL; by default the process's own.

    Raises:
        DeputyError: the process is as before (running, stopped or, with ``freeze``, frozen), unless ``rolled_back`` is false.
    """
    job = Conversion(pid, journal, reverse)
    try:
        job.seize()
        on_step("caught")
        thaw()
        job.prepare(drop_signals, hold, on_hold, on_step, title)
        job.exec()
    except BaseException as e:
        try:
            job.roll_back(freeze)
        except (ProcessLookupError, TraceeDied):
            job.reap_threads()
            raise DeputyError(f"process {pid} ended while it was made a deputy: {e}", rolled_back=False) from e
        if isinstance(e, (OSError, MigError)):
            raise DeputyError(f"process {pid} could not be made a deputy: {e}; it is as before") from e
        raise
    return job.start_deputy()


class Conversion:
    """The state of one conversion: the seized threads, and the changes made to the process so far."""

    def __init__(self, pid: int, journal: Callable[[Conversion], None] = nothing, reverse: tuple[str, str] | None = None) -> None:
        self.pid, self._reverse = pid, reverse
        self.journal = journal
        self.threads: dict[int, Tracee] = {}  # the leader first
        self.cloexec: set[int] = set()  # descriptors that had FD_CLOEXEC
        self.opened: list[int] = []  # descriptors that we made in it: link, peer, binary
        self.areas: list[tuple[int, int]] = []  # address, bytes of our mappings
        self.tid_state: tuple[int, int, int] | None = None
        self.children: list[int] = []  # those that it had
        self.holder: int | None = None
        self.sock: socket.socket | None = None
        self.insn = 0  # a syscall instruction of the process's own
        self.covered: bytes | None = None  # the original bytes at insn, while they are patched
        self._cleared: list[int] = []
        self._scratch = 0
        self._exec: tuple[int, int, int, int] | None = None

    @property
    def leader(self) -> Tracee:
        """The main thread, which executes the injected system calls."""
        return self.threads[self.pid]

    @property
    def ready(self) -> bool:
        """Whether the exec may have begun."""
        return self._exec is not None

    # -- steps ------------------------------------------------------------------------------------------------------------------

    def seize(self) -> None:
        """Seize and park every thread, repeating until no new one appears. A frozen process stays frozen."""
        while new := [t for t in procfs.threads(self.pid) if t not in self.threads]:
            for tid in new:
                try:
                    self.threads[tid] = Tracee(tid)
                except ProcessLookupError:
                    if tid == self.pid:
                        raise
                    continue  # it ended by itself
                self.threads[tid].interrupt()
            for tid in new:
                try:
                    if tid in self.threads:
                        self.threads[tid].wait_stop()
                except TraceeDied:
                    if tid == self.pid:
                        raise
                    del self.threads[tid]  # it ended by itself
        for t in self.threads.values():
            t.begin(self.insn, block=False)  # nothing is changed before it is noted
            self.insn = t.insn
        self.cloexec = close_on_exec(self.pid)
        self.children = procfs.children(self.pid)
        self.journal(self)
        for t in self.threads.values():
            t.park()

    def prepare(self, drop: int, hold: bool, on_hold: Callable[[int], None], on_step: Callable[[str], None], title: str | None) -> None:
        """Do the reversible steps: create the link, pass the binary, clear FD_CLOEXEC, start the memory holder, write the arguments."""
        comm, *argv = os.fsencode(title).split(b"\0") if title else (os.fsencode(procfs.comm(self.pid)), *procfs.cmdline(self.pid))
        argv = argv or [comm]
        # A reverse deputy moves on with its guest, so it must be executed from home's files, by name.
        path, more = (os.fsencode(self._reverse[0]), [b"PIPES=" + self._reverse[1].encode()]) if self._reverse else (b"", [])
        more += [] if self._reverse else _family_marks(self.pid)
        # strings, their pointers, and a page for the results of calls
        size = PAGE + (sum(map(len, [*argv, path, *more])) + 9 * len(argv + more) + len(comm) + 256 + PAGE - 1) // PAGE * PAGE
        address = free_range(self.pid, PAGE + size)
        self._map_code(address)
        self._scratch = self._mmap(address + PAGE, size, PROT_READ | PROT_WRITE)
        on_step("mapped")
        link_fd, peer = self._make_link()
        on_step("link")
        binary = 0 if path else self._pass_binary(link_fd)
        on_step("binary")
        for fd in [*sorted(self.cloexec), link_fd, peer]:
            self.leader.syscall("fcntl", fd, F_SETFD, 0)
            self._cleared.append(fd)
        on_step("descriptors")
        if hold:
            self._hold()
            on_step("held")
            on_hold(self.holder or 0)
        config = MARK + b"%d,%x,%s" % (link_fd, drop, comm)
        self._write_arguments(binary, path, argv, [config, *more])
        self.journal(self)
        on_step("ready")

    def exec(self) -> None:
        """Exec the deputy binary. This is the point of no return: unless it raises, the old program is gone."""
        assert self._exec is not None
        siblings = [t for t in self.threads if t != self.pid]
        # a group-stopped or running sibling is killed by the exec; as its tracer we must reap it
        self.leader.syscall("execveat", *self._exec, AT_EMPTY_PATH, event=PTRACE_EVENT_EXEC, reap=siblings)
        if siblings and self.leader.has_begun_group_stop and not procfs.status(self.pid).shd_pending >> (signal.SIGCONT - 1) & 1:
            os.kill(self.pid, signal.SIGSTOP)  # the exec has cancelled that stop, which the siblings had not joined

    def start_deputy(self) -> Deputy:
        """Resume the new deputy and wait for its hello, after which it catches signals."""
        assert self.sock is not None
        p = self.leader
        # A group stop does not hold a tracee, so the deputy of a stopped process initializes first, and stops again when we detach.
        p.remove_options(PTRACE_O_SUSPEND_SECCOMP)  # the hello proves that its filters let it work
        p.cont()
        self.sock.settimeout(0.001)
        try:
            self._wait_for_hello(self.sock)
            link.unpack(self.sock.recv(link.MAX_PACKET))
            ptrace(PTRACE_INTERRUPT, self.pid)
            p.wait_stop()
            p.detach()
        except (OSError, ValueError) as e:
            self.sock.close()
            hint = "a seccomp filter of the process may refuse its calls"
            raise DeputyError(f"the deputy of process {self.pid} does not answer: {e}", rolled_back=False, hint=hint) from e
        self.sock.settimeout(None)
        return Deputy(self.pid, self.sock, self.opened[1], self.holder)

    def _wait_for_hello(self, sock: socket.socket) -> None:
        """Keep the traced deputy running through any SIGSTOP and SIGCONT, until ``sock`` is readable or the timeout."""
        starvation, deadline = Starvation(self.pid), time.monotonic() + timeouts.DEPUTY()
        eager_until = 0.0
        while not ready.readable(sock, seconds=0 if time.monotonic() < eager_until else 0.005):
            if procfs.state(self.pid) == "t":
                self.leader.cont(passed_on(self.leader.wait()))
                eager_until = time.monotonic() + 0.05  # a SIGCONT during a stop causes the next one, before the deputy has run at all
            elif time.monotonic() < eager_until:
                time.sleep(0.00005)
            if time.monotonic() > deadline:
                if not starvation.lasts():
                    return
                deadline = time.monotonic() + timeouts.DEPUTY()

    def adopt(self, descriptors: set[int], children: set[int]) -> None:
        """Take over from a dead converter, which may have made one more change than it journalled.

        ``descriptors`` and ``children`` are what the process had originally. Any FD_CLOEXEC flag may have been cleared.
        """
        self.opened = sorted(set(map(int, os.listdir(f"/proc/{self.pid}/fd"))) - descriptors)
        self._cleared = sorted(self.cloexec)
        for child in set(procfs.children(self.pid)) - children:
            self.holder = child

    def roll_back(self, freeze: Callable[[], None] = nothing) -> None:
        """Undo all changes, and leave the process running, frozen or stopped as it was before.

        Raises ``ProcessLookupError`` or :class:`TraceeDied` if the process has exited.
        """
        if self.sock is not None:
            self.sock.close()
        started = [t for t in self.threads.values() if t.insn]
        self._remove_patch()
        if self.threads and self.leader in started:
            self._undo_calls()
        for t in started:
            if t is not self.leader:
                t.restore()  # it never left its first stop
        if not self.threads:
            raise ProcessLookupError(errno.ESRCH, f"no process {self.pid}")
        try:
            freeze()  # traced threads count as frozen, and stay frozen after the detach
        finally:
            for t in self.threads.values():
                t.detach()

    def reap_threads(self) -> None:
        """Reap all threads of a process that died while traced. Its parent cannot wait for it until the tracer has done so."""
        for tid in reversed(self.threads):  # the kernel reports the leader's exit only after the others are reaped
            if tid == self.pid and procfs.state(tid) is not None and procfs.stat(tid).ppid == os.getpid():
                continue  # our own child: its status is for whoever started it
            while not reaped(tid):
                time.sleep(0.0005)  # the thread is dying: only SIGKILL ends a ptrace stop

    def _undo_calls(self) -> None:
        p = self.leader
        called = bool(self.areas or self.opened)
        if self.holder is not None:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):
                os.kill(self.holder, signal.SIGKILL)
                os.waitpid(self.holder, WALL)  # the tracer's wait …
            p.syscall("wait4", self.holder, 0, WALL, 0)  # … and the parent's, else it keeps a zombie
        if self.tid_state is not None:
            p.syscall("set_tid_address", self.tid_state[0])
            p.syscall("set_robust_list", *self.tid_state[1:])
        for fd in self._cleared:
            if fd in self.cloexec:
                p.syscall("fcntl", fd, F_SETFD, FD_CLOEXEC)
        for fd in self.opened:
            p.syscall("close", fd)
        if not called:
            p.restore()
            return
        p.insn = self.insn  # not in the page that is about to be unmapped
        with self._parking_patch():
            for address, size in self.areas:
                p.syscall("munmap", address, size)
            p.leave_call()
        p.restore()

    # -- the calls --------------------------------------------------------------------------------------------------------------

    def _mmap(self, address: int, size: int, prot: int) -> int:
        self.areas.append((address, size))
        self.journal(self)  # journal first: unmapping a missing area is harmless
        return self.leader.syscall("mmap", address, size, prot, MAP_PRIVATE_ANONYMOUS | MAP_FIXED_NOREPLACE, -1, 0)

    def _map_code(self, address: int) -> None:
        """Map a code page in which the leader makes its remaining calls, and parks itself if the converter dies.

        If executable memory is refused (SELinux, memory-deny-write-execute) or cannot be written, the vDSO is used instead. The
        converter's death in the middle of a later call then loses the process.
        """
        with self._parking_patch():
            try:
                self._mmap(address, PAGE, PROT_READ | PROT_EXEC)
                write_code(self.pid, address, SYSCALL_THEN_PAUSE)
            except OSError as e:
                if e.errno not in NOT_WRITABLE:
                    raise
            else:
                self.leader.insn = address
                self.leader.park()  # from the call's end, in that page

    @contextlib.contextmanager
    def _parking_patch(self) -> Iterator[None]:
        """Temporarily patch the parking loop over the process's own ``syscall`` instruction, in a private copy of that page.

        Otherwise the leader would run on into the old program if the converter died during the call.
        """
        try:
            original = read_code(self.pid, self.insn, len(SYSCALL_THEN_PAUSE))
            if len(original) == len(SYSCALL_THEN_PAUSE):
                self.covered = original
                self.journal(self)
                write_code(self.pid, self.insn, SYSCALL_THEN_PAUSE)
        except OSError as e:
            if e.errno not in NOT_WRITABLE:
                raise
            self.covered = None
        yield
        self._remove_patch()

    def _remove_patch(self) -> None:
        if self.covered is not None:
            write_code(self.pid, self.insn, self.covered)
            self.covered = None

    def _make_link(self) -> tuple[int, int]:
        """Create a socketpair inside the process and duplicate one end, which needs no path, permission or shared namespace."""
        kind = socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC
        self.leader.syscall("socketpair", socket.AF_UNIX, kind, 0, self._scratch)
        link_fd, peer = struct.unpack("ii", libc.process_vm_readv(self.pid, self._scratch, 8))
        self.opened += [link_fd, peer]
        self.sock = socket.socket(fileno=libc.pidfd_getfd(self.pid, peer))
        return link_fd, peer

    def _pass_binary(self, link_fd: int) -> int:
        """Send the deputy binary to the process as a descriptor, because its root may not contain the file. Return the descriptor there."""
        assert self.sock is not None
        fd = os.open(paths.libexec() / "deputy", os.O_RDONLY | os.O_CLOEXEC)
        try:
            socket.send_fds(self.sock, [b"x"], [fd])
        finally:
            os.close(fd)
        # struct msghdr at +0, struct iovec at +64, one byte of data at +96, control message at +128
        at = self._scratch
        message = struct.pack("QIxxxxQQQQi", 0, 0, at + 64, 1, at + 128, 64, 0).ljust(64, b"\0") + struct.pack("QQ", at + 96, 1)
        libc.process_vm_writev(self.pid, at, message)
        self.leader.syscall("recvmsg", link_fd, at, MSG_CMSG_CLOEXEC)
        length, _, _, binary = struct.unpack("Qiii", libc.process_vm_readv(self.pid, at + 128, 20))
        if length < 20:
            raise OSError(errno.EMFILE, "the process has no free descriptor")
        self.opened.append(int(binary))
        return int(binary)

    def _hold(self) -> None:
        """Keep the old address space alive in a CLONE_VM child, which has no descriptors, gets no signals and exits with the deputy."""
        p, at = self.leader, self._scratch
        # execve() clears *clear_child_tid and walks the robust futex list, in the very memory that we hold
        p.syscall("prctl", PR_GET_TID_ADDRESS, at)
        p.syscall("get_robust_list", 0, at + 8, at + 16)
        tid_address, head, length = struct.unpack("QQQ", libc.process_vm_readv(self.pid, at, 24))
        self.tid_state = (tid_address, head, length or ROBUST_LIST_HEAD)
        self.journal(self)
        p.syscall("set_tid_address", 0)
        p.syscall("set_robust_list", 0, ROBUST_LIST_HEAD)
        p.add_options(PTRACE_O_TRACECLONE)
        # exit signal 0: neither the parent nor its wait() ever hear of this child
        self.holder = p.syscall("clone", libc.CLONE_VM | libc.CLONE_FILES, 0, event=PTRACE_EVENT_CLONE)
        self.journal(self)
        h = Tracee(self.holder, seize=False)
        h.wait_stop()
        h.begin(p.insn)
        h.syscall("close_range", 0, 0xFFFFFFFF, libc.CLOSE_RANGE_UNSHARE)
        h.syscall("setsid")  # out of reach of the terminal and of fg
        libc.process_vm_writev(self.pid, at, b"held-memory\0")
        h.syscall("prctl", libc.PR_SET_NAME, at)
        h.syscall("prctl", libc.PR_SET_PDEATHSIG, signal.SIGKILL)
        h.park()
        h.detach()

    def _write_arguments(self, binary: int, path: bytes, argv: list[bytes], env: list[bytes]) -> None:
        blob, pointers, at = path + b"\0", [], self._scratch
        for strings in (argv, env):
            for s in strings:
                pointers.append(at + len(blob))
                blob += s + b"\0"
            pointers.append(0)
        blob += b"\0" * (-len(blob) % 8)
        vector = at + len(blob)
        libc.process_vm_writev(self.pid, at, blob + struct.pack(f"{len(pointers)}Q", *pointers))
        self._exec = (binary, at, vector, vector + 8 * (len(argv) + 1))


def _family_marks(pid: int) -> list[bytes]:
    """Return the environment variables by which HTCondor finds a job's orphans. It must find, and kill, the deputy's successor."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as f:
            return [v for v in f.read().split(b"\0") if v.startswith(b"_CONDOR_ANCESTOR_") and len(v) < 128][:32]
    except (PermissionError, ProcessLookupError):  # HTCondor cannot read them either
        return []


def free_range(pid: int, size: int) -> int:
    """Return an address in the middle of the largest gap between the process's mappings. Raises ``ENOMEM`` if ``size`` does not fit."""
    maps = [m for m in procfs.maps(pid) if m.path != "[vsyscall]"]
    gap, start = max(((b.start - a.end, a.end) for a, b in pairwise(maps)), default=(0, 0))
    if gap < size:
        raise OSError(errno.ENOMEM, f"process {pid} has no room for {size} bytes")
    return start + (gap - size) // 2 // PAGE * PAGE


def read_code(pid: int, address: int, size: int) -> bytes:
    """Read ``size`` bytes of the process's memory, or fewer at the end of a mapping. Raises ``OSError``."""
    fd = os.open(f"/proc/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.pread(fd, size, address)
    finally:
        os.close(fd)


def write_code(pid: int, address: int, code: bytes) -> None:
    """Write into the process's read-only memory. Raises ``OSError`` if the kernel forbids that even to its tracer."""
    fd = os.open(f"/proc/{pid}/mem", os.O_RDWR | os.O_CLOEXEC)
    try:
        pwrite_all(fd, code, address)
    finally:
        os.close(fd)


def close_on_exec(pid: int) -> set[int]:
    """The descriptors of ``pid`` that have FD_CLOEXEC."""
    out = set()
    for fd in os.listdir(f"/proc/{pid}/fdinfo"):
        flags = _FLAGS.search(Path(f"/proc/{pid}/fdinfo/{fd}").read_bytes())
        if flags and int(flags[1], 8) & procfs.O_CLOEXEC:
            out.add(int(fd))
    return out
