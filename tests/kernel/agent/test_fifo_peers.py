"""A reader at home that misses a guest's named pipe is noticed, also where inotify cannot tell it from the file server."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from mig.agent.resources import fifo_peers
from mig.kernel import libc, procfs

_READ = """
import ctypes, os, sys
ctypes.CDLL(None).prctl(15, sys.argv[2].encode())
os.close(os.open(sys.argv[1], os.O_RDONLY | os.O_NONBLOCK)); print(flush=True); sys.stdin.read()
"""


@pytest.mark.parametrize(("name", "is_reported"), [("reader", True), ("mig-fileserver", False)])
def test_a_reader_is_noticed_before_linux_6_10(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, is_reported: bool) -> None:
    """The file server's open stands for one with O_PATH, which this kernel may not report."""
    monkeypatch.setattr(fifo_peers, "_READER_CLOSED", 0)
    os.mkfifo(pipe := str(tmp_path / "pipe"))
    losses: list[tuple[str, bool]] = []

    async def watch() -> None:
        peers = fifo_peers.FifoPeers(lambda: True, lambda key: False, lambda path: None, lambda *loss: losses.append(loss))
        try:
            peers.add(libc.identity(pipe), [pipe])
            with subprocess.Popen([sys.executable, "-Sc", _READ, pipe, name], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
                assert reader.stdout is not None and reader.stdout.readline()
                peers.read_events()
        finally:
            peers.close()

    asyncio.run(watch())
    assert losses == [(pipe, False)] * is_reported


def test_a_pipe_is_closed_before_the_guest_removes_it(tmp_path: Path) -> None:
    """NFS would rename it to .nfsXXXX."""
    os.mkfifo(pipe := str(tmp_path / "pipe"))

    async def watch() -> None:
        with contextlib.closing(fifo_peers.FifoPeers(lambda: True, lambda key: False, print, print)) as peers:
            for names in ([pipe], []):
                peers.add(libc.identity(pipe), names)
                assert (pipe in procfs.targets([os.getpid()])[os.getpid()].values()) == bool(names)

    asyncio.run(watch())
