"""The relay as a process: its privileges, a peer that is another TLS program, and packets of a netfilter queue."""

from __future__ import annotations

import os
import pwd
import random
import resource
import select
import socket
import ssl
import struct
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from mig import paths, wire
from mig.kernel import libc, procfs
from mig.kernel.ready import readable
from mig.network import nft
from mig.network.queue import Queue
from mig.trust import links, relay_control, store
from tests.support.kernel.relays import both_builds
from tests.support.waiting import PATIENCE, until

pytestmark = both_builds
VNET = 10


@pytest.fixture(autouse=True)
def me(relay_build: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """This process is node 1, and knows itself."""
    monkeypatch.setattr(paths, "TRUST", tmp_path / "trust")
    monkeypatch.setattr(links, "_store", None)
    links.known().write([(1, "n1", store.make_identity())])
    yield
    relay_control.stop()


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        accepted = other.submit(lambda: links.answer(listener.accept()[0])[0])
        with links.dial(1, *listener.getsockname()) as a, accepted.result() as b:
            b.settimeout(PATIENCE)
            yield a, b


@pytest.mark.usefixtures("ends")
def test_it_has_no_privileges_and_belongs_to_no_user(relay_build: str) -> None:
    proc = Path(f"/proc/{relay_control.pid()}")
    status = {name: value.split() for name, _, value in (line.partition(":") for line in (proc / "status").read_text().splitlines())}
    (id_,) = {int(n) for n in status["Uid"] + status["Gid"]}
    assert id_ not in {user.pw_uid for user in pwd.getpwall()} and status["Groups"] == []
    assert {int(status[f"Cap{kind}"][0], 16) for kind in ("Inh", "Prm", "Eff", "Bnd", "Amb")} == {0}
    assert status["NoNewPrivs"] == ["1"]
    assert (proc / "mem").stat().st_uid == 0, "not dumpable"
    ours = int(Path("/proc/self/status").read_text().split("Seccomp_filters:")[1].split()[0])
    assert int(status["Seccomp_filters"][0]) == ours + (relay_build == "installed")
    for user in (1000, 65534):
        assert subprocess.run(["kill", "-0", str(relay_control.pid())], user=user, stderr=subprocess.DEVNULL).returncode == 1


def test_connections_leave_it_the_descriptors_for_a_barrier() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, limits[1]))
    try:
        relay_control.start()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener, select.epoll() as deputies:
        waiting = []
        for _ in range(110):  # their handshakes never end
            stack.enter_context(socket.create_connection(listener.getsockname()))
            with listener.accept()[0] as tcp:
                waiting.append(stack.enter_context(relay_control.hand_over(tcp, relay_control.SERVER)))
        ours, theirs = map(stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        relay_control.order_signals(theirs.fileno(), deputies.fileno())
        theirs.close()
        assert relay_control.carried(0) is None, "it has executed the earlier commands"
        assert not readable(ours, seconds=0), "it has kept the barrier's socket"
        assert waiting[-1].recv(1) == b"" and not readable(waiting[0], seconds=0)


def test_the_last_data_of_a_closed_connection_survives_a_message_of_the_peer() -> None:
    """The peer reads late, so the data is still in the sender's kernel, as after a lost packet. A reset would discard it."""
    context, data = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), bytes(20_000)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(store.pem())
    with socket.create_server(("127.0.0.1", 0)) as listener, context.wrap_socket(socket.socket()) as peer, ThreadPoolExecutor(1) as other:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        peer.settimeout(PATIENCE)
        accepted = other.submit(lambda: links.answer(listener.accept()[0])[0])
        peer.connect(listener.getsockname())
        with accepted.result() as ours:
            ours.sendall(data)
        closing_ends = ["ss", "-Htn", "state", "fin-wait-1", "sport", str(listener.getsockname()[1])]
        until(lambda: subprocess.check_output(closing_ends), "the relay has sent its FIN")
        peer.sendall(b"late")
        assert wire.recv_exact(peer, len(data)) == data
        relay = relay_control.pid()
        relay_control.stop()
        until(lambda: procfs.state(relay) in (None, "Z"), "the relay has closed the connection and exited")


@pytest.mark.parametrize("command", [b"k\n", b"K\n"], ids=["announced", "requested"])
def test_a_peer_updates_its_keys(command: bytes) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        argv = ["openssl", "s_client", "-connect", f"127.0.0.1:{listener.getsockname()[1]}", "-cert", str(store.pem()), "-brief"]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as peer:
            assert peer.stdin and peer.stdout and peer.stderr
            try:
                with links.answer(listener.accept()[0])[0] as ours:
                    for _ in range(3):
                        peer.stdin.write(command)
                        assert b"KEYUPDATE\n" in iter(peer.stderr.readline, b"")
                        peer.stdin.write(b"there\n")
                        assert wire.recv_exact(ours, 6) == b"there\n"
                        ours.sendall(b"back\n")
                        assert peer.stdout.readline() == b"back\n"
            finally:
                peer.kill()


