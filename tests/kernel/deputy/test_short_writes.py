"""Writes and reads that a freeze would end early return what they return undisturbed."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import socket
import struct
import subprocess
import termios
import threading
import tty
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig import losses, paths
from mig.cell.lease import Lease
from mig.criu.hide_memory import read_areas
from mig.deputy import short_writes
from mig.deputy.transfer_ends import MAX_PIPE_SIZE
from mig.errors import CannotMove, MoveFailed
from mig.inspect import sandbox
from mig.kernel import procfs
from mig.memory import inject, injection_notes
from tests.support.kernel.blocked_writes import blocked, connection, data, no_earlier_losses, pipe, read, writer
from tests.support.kernel.deputy_lab import Start, Target, built, start
from tests.support.waiting import until

__all__ = ["built", "no_earlier_losses", "pipe", "start"]

@pytest.mark.parametrize("how", ["write", "writev"])
def test_what_a_pipe_can_have_room_for_is_written_at_once(start: Start, pipe: tuple[int, int], how: str) -> None:
    t = writer(start, pipe, how, 500_000)
    asyncio.run(short_writes.freeze(t.group))
    assert t.group.is_frozen() and procfs.status(t.pid).tracer == 0
    t.group.thaw()
    assert t.line() == "500000"
    assert read(pipe[0]) == data(500_000)


def test_the_freeze_waits_for_a_reader_where_there_is_no_room(start: Start, pipe: tuple[int, int]) -> None:
    fcntl.fcntl(pipe[1], fcntl.F_SETPIPE_SZ, MAX_PIPE_SIZE)
    t = writer(start, pipe, "write", 3_000_000)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(read(pipe[0])))
    reader.start()
    asyncio.run(short_writes.freeze(t.group, timeout=60))
    assert t.group.is_frozen()
    t.group.thaw()
    assert t.line() == "3000000"
    reader.join()
    assert got == [data(3_000_000)]


def test_the_beginning_of_tracking_ends_no_write_early(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "write", 900_000)
    memory = [(a.mapping.start, a.mapping.end) for a in read_areas(t.pid)]
    begun = inject.track({t.pid: memory})[t.pid]
    assert not isinstance(begun, str)
    os.close(begun[0])
    assert t.line() == "900000"
    assert read(pipe[0]) == data(900_000)


def test_a_write_that_is_partly_read_and_stalls_tells_what_it_has_written(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "write", 3_000_000)
    first = read(pipe[0], 4096)
    with pytest.raises(MoveFailed, match=f"returned {4096 + MAX_PIPE_SIZE} of 3000000 bytes"):
        asyncio.run(short_writes.freeze(t.group, timeout=0.1))
    assert t.group.is_frozen() and procfs.status(t.pid).tracer == 0
    t.group.thaw()
    assert t.line() == str(4096 + MAX_PIPE_SIZE)
    assert len(losses.take()) == 1
    assert first + read(pipe[0]) == data(4096 + MAX_PIPE_SIZE)


def stop_by(how: str, t: Target) -> None:
    if how == "injector":
        begun = inject.track({t.pid: [(a.mapping.start, a.mapping.end) for a in read_areas(t.pid)]})[t.pid]
        assert not isinstance(begun, str)
        os.close(begun[0])
    elif how == "freeze":
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
    else:

        async def thaw() -> None:
            t.group.freeze()
            short_writes.thaw(t.group)
            await short_writes.wait_for_background()

        asyncio.run(thaw())


PRODUCER = """
import os, sys
w, data = int(sys.argv[1]), bytes(i * 7 % 251 for i in range(100_000))
if not os.fork():  # it has the pipe too, like a shell
    sys.stdin.read()
    os._exit(0)
