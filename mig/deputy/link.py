"""The packets between the home agent and a deputy, as ``deputy.c`` lays them out, and the rule for which signals are forwarded.

Each packet is one message on a SOCK_SEQPACKET pair: ``u8 op, 3 bytes, i32 a, i64 b``, then data.
"""

from __future__ import annotations

import signal
import socket
import struct
from dataclasses import dataclass

from mig.messages.children import Origin

SI_USER = 0
SI_KERNEL = 0x80
SI_QUEUE = -1
SI_TKILL = -6
FROM_A_PROCESS = (SI_USER, SI_QUEUE, SI_TKILL)
RELAYED_KILL = 0x4D4947
"""The si_errno with which an agent marks SI_QUEUE as standing for kill(2) by a part, because it cannot forge SI_USER."""

HEAD = struct.Struct("=cxxxiq")
SIGINFO = struct.Struct("=IiiIIiIIIIiiQ")  # the head of struct signalfd_siginfo, which has 128 bytes
MAX_PACKET = HEAD.size + 128
MAX_ARGS = 32768
"""Bytes of a command line that a deputy can be told to show."""

SELF_INDUCED = frozenset(
    {
        signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF,  # timers: the guest carries its own
        signal.SIGCHLD, signal.SIGPIPE, signal.SIGIO, signal.SIGURG,  # children and descriptors: the guest has its own
        signal.SIGXCPU, signal.SIGXFSZ,
        signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP, signal.SIGSYS,
    }
)  # fmt: skip
"""Signals that the kernel sends as a result of a process's own actions. At home they concern the deputy, not the guest."""

TERMINAL_SIGNALS = frozenset(
    {
        signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGHUP, signal.SIGCONT, signal.SIGTTIN, signal.SIGTTOU, signal.SIGWINCH
    }
)  # fmt: skip
"""Signals that the kernel sends to the session of a terminal."""


@dataclass(frozen=True)
class Hello:
    """The deputy's report that it runs and catches signals. ``pid`` is its PID in its own namespace."""

    pid: int


@dataclass(frozen=True)
class Signal:
    """The deputy's report of a signal, with the sender's details from siginfo.

    ``code`` is si_code. ``value`` is si_value as an unsigned number, for SI_QUEUE.
    """

    sig: int
    code: int
    pid: int
    uid: int
    value: int
    error: int = 0
    """si_errno."""

    @property
    def origin(self) -> Origin | None:
        """The sender, unless it is the kernel or outside the deputy's PID namespace."""
        if self.code not in FROM_A_PROCESS or not 0 <= self.pid < 1 << 31 or not (self.pid or self.code == SI_QUEUE):
            return None
        return Origin(pid=self.pid, uid=self.uid, value=self.value if self.code == SI_QUEUE else None)


@dataclass(frozen=True)
class Reached:
    """The result of connect request ``which`` (:func:`connect_packet`): ``error`` is 0, with the socket attached, or an errno."""

    error: int
    which: int


@dataclass(frozen=True)
class Forked:
    """The result of :func:`hand_over_packet`: the successor's PID, or a negative errno."""

    pid: int


def hand_over_packet(status: int) -> bytes:
    """Build the request to fork a successor that takes over the link, and then to exit with this wait status."""
    return HEAD.pack(b"F", status, 0)


def exit_packet(status: int) -> bytes:
    """Build the request to exit with this wait status: the same exit code or fatal signal. The core dump bit cannot be reproduced."""
    return HEAD.pack(b"X", status, 0)


def stop_packet(sig: int, *, unless_continued: bool = False) -> bytes:
    """Build the request to stop by the default action of ``sig``. The deputy reports SIGCONT when it is continued.

    With ``unless_continued``, it ignores the request if it has received a SIGCONT that no :func:`continued_packet` has acknowledged.
    """
    return HEAD.pack(b"Z", int(sig), unless_continued)


def continued_packet() -> bytes:
    """Build the acknowledgement of one reported SIGCONT."""
    return HEAD.pack(b"K", 0, 0)


