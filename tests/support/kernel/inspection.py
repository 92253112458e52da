"""Returns the reasons why a test process cannot move."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

from mig.inspect.facts import gather
from mig.kernel import procfs
from tests.support.waiting import until

PRELUDE = "import os, sys, time, socket, ctypes, mmap, fcntl, select\nlibc = ctypes.CDLL(None, use_errno=True)\n"


@contextlib.contextmanager
def running(code: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """A Python process that has run ``code``, says so by its name ``ready``, and waits; ended, with its group, on the way out."""
    said = "\nlibc.prctl(15, b'ready')\ntime.sleep(600)"
    # no stdio of the test's own: pytest captures into files that are shared with it
    standard = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL} | options
    p = subprocess.Popen(["/usr/bin/python3", "-I", "-S", "-c", PRELUDE + code + said], start_new_session=True, **standard)
    try:
        eventually(lambda: procfs.comm(p.pid) == "ready", "the process did not come up")
        yield p
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(p.pid, signal.SIGKILL)
        p.wait()
        for stream in (p.stdin, p.stdout, p.stderr):
            if stream is not None:
                stream.close()


def eventually(holds: Callable[[], bool], otherwise: str) -> None:
    until(holds, otherwise)


def reasons_of(code: str, **options: Any) -> list[str]:
    with running(code, **options) as p:
        return gather(p.pid).reasons