print("up", flush=True)
print(*{os.writev(w, [data[:30_001], b"", data[30_001:]]) for _ in range(30)}, flush=True)
"""


@pytest.mark.parametrize("how", ["freeze", "injector", "thaw"])
def test_a_writer_with_a_stalled_reader_can_be_stopped_again_and_again(start: Start, pipe: tuple[int, int], how: str) -> None:
    t, got = start(PRODUCER, str(pipe[1]), pass_fds=[pipe[1]], stdin=subprocess.PIPE), b""
    os.close(pipe[1])
    for _ in range(7):
        until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr == 20, "in its write")
        stop_by(how, t)
        got += read(pipe[0], 5000)
    assert got + read(pipe[0], 3_000_000 - len(got)) == data(100_000) * 30
    assert t.line() == "100000" and not losses.take()


def test_no_write_is_taken_back_while_another_writer_waits_for_room(start: Start, pipe: tuple[int, int]) -> None:
    fcntl.fcntl(pipe[1], fcntl.F_SETPIPE_SZ, MAX_PIPE_SIZE)
    os.write(pipe[1], bytes(MAX_PIPE_SIZE - 8192))
    t = writer(start, (pipe[0], os.dup(pipe[1])), "write", 100_000)
    other = writer(start, pipe, "write", 200_000)
    with pytest.raises(MoveFailed, match="returned 8192 of 100000 bytes"):
        asyncio.run(short_writes.freeze(t.group, timeout=0.1))
    t.group.thaw()
    assert read(pipe[0]) == bytes(MAX_PIPE_SIZE - 8192) + data(8192) + data(200_000)
    assert (t.line(), other.line()) == ("8192", "200000")


def test_a_move_is_refused_rather_than_cut_a_large_write_short(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "writev", 3_000_000)
    with pytest.raises(CannotMove, match="one write of 3000000 bytes"):
        asyncio.run(short_writes.wait_for_large([t.pid], timeout=0.1))
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(read(pipe[0])))
    reader.start()
    asyncio.run(short_writes.wait_for_large([t.pid], timeout=180))
    assert t.line() == "3000000"
    reader.join()
    assert got == [data(3_000_000)]


@pytest.mark.parametrize(("kind", "how"), [("tcp", "write"), ("tcp", "send"), ("unix", "sendmsg")])
def test_a_write_to_a_stalled_socket_is_completed(start: Start, kind: str, how: str) -> None:
    r, w = connection(kind)
    with r, w:
        size = w.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
        t = writer(start, (r.fileno(), os.dup(w.fileno())), how, 900_000)
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
        assert t.line() == "900000"
        assert w.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == size
        assert read(r.fileno(), 900_000) == data(900_000)


@pytest.mark.parametrize("kind", ["tcp", "unix"])
def test_repeated_freezes_add_only_one_write_to_a_stalled_socket(start: Start, kind: str) -> None:
    r, w = connection(kind)
    with r, w:
        t, queued = start("import os\nprint('up', flush=True)\nwhile True: os.write(0, bytes(300_001))", stdin=w), []
        for _ in range(8):
            blocked(t, 1)
            stop_by("freeze", t)
            queued.append(int.from_bytes(fcntl.ioctl(w, termios.TIOCOUTQ, bytes(4)), "little"))
        assert max(queued) - queued[0] < 300_001


def test_the_rest_of_a_write_has_the_credentials_of_its_process(start: Start) -> None:
    r, w = connection("unix")
    with r:
        r.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        t = writer(start, (r.fileno(), w.detach()), "send", 400_000)
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
        assert t.line() == "400000"
        senders = set()
        while (got := r.recvmsg(1 << 16, 64))[0]:
            senders.add(struct.unpack("iII", got[1][0][2])[:2])
        assert senders == {(t.pid, 1000)}


@pytest.mark.parametrize("side", ["slave", "master", "/dev/tty"])
@pytest.mark.thorough
def test_a_write_to_a_terminal_is_refused_or_completed(start: Start, side: str) -> None:
    master, slave = os.openpty()
    tty.setraw(slave)
    r, w = (slave, master) if side == "master" else (master, slave)
    try:
        t = writer(start, (r, os.dup(w)), side, 90_000)
        with pytest.raises(CannotMove, match="one write of 90000 bytes to a terminal"):
            asyncio.run(short_writes.wait_for_large([t.pid], timeout=0.05))
        t.group.freeze()  # before the reader begins
        with ThreadPoolExecutor(1) as other:
            got = other.submit(read, r, 90_000)
            asyncio.run(short_writes.freeze(t.group, timeout=120))
            t.group.thaw()
            count = int(t.line())
            os.write(w, bytes(90_000 - count))  # a failure must not leave the reader waiting
            assert count == 90_000 and got.result() == data(90_000)
    finally:
        os.close(master)
        os.close(slave)


def test_a_receive_that_waits_for_all_is_completed(start: Start) -> None:
    r, w = connection("unix")
    with r, w:
        w.sendall(b"first ")
        code = "import socket; print('up', flush=True); print(socket.socket(fileno=0).recv(10, socket.MSG_WAITALL))"
        t = start(code, stdin=r)
        until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr == 45, "in its receive")
        t.group.freeze()
        w.sendall(b"half and more")
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
        assert t.line() == "b'first half'"


RANDOM = """
import os, select
fd, counts = os.open("/dev/urandom", os.O_RDONLY), set()
print("up", flush=True)
while not select.select([0], [], [], 0)[0] or not counts:
    counts.add(len(os.read(fd, 4 << 20)))
