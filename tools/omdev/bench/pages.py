"""Profiles the path of a page during pre-copy, and compares its throughput with that of one encrypted stream.

``python -m omdev.bench.pages [MIB [RUNS]]`` needs no lab, only an idle process, a sender and a receiver. It reports CPU time, which
other load disturbs less than wall time, and compares the two rates within one run.
"""

from __future__ import annotations

import json
import mmap
import os
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

from mig import native
from mig.kernel import libc, uffd
from mig.memory import frames
from mig.memory.frames import PAGE, Kind
from mig.memory.pager.store import PageStore
from mig.memory.pager.stream import Stream
from mig.memory.source import dirty_pages
from mig.memory.source.fingerprints import Fingerprints
from mig.memory.source.precopy import Process
from mig.memory.source.reader import BATCH, Reader, batches
from mig.memory.source.rounds import Policy
from mig.memory.source.sender import Sender
from mig.memory.source.store import Store
from mig.memory.source.tracker import WriteTracker
from mig.trust import direct, links, store
from omdev.bench import table

_TOKEN = bytes(32)
READ, LOOK, SEND = "read from the process", "compare with what was sent", "encrypt and send"
RECEIVE, PLACE = "receive and decrypt", "put into the guest"
SOURCE, DESTINATION = "the source, all together", "the destination, until the freeze"
STREAM, WAY = "one encrypted stream, MB/s", "memory, MB/s"
STEPS = (READ, LOOK, SEND, SOURCE, RECEIVE, DESTINATION, PLACE)
Seen = dict[str, float]
"""Microseconds of CPU time per page for each step, and the two throughputs."""


