"""``sendfile``, ``splice``, ``copy_file_range`` and ``sendmmsg`` return at a freeze what they return undisturbed."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import fcntl
import mmap
import os
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig import losses
from mig.cell.lease import Lease
from mig.deputy import short_writes
from mig.errors import CannotMove
from mig.kernel import portable, procfs, uffd
from tests.support.kernel.blocked_writes import blocked, connection, data, no_earlier_losses, pipe, read
from tests.support.kernel.deputy_lab import Start, Target, built, start
from tests.support.waiting import until

__all__ = ["built", "no_earlier_losses", "pipe", "start"]

COPIER = """
import ctypes, fcntl, os, signal, sys
how, n = sys.argv[1], int(sys.argv[2])
file, (r, w) = os.open(sys.argv[3], os.O_RDONLY), os.pipe()
fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, 1 << 20)
os.write(w, os.pread(file, 900_000, 0))
os.setuid(1000)
print("up", flush=True)
calls = {"offset": lambda: os.sendfile(0, file, 0, n), "position": lambda: os.sendfile(0, file, None, n)}
print(calls.get(how, lambda: os.splice(r, 0, n))(), *signal.pthread_sigmask(signal.SIG_BLOCK, []), flush=True)
"""


@pytest.mark.parametrize(("kind", "how", "n"), [("tcp", "offset", 800_000), ("unix", "position", 1 << 30), ("tcp", "splice", 1 << 20)])
def test_sendfile_and_splice_to_a_stalled_socket_are_completed(start: Start, tmp_path: Path, kind: str, how: str, n: int) -> None:
    (tmp_path / "file").write_bytes(data(900_000))
    r, w = connection(kind)
    with r, w:
        t = start(COPIER, how, str(n), str(tmp_path / "file"), stdin=w)
        blocked(t, 275 if how == "splice" else 40)
        asyncio.run(short_writes.freeze(t.group, timeout=120))
        assert t.group.is_frozen() and procfs.status(t.pid).tracer == 0
        t.group.thaw()
        n = min(n, 900_000)
        assert t.line() == str(n)
        assert read(r.fileno(), n) == data(n)


@pytest.mark.thorough
def test_a_sendfile_that_nobody_reads_is_refused_or_tells_what_it_has_sent(start: Start, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(content := os.urandom(8 << 20))
    r, w = connection("unix")
    with r:
        with w:
            t = start(COPIER, "position", str(len(content)), str(tmp_path / "file"), stdin=w)
        blocked(t, 40)
        with pytest.raises(CannotMove, match=f"sends {len(content)} bytes to a socket"):
            asyncio.run(short_writes.wait_for_large([t.pid], timeout=0.05))
        with pytest.raises(short_writes.CutShort) as cut:
            asyncio.run(short_writes.freeze(t.group, timeout=0.1))
        t.group.thaw()
        count = int(t.line())
        assert f"returned {count}," in cut.value.message and read(r.fileno()) == content[:count]


FILE_COPIER = """
import os, select, sys
source, sink, counts = os.memfd_create("source"), os.memfd_create("sink"), set()
os.write(source, content := os.urandom(1 << 16) * 256)
print("up", flush=True)
while not select.select([0], [], [], 0)[0] or not counts:
    os.ftruncate(sink, os.lseek(sink, 0, os.SEEK_SET))
    counts.add(os.sendfile(sink, source, 0, 16 << 20) if sys.argv[1] == "sendfile" else os.copy_file_range(source, sink, 16 << 20, 0))