print(*counts, flush=True)
"""


def test_a_read_of_random_bytes_is_repeated(start: Start, pipe: tuple[int, int]) -> None:
    t = start(RANDOM, stdin=pipe[0])
    for _ in range(10):
        used = procfs.cpu_s(t.pid)
        until(lambda used=used: procfs.cpu_s(t.pid) > used, "it reads")
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
    os.close(pipe[1])
    assert t.line() == str(4 << 20)


@pytest.mark.thorough
def test_a_write_is_completed_although_the_move_is_cancelled(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "write", 3_000_000)
    first = read(pipe[0], 4096)  # so that the write cannot be undone

    async def cancel() -> bytes:
        freezing = asyncio.create_task(short_writes.freeze(t.group, timeout=120))
        await asyncio.sleep(0)
        assert freezing.cancel()
        await asyncio.wait([freezing])
        return await asyncio.to_thread(read, pipe[0])

    assert len(first + asyncio.run(cancel())) == 3_000_000
    assert t.line() == "3000000" and not losses.take()


@pytest.mark.parametrize(("size", "checked"), [(500_000, True), (3_000_000, False)])
@pytest.mark.thorough
def test_the_probe_for_a_sandbox_cuts_no_write_short(start: Start, pipe: tuple[int, int], size: int, checked: bool) -> None:
    t = writer(start, pipe, "no_new_privs", size)
    found = sandbox.shut_in(t.pid, procfs.status(t.pid))
    assert len(read(pipe[0])) == size
    assert found == ("" if checked else sandbox.BY[sandbox.WRITES])


TCP_INQ = 36
RECEIVER = """
import socket
print("up", flush=True)
receive = lambda n: (lambda data, control, *_: (data, [kind for _, kind, _ in control]))(*s.recvmsg(n, 64, socket.MSG_WAITALL))
s = socket.socket(fileno=0)
print(first := receive(10), flush=True)
print(receive(10 - len(first[0])), flush=True)
"""


@pytest.mark.parametrize("kind", ["unix", "tcp"])
@pytest.mark.thorough
def test_a_receive_with_a_control_buffer_is_completed(start: Start, kind: str) -> None:
    r, w = connection(kind)
    with r, w:
        if kind == "tcp":
            r.setsockopt(socket.IPPROTO_TCP, TCP_INQ, 1)
        w.sendall(b"first ")
        select.select([r], [], [])
        t = start(RECEIVER, stdin=r)
        blocked(t, 47)
        t.group.freeze()
        w.sendall(b"half")
        asyncio.run(short_writes.freeze(t.group, timeout=120))
        t.group.thaw()
        assert t.line() == repr((b"first half", [TCP_INQ] * (kind == "tcp")))


@pytest.mark.thorough
def test_a_receive_leaves_descriptors_to_its_process_and_is_reported(start: Start) -> None:
    r, w = connection("unix")
    with r, w:
        w.sendall(b"first ")
        t = start(RECEIVER, stdin=r)
        blocked(t, 47)
        t.group.freeze()
        socket.send_fds(w, [b"half"], [w.fileno()])
        with pytest.raises(short_writes.CutShort):
            asyncio.run(short_writes.freeze(t.group, timeout=0.05))
        t.group.thaw()
        assert (t.line(), t.line()) == ("(b'first ', [])", f"(b'half', [{socket.SCM_RIGHTS:d}])")


def test_a_write_is_completed_when_a_lease_is_renewed(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "write", 500_000)

    async def pause() -> None:
        lease = Lease(t.group, 0, lambda: False)
        for lease.paused in (True, False):
            lease.enforce()
            until(lambda: t.group.is_frozen() == lease.paused, "the freezer has followed")
        await short_writes.wait_for_background()

    asyncio.run(pause())
    assert t.line() == "500000"
    assert read(pipe[0]) == data(500_000)


@pytest.mark.thorough
def test_a_write_that_the_injector_cuts_short_after_the_move_was_cancelled_is_reported(
    start: Start, pipe: tuple[int, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MIG_RUN", str(tmp_path))
    monkeypatch.setattr(paths, "RUN", tmp_path)
    t = writer(start, pipe, "write", 3_000_000)
    read(pipe[0], 4096)  # so that the write cannot be undone
    memory = [(a.mapping.start, a.mapping.end) for a in read_areas(t.pid)]

    async def cancelled() -> list[str]:
        with ThreadPoolExecutor(1) as other:
            with contextlib.suppress(asyncio.CancelledError), injection_notes.Reader([t.pid]).checked():
                tracked = other.submit(inject.track, {t.pid: memory})
                until(lambda: procfs.state(t.pid) in ("t", "Z"), "the injector has stopped it")
                raise asyncio.CancelledError
            await short_writes.wait_for_background()
            reported, begun = losses.take(), tracked.result()[t.pid]
        if not isinstance(begun, str):
            os.close(begun[0])
        return reported

    (loss,) = asyncio.run(cancelled())
    assert f"returned {t.line()} of 3000000 bytes" in loss
