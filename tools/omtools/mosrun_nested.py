"""``mosrun`` inside a guest: has home split this process off its guest, before it executes the command."""

from __future__ import annotations

import json
import os
from typing import Any, NoReturn

from mig import timeouts
from mig.errors import MigError
from mig.kernel import libc
from mig.kernel.fullio import write_all
from omtools.client import Client


def place(flags: dict[str, Any]) -> None:
    """Register this process as a job at home, and return once it runs on the node that ``flags`` ask for. Raises :class:`MigError`.

    A process with a connection to home cannot be split off, so an orphan makes the request, and answers through a pipe.
    """
    pid, (r, w) = os.getpid(), os.pipe()
    if not (child := os.fork()):
        _ask(pid, flags, w)
    os.close(w)
    with open(r, "rb") as answer:
        try:
            os.waitpid(child, 0)
        except ChildProcessError:  # SIGCHLD is ignored, so the kernel has reaped it
            pass
        text = answer.read()
    if not text:
        raise MigError("the request to its home was interrupted")
    if error := json.loads(text):
        raise MigError.from_wire(error)


def _ask(pid: int, flags: dict[str, Any], answer: int) -> NoReturn:
    try:
        if not os.fork():
            os.closerange(0, answer)  # what it kept open would count as shared with the command
            libc.close_range(answer + 1)
            error = None
            try:
                with Client() as client:
                    client.call("job", wait=timeouts.PLACED() * 10, pid=pid, flags=flags, nested=True)
            except MigError as e:
                error = e.to_wire()
            write_all(answer, json.dumps(error).encode())
    finally:
        os._exit(0)
