"""A running process pool of Python's on n1 (``tests/guests/process_pool.py``), and a child that shares semaphores with a servant."""

from __future__ import annotations

import secrets
import textwrap
from typing import Any

from tests.support.lab.helpers import GUESTS, Servant, file_text

PYTHON = "/usr/bin/python3"
"""Debian's, which has joblib."""


class Pool:
    """The pool, once each of its ``workers`` has run a task. ``prefix`` is a command that starts it."""

    def __init__(self, lab: Any, kind: str, cpu_s: float = 0.0, prefix: str = "") -> None:
        self.lab, self.directory = lab, f"/tmp/pool-{secrets.token_hex(4)}"
        command = f"{PYTHON} {GUESTS}/process_pool.py {kind} {self.directory} {cpu_s}"
        self.shell = lab.spawn("n1", ["sh", "-c", f"export MOSRUN_IGNORE_CPU_TIME=1; {prefix} {command}; echo status $?"], 1000)
        lab.wait_for(lambda: len(self._workers()) == 3, "each worker has run a task")
        self.workers = self._workers()
        lab.spawned += [("n1", pid) for pid in (*lab.children("n1", self.shell), *self.workers)]

    def _workers(self) -> list[int]:
        return sorted(int(path.suffix[1:]) for path in self.lab.path("n1", self.directory).glob("did.*"))

    def done(self, worker: int) -> int:
        """The number of tasks that this worker has run."""
        return file_text(self.lab, f"{self.directory}/did.{worker}").count("\n")

    def wait_for_tasks(self, *workers: int) -> None:
        """Wait until each of these workers has run three more tasks."""
        due = {w: self.done(w) + 3 for w in workers}
        self.lab.wait_for(lambda: all(self.done(w) >= n for w, n in due.items()) or self._fail_if_ended(), "they run more tasks")

    def _fail_if_ended(self) -> None:
        assert self.lab.alive("n1", self.shell), self.lab.output("n1", self.shell)

    def wait(self) -> str:
        """Wait for the program's exit, and return its output."""
        self.lab.wait_for(lambda: not self.lab.alive("n1", self.shell), "the pool's program exits")
        return str(self.lab.output("n1", self.shell))

    def finish(self) -> None:
        """End the program, which must have had only right results."""
        self.lab.path("n1", f"{self.directory}/enough").touch()
        assert self.wait() == "0 wrong, each once: True\nstatus 0\n"


def child_of(s: Servant, shared: str, body: str) -> int:
    """Have the servant execute ``shared``, and fork a child that executes ``body``. Return the child's PID.

    ``mp`` is multiprocessing. The child can ``say(value)``, which the servant gets from ``heard()``.
    """
    s.do(f"""
import multiprocessing as mp, signal, traceback
{shared}
theirs, ours = mp.Pipe(False)
say, heard = ours.send, theirs.recv
if not (child := os.fork()):
    try:
        theirs.close(), os.close(0), say('started')
{textwrap.indent(textwrap.dedent(body), " " * 8)}
    except BaseException:
        say(traceback.format_exc())
    os._exit(0)
ours.close(), heard()
""")
    pid = int(s.ask("child"))
    s.lab.spawned.append(("n1", pid))
    return pid
