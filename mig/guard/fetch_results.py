"""``python -m mig.guard.fetch_results --kept DIR WHAT``: the helper of home's omdiscd for a job with a guard.  It prints its result as
JSON.

* ``--to N``: roll home's files back to the checkpoint from which the guard took over, so that they are consistent.
* ``--fetch``: fetch the results of a job that has exited at the guard.
* ``--supply``: send files that the job waits for there and only home has.
* ``--complete``: before a restart here without a takeover, replace damaged checkpoints with the guard's.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mig import logs, process_names, timeouts, wire
from mig.checkpoints import home_files
from mig.checkpoints.disk import About, CheckpointDir
from mig.errors import MigError
from mig.guard import fetch_checkpoint, replicate, state
from mig.guard.files import results, send
from mig.guard.files.as_user import as_user
from mig.guard.job_output import apart_directory, open_output
from mig.kernel.fullio import write_all
from mig.messages import nodes
from mig.messages.guard import Output, Ready
from mig.os_errors import explain_exception
from mig.trust import links


def put_back(kept: CheckpointDir, number: int) -> dict[str, Any]:
    """Roll home's files back to the checkpoint ``number``.  ``conflicts`` in the result says why that was impossible."""
    undone = home_files.put_back(kept, number)
    if not undone.conflicts:
        kept.drop(n for n in kept.numbers() if n > number)  # their files are gone
    return {"files": undone.files, "conflicts": undone.conflicts, "doubts": undone.doubts}


def fetch(kept: CheckpointDir) -> dict[str, Any]:
    """Fetch the job's results and output.  ``conflicts`` lists paths that others have changed; the job's versions are below ``apart``."""
    about = kept.about()
    with _connected(about, lacks=False) as conn:
        apart = as_user(str(kept.directory), lambda: apart_directory(about))
        taken = results.take(conn, str(kept.directory), apart=apart)
        size = replicate.expect(conn, Output).size
        out = as_user(str(kept.directory), lambda: _write(about, _parts(conn, size))) if size else ""
    return {"files": taken.files, "bytes": taken.bytes, "conflicts": taken.conflicts, "apart": apart, "output": out}


def supply(kept: CheckpointDir) -> dict[str, Any]:
    """Send the files that the job waits for at its guard."""
    with _connected(kept.about(), lacks=True) as conn:
        return {"bytes": send.supply(conn, str(kept.directory)).bytes}


def complete(kept: CheckpointDir) -> dict[str, Any]:
    """Make sure that a usable checkpoint exists here.  ``fetched`` is its number if it came from the guard."""
    if fetch_checkpoint.usable(kept) is not None:
        return {}
    g = state.of(kept.about())
    assert g is not None
    return {"fetched": fetch_checkpoint.fetch(kept, g)}


def _connected(about: About, *, lacks: bool) -> socket.socket:
    """Connect to the job's guard and wait until it is ready for a transfer."""
    g = state.of(about)
    assert g is not None
    guard = g.node(g.guard)
    conn = links.dial(guard.id, links.addresses().of(guard.id) or guard.addr, guard.port)
    conn.settimeout(timeouts.UNDOING())
    wire.send(conn, **nodes.Fetch(job=g.job, lacks=lacks).to_map())
    replicate.expect(conn, Ready)
    return conn


def _parts(conn: Any, size: int) -> Iterator[bytes]:
    while size:
        part = wire.recv_exact(conn, min(size, 1 << 20))
        size -= len(part)
        yield bytes(part)


def _write(about: About, parts: Iterator[bytes]) -> str:
    """Append the job's output, all of it or nothing, to the file to which it would go after a restart of home; returns its path."""
    fd, path = open_output(about)
    try:
        size = os.fstat(fd).st_size
        try:
            for part in parts:
                write_all(fd, part)
            os.fsync(fd)
        except (OSError, EOFError):
            os.ftruncate(fd, size)  # the next attempt appends all of it again
            raise
    finally:
        os.close(fd)
    return path


def main() -> int:
    """Run the requested action and print its result as JSON."""
    p = argparse.ArgumentParser(prog="mig-coming-home", description="fetches a job's results from its guard (started by omdiscd)")
    p.add_argument("--kept", required=True, help="directory of the job's checkpoints here")
    what = p.add_mutually_exclusive_group(required=True)
    what.add_argument("--to", type=int, metavar="N", help="roll home's files back to this checkpoint")
    what.add_argument("--fetch", action="store_true", help="fetch the results")
    what.add_argument("--supply", action="store_true", help="send files that the job waits for")
    what.add_argument("--complete", action="store_true", help="fetch a checkpoint if none is usable")
    a = p.parse_args()
    logs.to_stderr(who="from the guard")
    kept = CheckpointDir(Path(a.kept))
    try:
        said = fetch(kept) if a.fetch else supply(kept) if a.supply else complete(kept) if a.complete else put_back(kept, a.to)
    except (MigError, OSError, EOFError) as e:
        said = {"error": explain_exception(e).to_wire()}
    print(json.dumps(said))
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
