"""``python -m mig.agent.main --pid P``: the home agent of process P, started by omdiscd. ``MIG_NODE`` describes this node as JSON."""

from __future__ import annotations

import argparse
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
    p = argparse.ArgumentParser(prog="mig-agent", description="home agent of one guest (started by omdiscd)")
    what = p.add_mutually_exclusive_group(required=True)
    what.add_argument("--pid", type=int, help="the process to serve")
    what.add_argument("--recover", metavar="MOVE", help="a move that its agent left unfinished")
    p.add_argument("--faults", action="store_true", help="named fault points may be switched on (tests)")
    a = p.parse_args()
    logs.to_stderr(who=f"agent {a.pid}" if a.pid else "recovery")
    logs.about(a.recover or "")
    faults.enabled = a.faults or os.environ.get("MIG_FAULTS") == "1"
    leave_unit()
    oom.protect()
    if a.pid:
        priority.ordinary()
    paths.make_run_dirs()
    try:
        from mig.agent.move.crash_recovery import recover

        if a.recover:
            return LOST_STATUS if asyncio.run(recover(a.recover)) == "ended" else 0
        else:
            from mig.agent.agent import Agent
            from mig.agent.move.crash_recovery import unfinished_moves

            spawn.prefork(*_FIRST_MOVE)
            for move in unfinished_moves(a.pid):
                asyncio.run(recover(move))  # an earlier agent died in the middle of this move
            with contextlib.suppress(OSError):  # the first connection tries again, and reports the error to the user
                links.start()  # it initializes OpenSSL while the process is inspected
            node = NodeInfo.from_map(json.loads(os.environ["MIG_NODE"]))
            asyncio.run(_dismiss_later(Agent(a.pid, node).run()))
    except MigError as e:
        print("\n".join(e.lines()), file=sys.stderr)
        return e.exit_code
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
