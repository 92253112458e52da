"""TLS in the process itself: what it makes of a connection is what a relay makes of one, whichever is at the other end; and memory that
travels that way arrives as it is, or not at all."""

from __future__ import annotations

import mmap
import os
import random
import socket
import ssl
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from mig import binaries, native, paths, timeouts, wire
from mig.kernel import portable
from mig.memory import frames
from mig.memory.frames import PAGE, Kind
from mig.memory.pager.store import PageStore
from mig.memory.pager.stream import Stream
from mig.memory.source.fingerprints import Fingerprints
from mig.memory.source.sender import Sender
from mig.memory.source.store import Store
from mig.trust import direct, links, relay_control, store
from mig.trust.direct import Connection, Direct
from mig.trust.signed_handshake import SignedHandshake
from tests.support.waiting import until

Pair = tuple[Connection, Connection]
TOKEN = b"t" * 32


@pytest.fixture(autouse=True)
def me(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """This process is node 1, and knows itself."""
    monkeypatch.setattr(paths, "TRUST", tmp_path / "trust")
    monkeypatch.setattr(links, "_store", None)
    monkeypatch.setattr(timeouts.STRANGER, "seconds", 0.3)
    direct._context.cache_clear()
    links.known().write([(1, "n1", store.make_identity())])
    yield
    relay_control.stop()
    direct._context.cache_clear()


def connect(*, client: bool = True, server: bool = True) -> Pair:
    """Both ends of a connection, each of this version or of one that cannot sign."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        accepted = other.submit(lambda: (partial(direct.answer, token=TOKEN) if server else links.answer)(listener.accept()[0]))
        where = listener.getsockname()
        ours: Connection = direct.dial(1, *where, TOKEN if server else None, timeout=10) if client else links.dial(1, *where)
        return ours, accepted.result()[0]


@pytest.mark.parametrize(("client", "server"), [(True, True), (True, False), (False, True)])
def test_messages_floods_and_ends_pass_in_both_directions(client: bool, server: bool) -> None:
    a, b = connect(client=client, server=server)
    assert isinstance(a, Direct) == isinstance(b, Direct) == (client and server)
    flood = random.Random(1).randbytes(3 << 20)

    def take(s: Connection) -> bool:
        return wire.recv_exact(s, len(flood)) == flood

    wire.send(a, op="there")
    assert wire.recv(b) == {"op": "there"}
    with ThreadPoolExecutor(2) as others:  # each end is read while the other thread writes to it
        taken = [others.submit(take, s) for s in (a, b)]
        a.sendall(flood)
        b.sendall(flood)
        assert all(t.result() for t in taken)
    b.shutdown(socket.SHUT_WR)  # half an end: the other direction goes on
    with pytest.raises(EOFError):
        wire.recv(a)
    a.sendall(b"still")
    a.shutdown(socket.SHUT_WR)
    b.shutdown(socket.SHUT_WR)  # once more changes nothing
    assert wire.recv_exact(b, 5) == b"still"
    with pytest.raises(EOFError):
        wire.recv(b)
    a.close()
    b.close()


def test_who_is_not_the_node_that_was_meant_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        accepted = other.submit(lambda: direct.answer(listener.accept()[0], TOKEN))
        with pytest.raises(links.Stranger, match="that of n1"):
            direct.dial(2, *listener.getsockname(), TOKEN, timeout=10)
        accepted.result()[0].close()
        links.known().write([])
        accepted = other.submit(lambda: direct.answer(listener.accept()[0], TOKEN))
        with pytest.raises(links.Stranger, match="not known"):
            direct.dial(1, *listener.getsockname(), TOKEN, timeout=10)
        with pytest.raises(links.Stranger):
            accepted.result()


def test_who_speaks_no_tls_or_says_nothing() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as s, pytest.raises(wire.WireError, match="no encrypted connection"):
            s.sendall(b"GET / HTTP/1.0\r\n\r\n")
            direct.answer(listener.accept()[0], TOKEN)
        with pytest.raises(TimeoutError):
            direct.dial(1, *listener.getsockname(), TOKEN, timeout=0.2)


def test_nothing_there_is_no_end_and_a_look_takes_nothing() -> None:
    a, b = connect()
    b.setblocking(False)
    with pytest.raises(BlockingIOError):
        b.recv(1)
    b.settimeout(0.01)
    with pytest.raises(TimeoutError):
        b.recv(1)
    a.sendall(b"xy")
    b.settimeout(None)
    assert b.recv(1, socket.MSG_PEEK) == b"x" and b.recv(2) == b"xy"
    ended = threading.Thread(target=b.shutdown, args=(socket.SHUT_RDWR,))
    ended.start()
    assert not b.recv(1), "whoever waits is told"
    ended.join()


class Memory:
    """Pages of this process: noise, but for some that are zero."""

    def __init__(self, pages: int, zero: set[int]) -> None:
        self.map = mmap.mmap(-1, pages * PAGE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        for n in range(pages):
            self.map[n * PAGE : (n + 1) * PAGE] = bytes(PAGE) if n in zero else random.Random(n).randbytes(PAGE)
        self.start = native.address(memoryview(self.map))

    def ranges(self, *pieces: tuple[int, int]) -> list[tuple[int, int]]:
        return [(self.start + a * PAGE, self.start + b * PAGE) for a, b in pieces]


def receive(stream: Stream, kept: PageStore, until: Callable[[frames.Kind], bool] = lambda kind: kind is Kind.ALL) -> None:
    """As a pager does before the guest runs."""
    while True:
        kept.bytes += stream.keep(kept.plain())
        for f in stream.frames():
            if f.kind is Kind.STORE:
                kept.put(f.process, f.addr, f.payload)
            elif until(f.kind):
                return


def test_memory_that_is_carried_is_in_the_store_as_it_was() -> None:
    zero = {0, 7, 8, 300, 1023}
    memory, (here, there) = Memory(1024, zero), connect()
    there.setblocking(False)
    sender, known, kept = Store(Sender(here)), Fingerprints(), PageStore()
    with ThreadPoolExecutor(1) as other:
        received = other.submit(receive, Stream(there), kept)
        whole = sender.carry(known, os.getpid(), 3, memory.ranges((0, 100), (200, 201), (203, 1024)))
        assert whole is not None and whole.bytes == (100 + 1 + 821 - len(zero)) * PAGE < whole.wire
        assert whole.there == memory.ranges((1, 7), (9, 100), (200, 201), (203, 300), (301, 1023))
        memory.map[50 * PAGE] ^= 1
        again = sender.carry(known, os.getpid(), 3, memory.ranges((0, 100)))
        assert again is not None and again.bytes == PAGE and again.there == memory.ranges((1, 7), (9, 100))
        here.sendall(frames.note(Kind.ALL))
        received.result()
    assert kept.bytes == whole.bytes + PAGE
    contents = bytearray(PAGE)
    for start, end in whole.there:
        for at in range(start, end, PAGE):
            kept.read(3, at, memoryview(contents))
            assert contents == memory.map[at - memory.start : at - memory.start + PAGE]
    kept.close()


@pytest.mark.parametrize("waits", [0, 8])
def test_scattered_pages_arrive_although_nothing_follows_them(waits: int) -> None:
    memory, (here, there) = Memory(8, set()), connect()
    there.setblocking(False)
    stream, sizes = Stream(there), []
    with open(portable.memfd_create("store"), "rb") as store:
        assert stream.keep({0: store.fileno()}, waits=waits) == 0
        Store(Sender(here)).carry(Fingerprints(), os.getpid(), 0, memory.ranges((0, 1), (2, 3), (7, 8)))
        until(lambda: sizes.append(stream.keep({0: store.fileno()}, waits=waits)) or sum(sizes) == 3 * PAGE, "all three pages")
        assert os.pread(store.fileno(), PAGE, memory.start + 7 * PAGE) == memory.map[7 * PAGE :]


def test_what_is_not_mapped_any_more_is_left_out() -> None:
    here, _ = connect()
    memory = Memory(4, set())
    done = Store(Sender(here)).carry(Fingerprints(), os.getpid(), 0, [*memory.ranges((0, 2)), (PAGE, 2 * PAGE), *memory.ranges((2, 4))])
    assert done is not None and done.there == memory.ranges((0, 2))


HEAD = struct.Struct("<QIHBB")


@pytest.mark.parametrize(
    "lie",
    [
        HEAD.pack(PAGE, (1 << 20) + PAGE, 0, Kind.STORE, 0),  # too long
        HEAD.pack(1 << 63, PAGE, 0, Kind.STORE, 0) + bytes(PAGE),  # no such address
        HEAD.pack(PAGE, PAGE, 0, 99, 0),  # no such kind
        HEAD.pack(PAGE, PAGE, 0, Kind.STORE, 0) + bytes(100),  # cut off
    ],
)
def test_a_stream_that_lies_or_breaks_is_refused(lie: bytes) -> None:
    here, there = connect()
    assert isinstance(there, Direct)
    there.setblocking(False)
    kept = PageStore()
    kept.put(0, 0, memoryview(b"x" * PAGE))
    here.sendall(HEAD.pack(8 * PAGE, PAGE, 0, Kind.STORE, 0) + b"y" * PAGE + lie)
    here.close()
    with pytest.raises((OSError, EOFError, ValueError, OverflowError)):
        receive(Stream(there), kept)
    for addr, letter in ((0, b"x"), (PAGE, b"\0"), (8 * PAGE, b"y")):
        contents = bytearray(PAGE)
        kept.read(0, addr, memoryview(contents))
        assert contents == letter * PAGE
    kept.close()


def client_hello() -> bytes:
    out = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), out, server_hostname="n1").do_handshake()
    return out.read()


def test_root_does_not_answer_a_hello_without_the_token() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as s:
        SignedHandshake(s, b"another token", 60).sendall(client_hello())
        with pytest.raises(wire.WireError, match="not signed"):
            direct.answer(listener.accept()[0], TOKEN)
        assert not s.recv(1)


@pytest.mark.parametrize("reply", ["plain", "reflected", "another token"])
def test_root_does_not_parse_a_reply_without_the_token(reply: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        dialed = other.submit(lambda: direct.dial(1, *listener.getsockname(), TOKEN, timeout=60))
        with listener.accept()[0] as s:
            hello = SignedHandshake(s, TOKEN, 60).receive()
            if reply == "plain":
                s.sendall(hello)
            else:
                SignedHandshake(s, TOKEN if reply == "reflected" else b"another", 60).sendall(hello)
            with pytest.raises(wire.WireError, match="not signed"):
                dialed.result()


def test_a_damaged_hello_from_a_holder_of_the_token_is_refused() -> None:
    chance, hello = random.Random(1), client_hello()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for _ in range(50):
            damaged = bytearray(hello[: chance.randrange(len(hello) // 2, 2 * len(hello))])
            damaged[chance.randrange(len(damaged))] ^= 0xFF
            with socket.create_connection(listener.getsockname()) as s:
                SignedHandshake(s, TOKEN, 60).sendall(bytes(damaged))
                s.shutdown(socket.SHUT_WR)
                with pytest.raises(wire.WireError, match="no encrypted connection"):
                    direct.answer(listener.accept()[0], TOKEN)


@pytest.mark.thorough
def test_all_of_this_under_the_sanitizers(tmp_path: Path) -> None:
    sources = [f for f in binaries.sources("pages.so") if f.suffix == ".c"]
    options = ["-shared", "-fPIC", "-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    subprocess.run(["gcc", *options, "-o", tmp_path / "pages.so", *sources, "-lssl", "-lcrypto"], check=True)
    (tmp_path / "relay").symlink_to(paths.libexec() / "relay")
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    env = os.environ | {"MIG_LIBEXEC": str(tmp_path), "LD_PRELOAD": runtime, "ASAN_OPTIONS": "detect_leaks=0"}
    # ASan refuses RTLD_DEEPBIND, and its runtime for gcc 12 crashes at random where vm.mmap_rnd_bits is 32
    run = "import os, sys, pytest; os.RTLD_DEEPBIND = 0; del os.environ['LD_PRELOAD']; sys.exit(pytest.main())"
    tests = [__file__, "-s", "--noconftest", "-p", "no:cacheprovider", f"--basetemp={tmp_path}/tests", "-k", "not sanitizers"]
    r = subprocess.run(["setarch", "-R", sys.executable, "-c", run, *tests], env=env, capture_output=True, text=True, check=False)
    assert r.returncode == 0 and "Sanitizer" not in r.stderr and "runtime error" not in r.stderr, r.stdout + r.stderr


FORKED_HELLOS = """
import ctypes, os, sys
from mig import native
from mig.trust import direct
direct.warm_up()
for _ in range(3):
    if not os.fork():
        lib, hello = native.library(), ctypes.create_string_buffer(4096)
        session = lib.direct_begin(lib.direct_prepare(sys.argv[1].encode()), -1, 0)
        lib.direct_handshake(session, b"", 0, hello)
        lib.direct_flight(session, hello, len(hello))
        print(hello.raw[11:43].hex(), flush=True)
        os._exit(0)
    os.wait()
"""


def test_forks_after_the_warm_up_have_different_client_randoms() -> None:
    randoms = subprocess.check_output([sys.executable, "-c", FORKED_HELLOS, store.pem()], env={})  # without the sanitizers' library
    assert len(set(randoms.split())) == 3
