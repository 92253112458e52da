"""The frozen children of a process that has left home."""

from __future__ import annotations

import asyncio
import signal
import subprocess

from mig.agent.move.held_memory import HeldMembers


def test_several_callers_end_them_at_once() -> None:
    """The guest's end and the arrival of its memory both do; one used to remove the cgroup under the other."""

    async def end(members: HeldMembers, turns: int) -> None:
        await asyncio.sleep(turns / 4000)
        await members.end()

    async def all_end(members: HeldMembers) -> None:
        await asyncio.gather(*(end(members, turns) for turns in range(8)))

    for _ in range(20):
        with subprocess.Popen(["sleep", "1000"]) as child:
            try:
                members = HeldMembers([child.pid])
                asyncio.run(all_end(members))
                assert child.wait() == -signal.SIGKILL
                assert not members.group.exists()
            finally:
                child.kill()