print(*counts, os.pread(sink, 32 << 20, 0) == content, flush=True)
"""


@pytest.mark.parametrize("how", ["sendfile", "copy_file_range"])
@pytest.mark.thorough
def test_a_copy_between_files_is_completed(start: Start, pipe: tuple[int, int], how: str) -> None:
    t = start(command=["/usr/bin/python3", "-c", FILE_COPIER, how], stdin=pipe[0])
    for _ in range(10):
        used = procfs.cpu_s(t.pid)
        until(lambda used=used: procfs.cpu_s(t.pid) > used, "it copies")
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
    os.close(pipe[1])
    assert t.line() == f"{16 << 20} True"


MESSAGES = """
import ctypes, struct, sys
count, size = map(int, sys.argv[1:])
buffers = [ctypes.create_string_buffer(b"%d" % i, size) for i in range(count)]
vectors = [ctypes.create_string_buffer(struct.pack("QQ", ctypes.addressof(b), size)) for b in buffers]
headers = ctypes.create_string_buffer(b"".join(struct.pack("16xQQ32x", ctypes.addressof(v), 1) for v in vectors))
print("up", flush=True)
print(ctypes.CDLL(None).sendmmsg(0, headers, count, 0), flush=True)
"""


@pytest.mark.thorough
def test_sendmmsg_is_completed(start: Start) -> None:
    r, w = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with r, ThreadPoolExecutor(1) as other:
        with w:
            t = start(MESSAGES, "1000", "4096", stdin=w)
        blocked(t, 307)
        t.group.freeze()  # before the reader begins
        got = other.submit(lambda: [int(m.rstrip(b"\0")) for m in iter(lambda: r.recv(4096), b"")])
        try:
            asyncio.run(short_writes.freeze(t.group, timeout=120))
        finally:
            t.group.thaw()
        assert t.line() == "1000" and got.result() == list(range(1000))


@pytest.mark.thorough
def test_a_message_that_sendmmsg_has_sent_in_part_is_reported(start: Start) -> None:
    r, w = connection("unix")
    with r, w:
        t = start(MESSAGES, "1", "900000", stdin=w)
        blocked(t, 307)
        with pytest.raises(short_writes.CutShort):
            asyncio.run(short_writes.freeze(t.group, timeout=0.05))


@contextlib.contextmanager
def inode_locked(fd: int) -> Iterator[None]:
    """Keep other writers of the file in state D, by a write whose buffer waits for a userfaultfd."""
    with mmap.mmap(-1, uffd.PAGE, mmap.MAP_PRIVATE) as page, ThreadPoolExecutor(1) as other:
        address = ctypes.addressof(ctypes.c_char.from_buffer(page))
        faults = ctypes.CDLL(None).syscall(323, os.O_CLOEXEC)  # userfaultfd
        try:
            fcntl.ioctl(faults, uffd.UFFDIO_API, struct.pack("QQQ", uffd.UFFD_API, 0, 0))
            fcntl.ioctl(faults, uffd.UFFDIO_REGISTER, struct.pack("QQQQ", address, uffd.PAGE, uffd.UFFDIO_REGISTER_MODE_MISSING, 0))
            written = other.submit(os.pwrite, fd, page, 0)
            os.read(faults, uffd.MESSAGE)
            yield
        finally:
            os.close(faults)
        assert written.result() == uffd.PAGE


SENDER = """
import os
os.write(source := os.memfd_create("source"), os.urandom(4 << 20))
print("up", flush=True)
print(os.sendfile(0, source, 0, 4 << 20), os.pread(0, 8 << 20, 0) == os.pread(source, 8 << 20, 0), flush=True)
"""


def test_a_sendfile_that_still_waits_for_its_file_is_completed_when_a_lease_is_renewed(start: Start) -> None:
    """A guest's calls wait like this while its home is unreachable."""

    async def pause(sink: int) -> Target:
        with inode_locked(sink):
            t = start(command=["/usr/bin/python3", "-c", SENDER], stdin=sink)
            blocked(t, 40)
            lease = Lease(t.group, 0, lambda: False)
            for lease.paused in (True, False):
                lease.enforce()
        until(lambda: lease.enforce() or not lease.is_frozen, "the guest is resumed")
        await short_writes.wait_for_background()
        return t

    with open(portable.memfd_create("sink"), "rb") as sink:
        assert asyncio.run(pause(sink.fileno())).line() == f"{4 << 20} True"
    assert losses.take() == []
