"""A process that opens a guest's output pipe through /proc is noticed, also where fanotify cannot watch pipes."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess

import pytest

from mig.channels import late_writers
from mig.kernel import inotify


def refuse(*_: object) -> None:
    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


def warnings_after(script: str) -> list[str]:
    async def watch() -> None:
        writers = late_writers.LateWriters(warnings.append)
        writers.watch([write])
        subprocess.run(["sh", "-c", script, f"/proc/{os.getpid()}/fd/{write}"], pass_fds=[write], check=True)
        os.write(write, b"from the guest")
        writers.check()
        writers.close()

    warnings: list[str] = []
    read, write = os.pipe()
    try:
        asyncio.run(watch())
    finally:
        os.close(read)
        os.close(write)
    return warnings


@pytest.mark.parametrize("has_fanotify", [True, False])
def test_only_an_open_causes_a_warning(monkeypatch: pytest.MonkeyPatch, has_fanotify: bool) -> None:
    if not has_fanotify:
        monkeypatch.setattr(late_writers, "OpenWatcher", refuse)
    assert warnings_after("test -p $0") == []
    (warning,) = warnings_after("echo one > $0; echo two > $0")
    assert "has opened that pipe after the move" in warning


def test_so_does_a_pipe_that_cannot_be_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(late_writers, "OpenWatcher", refuse)
    monkeypatch.setattr(inotify, "Watcher", refuse)
    (warning,) = warnings_after(":")
    assert "cannot watch who opens that pipe" in warning
