"""What the tests of moves share: moving, a servant process to look out of, an interactive shell to type into."""

from __future__ import annotations

import ast
import io
import json
import os
import re
import select
import signal
import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pyte
import pytest
from omtools.moslab import enter

from mig.errors import MigError
from tests.support.waiting import PATIENCE, some

GUESTS = Path(__file__).parents[2] / "guests"
PYTHON = "/usr/bin/env python3 -S"
COUNT = f"{PYTHON} {GUESTS}/count.py"
USERS = some([(0,), (1000,)], (1000,))
"""Whose process is moved; root's in `make soak`."""


def migrate(lab: Any, pid: int, to: str, *, node: str = "n1", mode: str = "auto") -> dict[str, Any]:
    """Move it, which must succeed; what ``migrate --json`` would print.  ``node`` is home.

    An ordinary user's process goes between nodes that take in what real ones do by default."""
    lab.admit_as_real(lab.path(node, f"/proc/{pid}").stat().st_uid != 0)
    try:
        result: dict[str, Any] = lab.ask(node, "migrate", wait=PATIENCE, pid=pid, to=to, mode=mode)["result"]
    except MigError as e:
        pytest.fail(f"migrate {pid} {to}: {e.lines()}")
    assert result["to"] == (node if to == "home" else to), result
    return result


def where(lab: Any, pid: int, node: str = "n1") -> str:
    """The node on which it runs, by home's mosps; "" when mosps does not know it."""
    return next((str(r["where"]) for r in lab.guests(node) if r["pid"] == pid and r["home"] == node), "")


def node_of(lab: Any, pid: int) -> str:
    """The node of the lab in which a process of this machine runs; "" for none.  A guest has its host's cgroup, if not its network."""
    try:
        path = Path(f"/proc/{pid}/cgroup").read_text().rpartition("\n0::/")[2].strip().split("/")
    except (FileNotFoundError, ProcessLookupError):
        return ""
    return path[1] if len(path) > 1 and path[0] == Path(lab.lab.cgroup.path).name else ""


class Servant:
    """A process on n1 that evaluates lines of Python: what a guest sees and does.  Pipes connect it with the test."""

    def __init__(
        self, lab: Any, uid: int = 1000, *, env: dict[str, str] | None = None, cwd: str = "/", wrapper: Sequence[str] = ()
    ) -> None:
        """``wrapper`` is a command that starts it in a sandbox, which has only the system's Python."""
        self.lab = lab
        take, self._to = os.pipe()
        self._from, give = os.pipe()
        for fd in (take, give):
            os.fchown(fd, uid, uid)  # as if its user's shell had made them
        self._read = self._warnings = b""
        argv = [*wrapper, "/usr/bin/python3", "-S", str(GUESTS / "servant.py")]
        env = {**enter.environment(), **(env or {})}
        try:
            self.running = enter.Running(lab.lab, lab.lab.node("n1"), argv, user=str(uid), stdio=[take, give, give], env=env, cwd=cwd)
        finally:
            os.close(take)
            os.close(give)
        self.pid = self.running.pid

    def ask(self, expression: str) -> Any:
        """The value of an expression there."""
        self.begin(expression)
        return self.answer()

    def do(self, statements: str) -> None:
        """Execute statements there."""
        os.write(self._to, json.dumps(["do", statements]).encode() + b"\n")
        self.answer()

    def begin(self, expression: str) -> None:
        """As ``ask``, without waiting for the answer."""
        os.write(self._to, json.dumps(["ask", expression]).encode() + b"\n")

    def answered(self) -> bool:
        """Whether the answer to ``begin`` has come."""
        return bool(select.select([self._from], [], [], 0)[0])

    def answer(self) -> Any:
        """The answer to ``begin``; a failure there is one here."""
        deadline = time.monotonic() + PATIENCE
        while b"\n" not in self._read:
            assert select.select([self._from], [], [], max(0.0, deadline - time.monotonic()))[0], f"no answer; so far {self._read!r}"
            got = os.read(self._from, 1 << 16)
            assert got, f"the guest ended, its last words: {self._read.decode()}"
            self._read += got
        line, _, self._read = self._read.partition(b"\n")
        if line.startswith(b"mosrun: "):  # about a part that has exited
            self._warnings += line + b"\n"
            return self.answer()
        ok, value = json.loads(line)
        assert ok, value
        return None if value is None else ast.literal_eval(value)

    def last_words(self) -> str:
        """All further output, up to its end, after the warnings that came between its answers."""
        while True:
            assert select.select([self._from], [], [], PATIENCE)[0], f"it has not ended; so far {self._read!r}"
            if not (got := os.read(self._from, 1 << 16)):
                return (self._warnings + self._read).decode()
            self._read += got

    def move(self, to: str) -> dict[str, Any]:
        """Move it."""
        return migrate(self.lab, self.pid, to)

    def end(self) -> int:
        """No more input: it ends by itself; the status as in ``$?``."""
        if self._to >= 0:
            os.close(self._to)
            self._to = -1
        return enter.exit_status(self.running.wait())

    def wait(self) -> int:
        """Its end by other means; the status as in ``$?``."""
        return enter.exit_status(self.running.wait())

    def close(self) -> None:
        """Kill it if it runs, and also its other processes if it is a guest."""
        if self.running.status is None:
            self.running.kill(signal.SIGKILL)
            self.running.wait()
            with suppress(MigError, OSError):  # its node is off
                self.lab.kill_survivors("n1")
        self.running.close()
        for fd in (self._to, self._from):
            if fd >= 0:
                os.close(fd)


