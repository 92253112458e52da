"""The host's poll for a guest that waits for shared input."""

from __future__ import annotations

import asyncio
import resource
import subprocess

from mig.channels.gate import Gate
from tests.support.waiting import PATIENCE


def test_it_outlasts_a_shortage_of_descriptors() -> None:
    async def run(pid: int) -> int:
        granted: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        gate = Gate(lambda: [pid], lambda _pid, fd, _target: fd == 0, lambda: True, granted.set_result, PATIENCE, granted.cancel)
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            gate.ask()
            await asyncio.sleep(0.02)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        return await asyncio.wait_for(granted, PATIENCE)

    with subprocess.Popen(["dd", "bs=77", "status=none"], stdin=subprocess.PIPE) as reader:
        assert asyncio.run(run(reader.pid)) == 77
