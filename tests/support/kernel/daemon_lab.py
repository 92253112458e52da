"""Two omdiscd on loopback, with directories of their own."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest
import zmq

from mig.errors import MigError
from tests.support.waiting import PATIENCE, until

OMDISCD = str(Path(sys.prefix) / "bin" / "omdiscd")


def free_port() -> int:
    """A port that is free on loopback for TCP and UDP, below those that the kernel gives away by itself."""
    for port in random.Random().sample(range(20000, 30000), 100):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            tcp.bind(("", port))
            udp.bind(("", port))
            return port
    raise OSError("no port is free")


PORT = free_port()
FAST = "gossip_s = 0.1\nhello_s = 0.3\nsuspect_s = 0.6\ndead_s = 1.2\nsample_s = 0.2\nspeed = 1.0\nallow_root_guests = true\n"


class Node:
    """One omdiscd with directories of its own."""

    def __init__(self, base: Path, name: str, config: str, *, key: bool = True, netns: int = 0) -> None:
        self.run = base / name
        self.run.mkdir(mode=0o755)
        self.config = self.run / "omdiscd.toml"
        self.config.write_text(f'name = "{name}"\n{FAST}{config}')
        self.key, self.netns, self.log = (base / "key" if key else base / "none"), netns, self.run / "log.txt"
        self.process: subprocess.Popen[bytes] | None = None
        self.notify: list[bytes] = []

    def start(self, *args: str, wait: bool = True) -> Node:
        env = {**os.environ, "MIG_RUN": str(self.run / "mig"), "MIG_KEY": str(self.key)}
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready, open(self.log, "ab") as out:
            ready.bind(str(self.run / "notify"))
            ready.settimeout(PATIENCE)
            env["NOTIFY_SOCKET"] = str(self.run / "notify")
            enter = ["nsenter", f"--net=/proc/{self.netns}/ns/net"] if self.netns else []
            self.process = subprocess.Popen([*enter, OMDISCD, "-n", "-c", str(self.config), *args], stdout=out, stderr=out, env=env)
            if wait:
                assert ready.recv(100) == b"READY=1"
        (self.run / "notify").unlink()
        return self

    def stop(self, sig: int = signal.SIGTERM) -> int:
        assert self.process
        self.process.send_signal(sig)
        status = self.process.wait(PATIENCE)
        self.process = None
        return status

    def ask(self, op: str, **m: Any) -> dict[str, Any]:
        """The last answer; raises its error."""
        return ask(self.run / "mig" / "control.sock", op, **m)

    def states(self) -> dict[str, str]:
        return {n["name"]: n["state"] for n in self.ask("status")["nodes"]}


def ask(path: Path, op: str, **m: Any) -> dict[str, Any]:
    with zmq.Context() as context, context.socket(zmq.DEALER) as s:
        s.setsockopt(zmq.LINGER, 0)
        s.setsockopt(zmq.RCVTIMEO, int(PATIENCE * 1000))
        s.connect(f"ipc://{path}")
        s.send(msgpack.packb({"v": 1, "id": 1, "op": op, **m}))
        while (a := msgpack.unpackb(s.recv())).get("more"):
            pass
    if not a["ok"]:
        raise MigError.from_wire(a["error"])
    return dict(a)


def refused(code: str, node: Node, **m: Any) -> str:
    """The words of the error that the order must give."""
    with pytest.raises(MigError) as e:
        node.ask("migrate", **m)
    assert e.value.code == code, e.value.lines()
    return "\n".join(e.value.lines())


def _reachable(directory: Path) -> Path:
    """With a cluster key; the other user of a test must reach the control sockets there."""
    (directory / "key").write_bytes(os.urandom(32))
    (directory / "key").chmod(0o600)
    for d in (directory, *directory.parents):
        if d.stat().st_mode & 0o001 == 0:
            d.chmod(d.stat().st_mode | 0o011)
    return directory


@contextlib.contextmanager
def _pair(base: Path, port: int) -> Iterator[tuple[Node, Node]]:
    config = f'port = {port}\nmulticast = ""\nseeds = ["127.0.0.1", "127.0.0.2"]\n'
    n1, n2 = (Node(base, f"n{i}", f'addr = "127.0.0.{i}"\n{config}') for i in (1, 2))
    try:
        n1.start()
        n2.start()
        until(lambda: n1.states() == n2.states() == {"n1": "alive", "n2": "alive"})
        yield n1, n2
    finally:
        for n in (n1, n2):
            if n.process:
                n.stop()


@pytest.fixture
def base(tmp_path: Path) -> Path:
    # sockets have short names
    return _reachable(tmp_path)


@pytest.fixture
def nodes(base: Path) -> Iterator[tuple[Node, Node]]:
    with _pair(base, PORT) as both:
        yield both


@pytest.fixture(scope="module")
def standing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Node]]:
    """As ``nodes``, for all tests of a module that leave them as they were."""
    with _pair(_reachable(tmp_path_factory.mktemp("standing")), free_port()) as both:
        yield both


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """A process that could move."""
    with subprocess.Popen(["sleep", "1000"], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as p:
        yield p
        p.kill()
