"""Make a file server lose inotify events."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import procfs
from tests.support.waiting import until


@contextlib.contextmanager
def overflow(server: int, watched: Path) -> Iterator[None]:
    """Stop the file server and fill its queue with events of the directory ``watched``."""
    files = [watched / "noise-1", watched / "noise-2"]
    os.kill(server, signal.SIGSTOP)
    try:
        until(lambda: all(procfs.stat(int(tid)).state == "T" for tid in os.listdir(f"/proc/{server}/task")))
        for n in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) + 1):
            files[n % 2].touch()
        yield
    finally:
        os.kill(server, signal.SIGCONT)
