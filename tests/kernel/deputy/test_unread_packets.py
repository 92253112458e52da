"""A peer's last packet counts although it has closed with unread ones, which a seqpacket socket reports first."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import socket
import subprocess

from mig import paths
from mig.agent.deputy_link import DeputyLink
from mig.cell.namespaces.parent import recv_packet, send_packet
from mig.deputy.link import HEAD, Signal
from mig.kernel.ready import readable
from mig.messages import cell
from tests.support.kernel.deputy_lab import SLEEPER, Start, built, ended, start
from tests.support.waiting import PATIENCE

__all__ = ["built", "start"]

DETACH, SEIZE, INTERRUPT = 17, 0x4206, 0x4207
ptrace = ctypes.CDLL(None).ptrace


def test_a_reverse_deputy_exits_with_the_status_of_its_part() -> None:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    env = {"DEPUTY": f"{theirs.fileno()},0,part", "PIPES": ""}
    with ours, theirs, subprocess.Popen([paths.libexec() / "deputy-reverse"], env=env, pass_fds=[theirs.fileno()]) as deputy:
        try:
            assert readable(ours, seconds=PATIENCE)  # its greeting stays unread
            assert not ptrace(SEIZE, deputy.pid, None, None) and not ptrace(INTERRUPT, deputy.pid, None, None)
            os.waitpid(deputy.pid, 0)
            ours.sendall(HEAD.pack(b"X", 3 << 8, 0))
            ours.close()
            assert not ptrace(DETACH, deputy.pid, None, None)  # its report of a SIGCONT would consume the error
            assert deputy.wait(PATIENCE) == 3
        finally:
            deputy.kill()


def test_a_keeper_gets_the_last_report_of_its_cell() -> None:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours:
        with theirs:
            ours.sendall(b"unread")
            send_packet(theirs, cell.Done())
        assert recv_packet(ours, cell.Done) == cell.Done()


def test_an_agent_gets_the_last_signal_of_a_killed_deputy(start: Start) -> None:
    target, forwarded = start(SLEEPER), list[Signal]()
    converted = target.convert()

    async def test() -> None:
        deputy = DeputyLink(converted, forwarded.append, lambda: None)
        try:
            deputy.kill(signal.SIGUSR1)
            assert readable(converted.sock, seconds=PATIENCE)
            target.group.freeze()
            deputy.reap()  # this order stays unread
            deputy.kill(signal.SIGKILL)
            ended(target.process)
            deputy.drain()
        finally:
            deputy.close()

    asyncio.run(test())
    assert [s.sig for s in forwarded] == [signal.SIGUSR1]
