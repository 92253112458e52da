"""``python -m omdiscd.balance.exec_watch --fd N --program JSON`` catches the steps that execute one program, until omdiscd closes N.

The first packet on N reports that the watch is set. Each further one has the PID of a step and the link of its offer
(:mod:`mig.migration.redirect_exec`). Every exec of the program here waits for our fanotify permission, so this process never waits for
omdiscd, and its main thread for nothing else.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import threading
from functools import partial
from typing import NamedTuple

from mig import logs, paths, process_names, spawn
from mig.homefs.threads import Once
from mig.kernel import openers, procfs
from mig.kernel.ready import readable
from mig.migration import redirect_exec
from omdiscd.moves import job_table

log = logging.getLogger(__name__)

_ATTACH_S = 0.02
"""Seconds for which an exec waits for its tracer."""
_MAX_WORD = 256


class Program(NamedTuple):
    """A user, a real path, and the first arguments, which tell the scripts of an interpreter and the commands of a tool apart."""

    uid: int
    path: str
    words: list[str]

    @classmethod
    def of(cls, pid: int) -> Program:
        """Return what process ``pid`` runs. A one-letter option counts with its value, as in ``python -m``. Raises ``OSError``."""
        words = [os.fsdecode(word[:_MAX_WORD]) for word in procfs.cmdline(pid)[1:3]]
        has_value = bool(words) and len(words[0]) == 2 and words[0].startswith("-")
        return cls(procfs.status(pid).uids[0], os.readlink(f"/proc/{pid}/exe"), words[: 1 + has_value])


def _is_step(pid: int, uid: int) -> bool:
    """Return whether ``pid`` is a descendant of a job whose steps may be placed, and has not just been told to start at home."""
    with contextlib.suppress(OSError, ValueError):  # it was killed, or is outside our PID namespace
        job = job_table.above(pid, job_table.load())
        if job is not None and job.has_free_steps and job.uid == uid and procfs.stat(pid).num_threads == 1:
            return not os.path.samefile(f"/proc/{pid}/exe", paths.libexec() / redirect_exec.PROGRAM)
    return False


def _offer(pid: int, program: Program, allow: Once, is_allowed: threading.Event, daemon: socket.socket) -> None:
    def let_exec() -> None:
        allow()
        is_allowed.set()

    try:
        if (link := redirect_exec.redirect(pid, let_exec, lambda: Program.of(pid) == program)) is not None:
            with link:
                socket.send_fds(daemon, [b"%d" % pid], [link.fileno()])  # atomic: a packet
    except OSError as e:
        log.info("process %d starts at home: %s", pid, e)
    finally:
        let_exec()


def _can_watch(path: str) -> bool:
    """The kernel opens the program as root for each event, and would deny the exec if a file server squashes root."""
    with contextlib.suppress(OSError):
        if redirect_exec.resolve_roots_path(path) == path:
            with open(path, "rb") as file:
                return openers.filesystem(file.fileno()) in openers.OWN
    return False


def main() -> None:
    """Serve until omdiscd closes its socket."""
    given = spawn.options()
    logs.to_stderr(who="exec watch")
    program, daemon = Program(*json.loads(given["--program"])), socket.socket(fileno=int(given["--fd"]))
    daemon.setblocking(False)
    if not _can_watch(program.path):
        return
    with contextlib.closing(openers.Openers()) as events:
        events.watch(program.path, openers.FAN_OPEN_EXEC_PERM)
        with contextlib.suppress(ConnectionError):
            daemon.send(b"ready")  # atomic: a packet
        while daemon not in readable(daemon, events.fd):
            for e in events.read():
                allow = Once(partial(events.allow, e.fd))
                if _is_step(e.pid, program.uid):
                    threading.Thread(target=_offer, args=(e.pid, program, allow, is_allowed := threading.Event(), daemon)).start()
                    is_allowed.wait(_ATTACH_S)
                allow()


if __name__ == "__main__":
    process_names.run_main(main)
