"""A machine on the lab's switch that is no node of the pool."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.waiting import PATIENCE, until

GUESTS = Path(__file__).parents[2] / "guests"


class Outsider:
    """A network namespace with an address of the lab's."""

    def __init__(self, lab: Any) -> None:
        self.home = lab.lab.node("n1").addr
        self.addr = f"{self.home.rpartition('.')[0]}.200"
        command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo made && exec sleep 100000"]
        self.holder = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        assert self.holder.stdout is not None and self.holder.stdout.readline() == b"made\n"
        self._in = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net"]
        self._started: list[subprocess.Popen[str]] = []
        self._switch = ["nsenter", f"--net={lab.lab.switch}", "ip", "link"]
        # always the same address of hardware, or the nodes would look for the one before it
        card = ["type", "veth", "peer", "name", "eth0", "address", "02:6d:6c:00:00:c8", "netns", str(self.holder.pid)]
        subprocess.run([*self._switch, "add", "outsider", *card], check=True)
        subprocess.run([*self._switch, "set", "outsider", "master", "br0", "up"], check=True)
        self.run(["ip", "addr", "add", f"{self.addr}/24", "dev", "eth0"])
        self.run(["ip", "link", "set", "eth0", "up"])

    def run(self, argv: Sequence[str]) -> str:
        """The output of a command there."""
        return subprocess.run([*self._in, *argv], check=True, text=True, capture_output=True, timeout=PATIENCE).stdout

    def start(self, argv: Sequence[str]) -> subprocess.Popen[str]:
        """A command there, with pipes."""
        process = subprocess.Popen([*self._in, *argv], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._started.append(process)
        return process

    def end(self) -> None:
        """Switch it off, with all that was started there: a test that has failed leaves them running."""
        # by itself its card would go some time after it, and the next one has the same name
        subprocess.run([*self._switch, "del", "outsider"], check=True)
        for p in (*self._started, self.holder):
            with p:
                p.kill()


class Clients:
    """``tests/guests/clients.py`` on that machine, who talk to a server at port ``port`` of n1."""

    def __init__(self, outsider: Outsider, port: int, connections: int, home: str = "") -> None:
        argv = ["python3", "-S", str(GUESTS / "clients.py"), home or outsider.home, str(port), str(connections)]
        self.outsider, self.port, self.process = outsider, port, outsider.start(argv)
        self._work = ("streamed", "new", *(["answers"] if connections > 1 else []))
        self.seen = self._line()

    def _line(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        seen: dict[str, Any] = json.loads(self.process.stdout.readline())
        assert not seen["wrong"], seen
        return seen

    def _ask(self) -> dict[str, Any]:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        return self._line()

    def all_go_on(self) -> None:
        """The stream gets on, questions are answered, new connections are taken, and nothing has been wrong."""
        before = self._ask()
        until(lambda: all(self._ask()[k] > before[k] for k in self._work), f"all go on; so far {before}")

    def end(self) -> dict[str, Any]:
        """Let all end their conversations; what was seen."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        seen = self._line()
        with self.process:
            pass
        return seen
