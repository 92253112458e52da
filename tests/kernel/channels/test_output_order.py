"""A token never overtakes output in another shared pipe, at whichever line of the keeper's code the guest gets the CPU."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import os
import sys
from select import PIPE_BUF

import pytest

from mig.cell.resources import output_order
from mig.channels import base, records
from mig.channels.home_pipe import home_pipe
from mig.channels.tty_modes import unread
from tests.support.kernel.channels_lab import cell_end, in_loop

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize(("transport", "relay_build"), [("relay", "installed")], indirect=True)]
TRACED = {module.__file__ for module in (output_order, base, records)}


class Pipe:
    """A shared pipe of one page in the cell, and its counterpart at home."""

    def __init__(self, order):
        self.reader, writer = os.pipe2(os.O_NONBLOCK)
        self.home = home_pipe(writer, "w", shared=True)
        self.cell, self.guest = cell_end(self.home, "w", shared=True)
        self.cell.may_offload = False
        os.set_blocking(self.guest, False)
        fcntl.fcntl(self.guest, fcntl.F_SETPIPE_SZ, PIPE_BUF)
        order.add(self.cell, is_strict=True, is_paged=False)

    async def holds(self, size):
        while unread(self.reader) < size:
            await asyncio.sleep(0)

    def close(self):
        self.cell.close()
        self.home.close()
        os.close(self.guest)
        os.close(self.reader)


class Guest:
    """Writes the end of its output and then a token, at the ``line``-th line that the keeper executes while the pipe has room."""

    def __init__(self, output, token, line):
        self.output, self.token, self.line = output, token, line
        self.has_written = False

    def write(self):
        self.has_written = True
        os.write(self.output.guest, b"end")
        os.write(self.token.guest, b"t")

    def trace(self, frame, event, _):
        if self.has_written or frame.f_code.co_filename not in TRACED:
            return None
        if event == "line" and not unread(self.output.guest):
            self.line -= 1
            if self.line < 0:
                self.write()
        return self.trace

    @contextlib.contextmanager
    def running(self):
        previous = sys.gettrace()
        sys.settrace(self.trace)
        try:
            yield
        finally:
            sys.settrace(previous)


async def take_turn(line, delivers_output):
    """Return the bytes in home's output pipe when the second token arrives, or None if the keeper is idle before that line."""
    order = output_order.OutputOrder(bool, has_moved=False, is_root=False)
    output, token = Pipe(order), Pipe(order)
    try:
        os.write(token.guest, b"t")
        await token.holds(1)
        arrived, put = [], token.home._sink.put
        token.home._sink.put = lambda data: (arrived.append(unread(output.reader)), put(data))
        if delivers_output:
            await order.barrier()
            await output.cell.drain()  # only the delivery reads the pipe
        os.write(output.guest, bytes(PIPE_BUF))
        guest = Guest(output, token, line)
        with guest.running():
            await order.barrier()
        output.cell.resume()
        if not guest.has_written:
            return None
        await token.holds(2)
        assert not order.warnings
        return arrived[0]
    finally:
        output.close()
        token.close()
        order.close()


@pytest.mark.parametrize("delivers_output", [False, True], ids=["during the delivery of a token", "during the delivery of output"])
@in_loop
async def test_a_token_follows_the_output(delivers_output):
    early = []
    for line in itertools.count():
        if (size := await take_turn(line, delivers_output)) is None:
            break
        if size != PIPE_BUF + len(b"end"):
            early.append(line)
    assert line > 50 and early == []
