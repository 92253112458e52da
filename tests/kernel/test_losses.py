"""A loss that nothing can repair is reported with its node, the state of the process, and a remedy."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import socket
import struct
import subprocess
from typing import NoReturn

import pytest

from mig import losses
from mig.cell.children.held_pipes import HeldPipes
from mig.cell.resources.network import CellNetwork
from mig.criu import io_uring
from mig.criu.process_attrs import Setting, Settings
from mig.kernel import procfs
from mig.network import sender
from mig.network.ports import ReservedPorts
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def no_earlier_losses() -> None:
    losses.take()


def test_a_large_datagram_for_a_cell_without_a_device() -> None:
    async def unused() -> NoReturn:
        raise AssertionError

    header = struct.pack(">BxH4xBB10x", 0x45, 65_528, 64, socket.IPPROTO_UDP) + struct.pack(">HHHH", 1, 2, 65_508, 0)
    CellNetwork(-1, os.getpid(), None, unused, unused).deliver(header + bytes(65_500))
    (loss,) = losses.take("n2")
    assert loss.startswith("on n2, a large datagram could not be delivered") and "runs on without" in loss and "mosrun -h" in loss


def test_an_io_uring_for_which_the_process_has_no_descriptor_left() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as p:
        until(lambda: (call := procfs.syscall(p.pid, p.pid)) is not None and call.nr == 0 == call.args[0], "it reads its input")
        resource.prlimit(p.pid, resource.RLIMIT_NOFILE, (3, 3))
        ring = io_uring.Ring(5, 0, 8, 16, 0, 1 << 32, (1 << 32) + 4096, 1 << 33, (1 << 33) + 4096)
        Settings([Setting(p.pid, rings=io_uring.packed([ring]))]).apply_inside([p.pid], lambda: None)
    (loss,) = losses.take("n2")
    assert loss.startswith(f"on n2, process {p.pid} lost its io_uring") and "runs on without" in loss and "mosrun -h" in loss
    assert p.returncode == 0


def test_a_setting_that_fails_does_not_cost_the_others() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as p:
        Settings([Setting(p.pid, io=7 << 13, core=0x3F)]).apply([p.pid], at_home=False, trusted=True)  # there is no such class
        assert int(procfs.read(f"/proc/{p.pid}/coredump_filter"), 16) == 0x3F


def test_a_pipe_that_cannot_be_held_for_lack_of_descriptors() -> None:
    async def signal_group(pid: int) -> None:
        (held := HeldPipes(lambda: [pid, os.getpid()])).begin(600)
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            held.hold(pid, signal.SIGTERM)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            held.release()

    losses.take_warnings()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as p:
        asyncio.run(signal_group(p.pid))
    (warning,) = losses.take_warnings("n2")
    assert warning.startswith("on n2, one of its processes may have seen the end of a pipe before a signal") and "Too many open" in warning


def test_a_port_does_not_count_as_reserved_for_lack_of_descriptors() -> None:
    me, limits = sender.of(os.getpid()), resource.getrlimit(resource.RLIMIT_NOFILE)
    ports = ReservedPorts(lambda: me)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            ports.have(("tcp", "127.0.0.1", 0), ())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