def test_damaged_handshakes_harm_no_other_connection(ends: tuple[socket.socket, socket.socket]) -> None:
    chance = random.Random(1)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        dialled = other.submit(links.dial, 1, *listener.getsockname(), lasting=True)
        with listener.accept()[0] as s:
            head = wire.recv_exact(s, 5)
            hello = head + wire.recv_exact(s, int.from_bytes(head[3:]))
        assert isinstance(dialled.exception(), links.HungUp)
        for _ in range(200):
            damaged = bytearray(hello)
            damaged[chance.randrange(len(hello))] = chance.randrange(256)
            with socket.create_connection(listener.getsockname()) as s, pytest.raises(wire.WireError):
                s.sendall(damaged)
                s.shutdown(socket.SHUT_WR)
                links.answer(listener.accept()[0])
    ends[0].sendall(b"still")
    assert wire.recv_exact(ends[1], 5) == b"still"


class Network:
    """A network namespace with only a loopback device, in which UDP goes into a queue."""

    def __init__(self, parts: ExitStack) -> None:
        libc.unshare(libc.CLONE_NEWNET)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        self.queue = parts.enter_context(closing(Queue()))
        table = parts.enter_context(closing(nft.Table("test")))
        udp = nft.payload(nft.NETWORK, 9, 1), nft.compare(nft.EQ, bytes([socket.IPPROTO_UDP]))
        base = table.table(), table.chain("in", nft.PREROUTING)
        try:
            table.make([*base, table.rule("in", *udp, nft.queue(self.queue.number))])
        except FileNotFoundError:
            table.make([*base, table.rule("in", *udp, nft.old_queue(self.queue.number))])
        self.raw = [parts.enter_context(socket.socket(f, socket.SOCK_RAW, socket.IPPROTO_RAW)) for f in (socket.AF_INET, socket.AF_INET6)]
        self.udp = parts.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self._queues = os.open("/proc/thread-self/net/netfilter/nfnetlink_queue", os.O_RDONLY)
        parts.callback(os.close, self._queues)

    def waiting(self) -> int:
        return sum(int(line.split()[2]) for line in os.pread(self._queues, 4096, 0).splitlines())

    def carry(self, tunnel: socket.socket) -> int:
        number = relay_control.carry_queue(tunnel, self.queue.sock.fileno(), self.queue.number, [s.fileno() for s in self.raw], 1500)
        relay_control.pause(number, False)
        return number


@pytest.fixture
def network() -> Iterator[Network]:
    with ExitStack() as parts, ThreadPoolExecutor(1) as thread:  # the namespace is that thread's
        yield thread.submit(Network, parts).result()


def test_forwarded_packets_leave_their_queue(ends: tuple[socket.socket, socket.socket], network: Network) -> None:
    def forward(count: int) -> None:
        for n in range(count):
            network.udp.sendto(b"%4d" % n, ("127.0.0.1", 9))
            assert wire.recv_exact(ends[1], VNET + 20 + 8 + 4)[-4:] == b"%4d" % n

    tunnel = network.carry(ends[0])
    forward(1000)
    until(lambda: network.waiting() == 0, "the queue is empty")
    forward(3)
    relay_control.pause(tunnel, True)
    assert network.waiting() == 0, "what is released from now on has not been forwarded"


def test_malformed_packets_of_a_peer_harm_nothing(ends: tuple[socket.socket, socket.socket], network: Network) -> None:
    network.carry(ends[0])
    chance = random.Random(2)
    for _ in range(3000):
        size = chance.choice([40, 41, 48, 60, 61, 100, 200, 3000])
        p = bytearray(chance.randbytes(size))
        protocol = chance.choice([socket.IPPROTO_TCP, socket.IPPROTO_UDP, 253])
        if chance.random() < 0.5:
            p[:4], p[6:8], p[9], p[16:20] = struct.pack(">BBH", chance.randrange(0x45, 0x4B), 0, size), b"\0\0", protocol, b"\xc0\0\2\1"
        else:
            p[0], p[4:6], p[6], p[24:40] = 0x60, struct.pack(">H", size - 40), protocol, b"\x20\x01\x0d\xb8" + bytes(12)
        segment = chance.choice([0, 7, 1400, 65535])
        ends[1].sendall(struct.pack("<BBHHHH", chance.randrange(2), chance.choice([0, 1, 4]), 0, segment, 0, 0) + p)
    loopback = b"\x7f\0\0\1"
    ends[1].sendall(bytes(VNET) + struct.pack(">BBHIBBH4s4sHHHH4s", 0x45, 0, 32, 0, 64, 17, 0, loopback, loopback, 9, 9, 12, 0, b"last"))
    assert wire.recv_exact(ends[1], VNET + 32)[-4:] == b"last"
