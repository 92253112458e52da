"""``python -m mig.agent.main --pid P``: the home agent of process P, started by omdiscd. ``MIG_NODE`` describes this node as JSON.

With ``--recover MOVE`` instead, it resolves a move that an agent has left unfinished. ``--faults`` enables the fault points of tests.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Awaitable

from mig import faults, logs, paths, process_names, spawn
from mig.errors import MigError
from mig.kernel import oom, priority
from mig.kernel.cgroup import leave_unit
from mig.migration.journal import LOST_STATUS
from mig.model import NodeInfo
from mig.trust import links

_FIRST_MOVE = ("mig.agent.fileserver", "mig.deputy.convert_main", "mig.criu.dump_helper")
"""The helpers that every first move to another node needs."""
_PREFORKED_S = 5.0
"""Seconds for which they wait. A later move forks its own."""


async def _dismiss_later(work: Awaitable[None]) -> None:
    asyncio.get_running_loop().call_later(_PREFORKED_S, spawn.dismiss)
    try:
        await work
    finally:
        spawn.dismiss()


def main() -> int:
    """Run one agent until its guest has ended, or recover the process of an agent that died in the middle of a first move."""
    given = spawn.options("--faults")
    move = given.get("--recover", "")
    pid = 0 if move else int(given["--pid"])
    logs.to_stderr(who=f"agent {pid}" if pid else "recovery")
    logs.about(move)
    faults.enabled = "--faults" in given or os.environ.get("MIG_FAULTS") == "1"
    leave_unit()
    oom.protect()
    if pid:
        priority.ordinary()
    paths.make_run_dirs()
    try:
        from mig.agent.move.crash_recovery import recover

        if move:
            return LOST_STATUS if asyncio.run(recover(move)) == "ended" else 0
        else:
            from mig.agent.agent import Agent
            from mig.agent.move.crash_recovery import unfinished_moves

            spawn.prefork(*_FIRST_MOVE)
            for unfinished in unfinished_moves(pid):
                asyncio.run(recover(unfinished))  # an earlier agent died in the middle of this move
            with contextlib.suppress(OSError):  # the first connection tries again, and reports the error to the user
                links.start()  # it initializes OpenSSL while the process is inspected
            node = NodeInfo.from_map(json.loads(os.environ["MIG_NODE"]))
            asyncio.run(_dismiss_later(Agent(pid, node).run()))
    except MigError as e:
        print("\n".join(e.lines()), file=sys.stderr)
        return e.exit_code
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
