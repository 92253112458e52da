"""``python -m mig.agent.main --pid P``: the home agent of process P, started by omdiscd. ``MIG_NODE`` describes this node as JSON.

With ``--recover MOVE`` instead, it resolves a move that an agent has left unfinished. ``--faults`` enables the fault points of tests.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import sys
from collections.abc import Awaitable
from typing import TYPE_CHECKING

from mig import eventloop, faults, logs, paths, process_names, spawn, timeouts
from mig.errors import MigError
from mig.kernel import oom, priority, tracepoints
from mig.kernel.cgroup import leave_unit
from mig.migration import starter
from mig.migration.journal import LOST_STATUS
from mig.model import NodeInfo
from mig.pids import registry
from mig.standby import KEY, Standby
from mig.trust import links, relay_control

if TYPE_CHECKING:
    from mig.agent.agent import Parked

_FIRST_MOVE = ("mig.deputy.convert_main", "mig.criu.dump_helper")
"""The helpers that every first move to another node needs, beside the file server."""
_PREFORKED_S = 5.0
"""Seconds for which they wait. A later move forks its own."""


async def _dismiss_later(work: Awaitable[None]) -> None:
    asyncio.get_running_loop().call_later(_PREFORKED_S, spawn.dismiss)
    try:
        await work
    finally:
        spawn.dismiss()


def _serve(pid: int, link: socket.socket | None, parked: Parked | None, *, may_stand_by: bool) -> Parked | None:
    """Be the agent of process ``pid``. Return what it keeps if another guest may follow. ``link``: see :class:`HomeGuest`."""
    from mig.agent.agent import Agent
    from mig.agent.move.crash_recovery import recover, unfinished_moves

    logs.to_stderr(who=f"agent {pid}")
    logs.about("")
    spawn.prefork(*(["mig.agent.fileserver"] if parked is None else []), *(_FIRST_MOVE if link is None else ()))
    for unfinished in unfinished_moves(pid):
        eventloop.run(recover(unfinished))  # an earlier agent died in the middle of this move
    with contextlib.suppress(OSError):  # the first connection tries again, and reports the error to the user
        relay_control.start()  # it initializes OpenSSL while the process is inspected
    agent = Agent(pid, NodeInfo.from_map(json.loads(os.environ["MIG_NODE"])), link)
    eventloop.run(_dismiss_later(agent.run(parked, may_stand_by=may_stand_by)))
    return agent.parked


def _serve_all(given: dict[str, str] | None, standby: Standby) -> None:
    """Serve the first guest, and after it those that omdiscd hands over."""
    parked = None
    while given is not None:
        with socket.socket(fileno=int(given[starter.OPTION])) if starter.OPTION in given else contextlib.nullcontext() as link:
            parked = _serve(int(given["--pid"]), link, parked, may_stand_by=standby.is_offered)
        if parked is None or (relay := relay_control.lend()) is None:
            break
        files, listener, host = parked
        links.connect_ahead(host.id, host.addr, host.port, dead_after=timeouts.SILENCE(host.patience))
        control, listening = files.control.fileno(), listener.sock.fileno()
        kept = {*links.descriptors(), *registry.steering_fds, *tracepoints.descriptors()}
        given = standby.wait(
            given[KEY], fds={control, listening, *kept}, until=(control, relay),
            children=(files.proc.pid, relay_control.pid()), threads=("verdicts", registry.STEERING_THREAD),
            serve={listening: listener.accept},
        )  # fmt: skip
    if parked is not None:
        eventloop.run(parked.files.stop())


def main() -> int:
    """Run an agent until its last guest has ended, or recover the process of an agent that died in the middle of a first move."""
    given = spawn.options("--faults")
    faults.enabled = "--faults" in given or os.environ.get("MIG_FAULTS") == "1"
    leave_unit()
    oom.protect()
    paths.make_run_dirs()
    try:
        if move := given.get("--recover"):
            from mig.agent.move.crash_recovery import recover

            logs.to_stderr(who="recovery")
            logs.about(move)
            return LOST_STATUS if eventloop.run(recover(move)) == "ended" else 0
        priority.ordinary()
        _serve_all(given, Standby(given, starter.OPTION))
    except MigError as e:
        print("\n".join(e.lines()), file=sys.stderr)
        return e.exit_code
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
