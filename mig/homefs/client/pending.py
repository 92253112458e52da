"""Wait for the requests of a mount that no process waits for, before the mount is aborted."""

from __future__ import annotations

import asyncio
import os
import re

from mig.kernel import mounts, procfs, tracepoints

_NUMBER = re.compile(r"\d+")


def munmap_waits() -> bool:
    """Return whether munmap(2) and exit wait until home has the dirty pages. Before Linux 6.16 FUSE copies them and sends them later."""
    return [int(n) for n in _NUMBER.findall(os.uname().release)[:2]] >= [6, 16]


async def drain(device: int) -> None:
    """Wait until home has answered all requests of the mount with the number ``device``. Raises ``OSError``."""
    fd = mounts.open_in("fusectl", f"{tracepoints.kernel_device(device)}/waiting")
    try:
        while int(procfs.read(f"/proc/self/fd/{fd}")):  # each open reads the count once
            await asyncio.sleep(0.002)
    finally:
        os.close(fd)