def close_packet(fd: int) -> bytes:
    """Build the request to close a descriptor, so that a pipe's readers see EOF once the guest has closed its end."""
    return HEAD.pack(b"C", fd, 0)


def spawn_packet() -> bytes:
    """Build the request to run a spawner. The next two packets carry its program and the new deputy's link."""
    return HEAD.pack(b"S", 0, 0)


def latch_packet() -> bytes:
    """Build the request to create the thread of :mod:`mig.agent.exit_latch`. The next packet must carry its socket."""
    return HEAD.pack(b"L", 0, 0)


def watch_packet(key: int) -> bytes:
    """Build the request to add a signalfd to an epoll set, with this key. The next two packets must carry the set and the signalfd."""
    return HEAD.pack(b"W", 0, key)


def rename_packet() -> bytes:
    """Build the request that a child deputy take the name in the next packet, a :func:`name_packet`."""
    return HEAD.pack(b"N", 0, 0)


def name_packet(comm: bytes, args: bytes) -> bytes:
    """Build the packet with a child deputy's command name and zero-separated arguments."""
    return b"DEPUTY=0,0,%s\0%s\0" % (comm.partition(b"\0")[0][:15], args[:MAX_ARGS] or comm[:15])


def title_packet(comm: bytes, args: bytes) -> bytes:
    """Build the request to take this command name and these zero-separated arguments, if any, without an exec.

    A successor ignores it. An older deputy reads only the start of the packet, and takes at most the name.
    """
    return HEAD.pack(b"T", 0, 0) + comm[:15].ljust(16, b"\0") + (args[:MAX_ARGS] + b"\0" if args else b"")


def group_packet(pgid: int) -> bytes:
    """Build the request to join a process group, or to start a session if ``pgid`` is negative."""
    return HEAD.pack(b"G", pgid, 0)


def no_death_signal_packet() -> bytes:
    """Build the request to cancel the parent-death signal, which the deputy has kept from the original."""
    return HEAD.pack(b"P", 0, 0)


def reap_packet() -> bytes:
    """Build the request to reap children that exit without SIGCHLD, namely the memory holder."""
    return HEAD.pack(b"R", 0, 0)


def connect_packet(kind: int, which: int) -> bytes:
    """Build the request for a non-blocking connect of a Unix socket of type ``kind``. The next packet must carry the socket file."""
    return HEAD.pack(b"U", kind, which)


def abstract_packet(kind: int, which: int, name: bytes) -> bytes:
    """Build the request to connect a Unix socket to the abstract ``name``, which starts with a NUL byte."""
    return HEAD.pack(b"A", kind, which) + struct.pack("=H", socket.AF_UNIX) + name


def unpack(packet: bytes) -> Hello | Signal | Reached | Forked:
    """Parse a packet from the deputy. Raises ``ValueError`` if it is malformed."""
    if len(packet) < HEAD.size:
        raise ValueError(f"a packet of {len(packet)} bytes is not the deputy's")
    op, a, b = HEAD.unpack_from(packet)
    if op == b"H":
        return Hello(a)
    if op == b"F":
        return Forked(a)
    if op == b"U":
        return Reached(a, b)
    if op == b"S" and len(packet) >= HEAD.size + SIGINFO.size:
        info = SIGINFO.unpack_from(packet, HEAD.size)
        return Signal(sig=a, code=b, pid=info[3], uid=info[4], value=info[12], error=info[1])
    raise ValueError(f"unknown packet {op!r} of {len(packet)} bytes")


def should_forward(s: Signal, *, leads: bool = False) -> bool:
    """Return whether a signal to the deputy is meant for the guest. All are, except those the kernel sends for the deputy's own actions.

    ``leads`` means that the guest leads its session. Its terminal then moved with its tree, and the signals from the hangup of the
    original at home are dropped too.
    """
    return s.code in FROM_A_PROCESS or s.sig not in (SELF_INDUCED | TERMINAL_SIGNALS if leads else SELF_INDUCED)