def _us(seconds: float, mib: int) -> float:
    return seconds * 1e6 / ((mib << 20) // PAGE)


def _rate(mib: int, seconds: float) -> float:
    return (mib << 20) / 1e6 / seconds


# -- who is there beside the sender: each is this module with a word of its own ---------------------------------------------------------


def _stand(mib: int) -> None:
    """Be the source process: fill ``mib`` MiB with incompressible data and wait."""
    memory = mmap.mmap(-1, mib << 20, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    for _ in range(mib):
        memory.write(os.urandom(1 << 20))
    print(json.dumps(native.address(memoryview(memory))), flush=True)
    sys.stdin.read()


def _listen() -> socket.socket:
    listener = socket.create_server(("127.0.0.1", 0))
    print(json.dumps(listener.getsockname()[1]), flush=True)
    return listener.accept()[0]


def _hear() -> None:
    """Receive one plain encrypted stream, as the baseline."""
    connection, _ = direct.answer(_listen(), _TOKEN)
    buffer, began = bytearray(BATCH), time.process_time()
    while connection.recv_into(buffer):
        pass
    print(json.dumps(time.process_time() - began), flush=True)


def _keep() -> None:
    """Be the destination: store the arriving pages, then copy them into our own memory as if it were a guest's."""
    connection, _ = direct.answer(_listen(), _TOKEN)
    connection.setblocking(False)
    stream, kept, poll = Stream(connection), PageStore(), select.poll()
    poll.register(connection, select.POLLIN)
    complete, began = False, time.process_time()
    while not complete:
        if not stream.more:
            poll.poll()
        stream.keep(kept.plain())
        for f in stream.frames():
            if f.kind is Kind.STORE:
                kept.put(f.process, f.addr, f.payload)
            elif f.kind is Kind.STORED:
                kept.mark(f.process, f.addr, f.addr + f.length * PAGE)
            complete = f.kind is Kind.ALL
    arrived = time.process_time()
    print(json.dumps(arrived - began), flush=True)
    _place(kept)
    print(json.dumps(time.process_time() - arrived), flush=True)


def _place(kept: PageStore) -> None:
    buffer, guest = mmap.mmap(-1, BATCH), mmap.mmap(-1, kept.held, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    fd, start = libc.userfaultfd(dirty_pages.FLAGS), native.address(memoryview(guest))
    dirty_pages.enable(fd, 0)
    dirty_pages.register(fd, [(start, start + len(guest))], uffd.UFFDIO_REGISTER_MODE_MISSING)
    for r in kept.chunks(BATCH):
        size = r.end - r.start
        kept.read(r.process, r.start, memoryview(buffer)[:size])
        uffd.copy(fd, start, native.address(memoryview(buffer)), size)
        kept.forget(r.process, r.start, size)
        start += size
    os.close(fd)


# -- the sender -------------------------------------------------------------------------------------------------------------------------


class _Other:
    """A child process that runs one of the roles above; a context manager."""

    def __init__(self, word: str, *args: str) -> None:
        command = [sys.executable, "-m", __spec__.name, word, *args]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.pid = self._process.pid

    def __enter__(self) -> _Other:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def tells(self) -> Any:
        """Return the child's next line of output, parsed as JSON."""
        assert self._process.stdout is not None
        return json.loads(self._process.stdout.readline())


def _stream(mib: int) -> Seen:
    with _Other("hear") as other:
        line = direct.dial(1, "127.0.0.1", other.tells(), _TOKEN, timeout=10)
        piece, began, used = os.urandom(BATCH), time.monotonic(), time.process_time()
        for _ in range((mib << 20) // BATCH):
            line.sendall(piece)
        line.shutdown(socket.SHUT_WR)
        sent = time.process_time() - used
        received = other.tells()
        return {SEND: _us(sent, mib), RECEIVE: _us(received, mib), STREAM: _rate(mib, time.monotonic() - began)}


def _way(mib: int) -> Seen:
    with _Other("stand", str(mib)) as victim, _Other("keep") as other:
        start, pid = victim.tells(), victim.pid
        ranges = [(start, start + (mib << 20))]
        reader, known = Reader(), Fingerprints()
        used = [time.process_time()]
        for look in (False, True):
            for batch in batches(ranges):
                for addr, contents in reader.read(pid, batch):
                    if look:
                        known.split(0, addr, contents, keep=True)
            used.append(time.process_time())
        line = direct.dial(1, "127.0.0.1", other.tells(), _TOKEN, timeout=10)
        tracker = WriteTracker([Process(0, pid, ranges)], Store(Sender(line)), Policy(max_rounds=1))
        began, before = time.monotonic(), time.process_time()
        tracker.rounds()
        line.sendall(frames.note(Kind.STORED, 0, *ranges[0]) + frames.note(Kind.ALL))
        all_sent = time.process_time() - before
        arrived, took = other.tells(), time.monotonic() - began
        placed = other.tells()
        tracker.close()
    read = used[1] - used[0]
    return {
        READ: _us(read, mib), LOOK: _us(used[2] - used[1] - read, mib), SOURCE: _us(all_sent, mib),
        DESTINATION: _us(arrived, mib), PLACE: _us(placed, mib), WAY: _rate(mib, took),
    }  # fmt: skip


def _run(mib: int, runs: int) -> None:
    links.known().write([(1, "n1", store.make_identity())])
    for _ in range(runs):
        print(json.dumps(_stream(mib) | _way(mib)), flush=True)


def times(mib: int, runs: int) -> list[Seen]:
    """Return the measurements of ``runs`` runs with ``mib`` MiB."""
    with tempfile.TemporaryDirectory() as own:
        command = [sys.executable, "-m", __spec__.name, "run", str(mib), str(runs)]
        done = subprocess.run(command, env=os.environ | {"MIG_RUN": own}, stdout=subprocess.PIPE, text=True, check=True)
    return [json.loads(line) for line in done.stdout.splitlines()]


def report(found: list[Seen]) -> str:
    """Format the medians, and the page path's throughput relative to one encrypted stream in the same run."""
    body = [[step, f"{statistics.median(x[step] for x in found):.2f}"] for step in STEPS]
    body += [[rate, f"{statistics.median(x[rate] for x in found):.0f}"] for rate in (STREAM, WAY)]
    body.append(["the second beside the first", f"{statistics.median(x[WAY] / x[STREAM] for x in found):.2f}"])
    return table.table(["a page of 4 KiB", "µs of CPU"], body)


def main() -> None:
    """Run the benchmark or, in a child process, one of its roles."""
    match sys.argv[1:]:
        case ["stand", mib]:
            _stand(int(mib))
        case ["hear"]:
            _hear()
        case ["keep"]:
            _keep()
        case ["run", mib, runs]:
            _run(int(mib), int(runs))
        case [*numbers]:
            size, times_over = [*map(int, numbers), *(512, 7)[len(numbers) :]]
            print(report(times(size, times_over)))


if __name__ == "__main__":
    main()
