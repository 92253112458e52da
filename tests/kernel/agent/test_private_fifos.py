"""The agent holds and watches a named pipe that only its user may open, as on NFS with root_squash."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from mig.agent.resources.fifos import NamedPipes
from mig.kernel import syscalls
from tests.support.waiting import PATIENCE


def test_a_write_is_noticed(tmp_path: Path) -> None:
    os.mkfifo(path := str(tmp_path / "pipe"), 0o600)
    os.chown(path, 1000, 1000)

    async def watch(fd: int) -> str:
        syscalls.keep_capabilities(syscalls.CAPS_OF_IDS)
        opened = asyncio.Queue[str]()
        pipes = NamedPipes(opened.put_nowait, lambda: (1000, 1000, ()))
        try:
            await pipes.leave([os.getpid()])
            pipes.settle(arrived=True)
            os.write(fd, b"x")
            return await asyncio.wait_for(opened.get(), PATIENCE)
        finally:
            pipes.close()

    with open(path, "r+b", buffering=0) as pipe, ThreadPoolExecutor(1) as pool:
        assert pool.submit(asyncio.run, watch(pipe.fileno())).result() == path
