"""Puts a job that omdiscd restarts from a checkpoint back under the limits that it had.

It returns to its unit while that exists.  After a reboot, or on its guard, systemd gives it a scope in its user's slice with the same hard
limits.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from pathlib import Path

from mig import systemd, timeouts
from mig.agent.cgroups import Placement
from mig.kernel import hierarchies
from mig.kernel.cgroup import Cgroup, leave_unit
from mig.kernel.cgroup_limits import Limits

log = logging.getLogger(__name__)


async def place(pid: int, uid: int, was: Placement) -> str:
    """Move a process that has no children yet into the cgroups of ``was``. Return why the limits could not be restored, or ""."""
    leave_unit(pid)
    try:
        if groups := was.still_there():
            _join(pid, groups)
        elif systemd.booted():
            async with _scope(uid, was.limits) as groups:
                _join(pid, groups)
        elif was.limits.controllers:
            return "its cgroup is gone, and there is no systemd that would make another"
    except (OSError, TimeoutError) as e:
        log.warning("process %d runs outside of its unit: %r", pid, e)
        return f"it cannot be put into a cgroup: {e}"
    return ""


def _join(pid: int, groups: list[Path]) -> None:
    for group in groups:
        Cgroup(group).add(pid)


@contextlib.asynccontextmanager
async def _scope(uid: int, limits: Limits) -> AsyncIterator[list[Path]]:
    """Create a systemd scope with ``limits`` and yield its cgroups. A placeholder process keeps the scope alive during the block."""
    properties = [f"MemoryMax={limits.memory}", f"MemorySwapMax={limits.swap}"] if limits.memory else []
    properties += [f"TasksMax={limits.pids or 'infinity'}"] + ([f"CPUQuota={max(1, round(limits.cpus * 100))}%"] if limits.cpus else [])
    placeholder = await asyncio.create_subprocess_exec(
        "systemd-run", "--quiet", "--scope", "--collect", f"--slice=user-{uid}.slice", "--description=job restarted from a checkpoint",
        *(f"--property={p}" for p in properties), "/bin/sh", "-c", "echo ready; read _",
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    assert placeholder.stdout is not None
    try:
        output = b""
        while (line := await asyncio.wait_for(placeholder.stdout.readline(), timeouts.HELPER())) != b"ready\n":
            output += line
            if not line:
                raise OSError(f"systemd-run: {output.decode(errors='replace').strip()}")
        yield [g.path for g in hierarchies.of(placeholder.pid)]
    finally:
        with contextlib.suppress(ProcessLookupError):
            placeholder.kill()
        await placeholder.communicate()
