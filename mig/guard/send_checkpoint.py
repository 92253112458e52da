"""``python -m mig.guard.send_checkpoint --kept DIR --number N --conn N --answer N``: send a checkpoint to the guard.

A child of the home agent, at low priority.  It reports on ``--answer`` with :class:`mig.messages.guard.Given`.
"""

from __future__ import annotations

import argparse
import os
import socket
from pathlib import Path

from mig import logs, process_names, timeouts, wire
from mig.checkpoints.disk import CheckpointDir
from mig.criu.opened_paths import opened
from mig.guard import replicate
from mig.guard.files import send
from mig.kernel import libc
from mig.messages.guard import Given, Ready
from mig.os_errors import explain_exception

_NICE = 10


def give(conn: socket.socket, kept: CheckpointDir, number: int) -> int:
    """Send the checkpoint ``number``, files first, and return the bytes sent.  The guard commits it once all has arrived."""
    conn.setblocking(True)
    conn.settimeout(timeouts.UNDOING())
    replicate.expect(conn, Ready)
    needs = [path for path, _ in opened(kept.directory / str(number) / "img")]
    files = send.send(conn, str(kept.directory), number, extra=needs, near=[kept.about().directory])
    return files.bytes + replicate.send(conn, kept, number)


def main() -> int:
    """Send one checkpoint and report the result to the agent."""
    p = argparse.ArgumentParser(prog="mig-giving", description="sends a checkpoint to the job's guard (started by the home agent)")
    p.add_argument("--kept", required=True, help="directory of the checkpoints")
    p.add_argument("--number", type=int, required=True, help="number of the checkpoint to send")
    p.add_argument("--conn", type=int, required=True, help="descriptor of the connection to the guard")
    p.add_argument("--answer", type=int, required=True, help="descriptor for the answer")
    a = p.parse_args()
    libc.pdeathsig()
    logs.to_stderr(who="to the guard")
    os.setpriority(os.PRIO_PROCESS, 0, _NICE)
    with socket.socket(fileno=a.conn) as conn, socket.socket(fileno=a.answer) as answer:
        try:
            said = Given(bytes=give(conn, CheckpointDir(Path(a.kept)), a.number))
        except Exception as e:  # whatever it is, the agent tells it
            said = Given(error=explain_exception(e).to_wire())
        wire.send(answer, **said.to_map())
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