def own_server(serve: str) -> str:
    """Statements that fork a child with a listening unix socket ``server``, which does ``serve``; ``name`` leads to it, ``connected()`` is
    a connection, ``say(c, data)`` sends by one and returns what comes."""
    return f"""
name = f"/tmp/own-{{os.getpid()}}/sock"
os.mkdir(os.path.dirname(name), 0o700)
r, w = os.pipe()
if not os.fork():
    server = socket.socket(socket.AF_UNIX)
    server.bind(name)
    server.listen()
    os.write(w, b"x")
{textwrap.indent(serve, "    ")}
os.read(r, 1)
def say(c, data):
    c.send(data)
    return c.recv(100)
def connected():
    c = socket.socket(socket.AF_UNIX)
    c.connect(name)
    return c
"""


@contextmanager
def servant(lab: Any, uid: int = 1000, **kwargs: Any) -> Iterator[Servant]:
    """A servant for the time of a with block."""
    s = Servant(lab, uid, **kwargs)
    try:
        s.ask("0")
        yield s
    finally:
        s.close()


def unmirrored_port(port: int) -> str:
    """Return an expression for a TCP socket that keeps listeners from ``port``, except its user's with SO_REUSEPORT.

    It is connected to itself, so cells do not mirror it.
    """
    reuse = "_s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)"
    return f"[_s := socket.socket(), {reuse}, _s.bind(('', {port})), _s.connect(('127.0.0.1', {port}))][0]"


class Shell:
    """An interactive bash on a real terminal of n1."""

    PROMPT = "@@ "

    def __init__(self, lab: Any, uid: int = 1000, **kwargs: Any) -> None:
        self.lab = lab
        kwargs = {"dimensions": (40, 250)} | kwargs  # wide: bash would wrap a long line
        self.c = lab.pty("n1", ["bash", "--norc", "--noprofile", "-i"], uid, **kwargs)
        self.seen = io.StringIO()
        self.c.logfile_read = self.seen
        self.c.sendline(f"bind 'set enable-bracketed-paste off'; PS1='{self.PROMPT}'; cd /tmp")
        self.c.expect_exact(f"cd /tmp\r\n{self.PROMPT}")

    def type(self, line: str) -> None:
        """A command line; consumes its echo."""
        self.c.sendline(line)
        self.c.expect_exact(f"{line}\r\n")

    def expect(self, pattern: str) -> re.Match[str]:
        """Wait for output; the match."""
        self.c.expect(pattern)
        match = self.c.match
        assert isinstance(match, re.Match)
        return match

    def prompt(self) -> str:
        """Wait for the prompt; what came before it."""
        self.c.expect_exact(self.PROMPT)
        return str(self.c.before)

    def run(self, line: str) -> str:
        """A command to its end; its output."""
        self.type(line)
        return self.prompt()

    def start(self, line: str, pattern: str = r"^pid (\d+)\r\n") -> int:
        """A command that tells its pid."""
        self.type(line)
        return int(self.expect(pattern)[1])

    def status(self) -> int:
        """``$?``."""
        return int(self.run("echo $?"))


def numbers(text: str, separator: str = "\n") -> int:
    """How many numbers, which must be 0, 1, 2 … each on its line and nothing else."""
    got = text.split(separator)
    assert got[-1] == "", f"the last line is not whole: {got[-3:]}"
    wrong = [(i, x) for i, x in enumerate(got[:-1]) if x != str(i)]
    assert not wrong, f"{len(wrong)} wrong lines, first (index, text): {wrong[:5]}"
    return len(got) - 1


def file_text(lab: Any, path: str, node: str = "n1") -> str:
    """Content of a file of the node; "" when there is none."""
    try:
        return str(lab.path(node, path).read_text())
    except FileNotFoundError:
        return ""


def wait_text(lab: Any, path: str, *, when: Callable[[str], bool] = bool) -> str:
    """Wait until a file of n1 has such content."""
    return str(lab.wait_for(lambda: (t := file_text(lab, path)) and when(t) and t, f"content of {path}"))


def screen_of(session: Any, columns: int, lines: int) -> Callable[[str], None]:
    """A terminal for a full-screen program; returns what waits until a text is on it."""
    screen = pyte.Screen(columns, lines)
    stream = pyte.Stream(screen)

    def until(text: str) -> None:
        end = time.monotonic() + PATIENCE
        while not any(text in line for line in screen.display):
            assert time.monotonic() < end, "\n".join([f"never seen: {text}", *screen.display])
            stream.feed(session.read_nonblocking(65536, timeout=PATIENCE))

    return until
