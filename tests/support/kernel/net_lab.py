"""Machines that are network namespaces, each with an omdiscd, and cables between them."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from omtools.client import Client

from tests.support.waiting import PATIENCE, until

OMDISCD = str(Path(sys.prefix) / "bin" / "omdiscd")
FAST = "gossip_s = 0.2\nhello_s = 0.4\nsuspect_s = 1.0\ndead_s = 2.0\nspeed = 1.0\n"


class Machine:
    """A network namespace with an omdiscd and directories of its own, where the host name means 127.0.1.1, as Debian has it."""

    def __init__(self, base: Path, name: str) -> None:
        self.run = base / name
        self.run.mkdir()
        self.name, self.log = name, self.run / "log.txt"
        self.hosts = self.run / "hosts"
        self.hosts.write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        own = f"hostname {name} && mount --bind {self.hosts} /etc/hosts && ip link set lo up && echo made && exec sleep 1000"
        command = ["unshare", "--net", "--mount", "--uts", "sh", "-c", own]
        self.holder = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        assert self.holder.stdout is not None and self.holder.stdout.readline() == b"made\n"
        self.enter = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net", f"--mount=/proc/{self.holder.pid}/ns/mnt"]
        self.enter.append(f"--uts=/proc/{self.holder.pid}/ns/uts")
        self.daemon: subprocess.Popen[bytes] | None = None

    def ip(self, *args: str) -> None:
        subprocess.run([*self.enter, "ip", *args], check=True)

    def start(self, *args: str, config: str = "") -> None:
        (self.run / "omdiscd.toml").write_text(f'name = "{self.name}"\n{FAST}{config}')
        env = {**os.environ, "MIG_RUN": str(self.run / "mig"), "MIG_KEY": str(self.run.parent / "key")}
        command = [*self.enter, OMDISCD, "-n", "-c", str(self.run / "omdiscd.toml"), *args]
        with open(self.log, "ab") as out:
            self.daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env)

    def rows(self) -> dict[str, dict[str, Any]]:
        """What it knows of the nodes, by name; nothing while it is not up, or starts anew."""
        try:
            with Client(self.run / "mig" / "control.sock") as c:
                return {n["name"]: n for n in c.call("status")["nodes"]}
        except Exception:
            return {}

    def row(self, name: str) -> dict[str, Any]:
        """What it knows of one node, as soon as it does."""
        row: dict[str, Any] = until(lambda: self.rows().get(name), f"{self.name} knows {name}")
        return row

    def sees(self, **states: str) -> bool:
        return {n: r["state"] for n, r in self.rows().items()} == states

    def stop(self) -> None:
        if self.daemon:
            self.daemon.terminate()
            self.daemon.wait(PATIENCE)
            self.daemon = None

    def end(self) -> None:
        self.stop()
        with self.holder:
            self.holder.kill()


@contextlib.contextmanager
def laboratory(tmp_path: Path) -> Iterator[Callable[[str], Machine]]:
    """Makes machines that have one cluster key; all are gone at the end."""
    (tmp_path / "key").write_bytes(os.urandom(32))
    (tmp_path / "key").chmod(0o600)
    made: list[Machine] = []

    def make(name: str) -> Machine:
        made.append(Machine(tmp_path, name))
        return made[-1]

    try:
        yield make
    finally:
        for m in made:
            m.end()


def cable(a: Machine, card_a: str, b: Machine, card_b: str) -> None:
    a.ip("link", "add", card_a, "type", "veth", "peer", "name", card_b, "netns", str(b.holder.pid))
    a.ip("link", "set", card_a, "up")
    b.ip("link", "set", card_b, "up")
