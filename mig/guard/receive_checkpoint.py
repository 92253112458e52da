"""``python -m mig.guard.receive_checkpoint --conn N --about N``: receive one checkpoint at the guard.  Started by omdiscd."""

from __future__ import annotations

import argparse
import fcntl
import logging
import os
import shutil
import socket

from mig import logs, process_names, wire
from mig.checkpoints.disk import KEPT, About, CheckpointDir
from mig.errors import MigError, MoveFailed
from mig.guard import replicate, state
from mig.guard.files.store import Replica
from mig.kernel import strictfs
from mig.messages.guard import Counts, Ready, Refused

log = logging.getLogger(__name__)


def take(conn: socket.socket, about: About) -> int:
    """Receive and commit a checkpoint with its files, and return its number.  Raises :class:`MigError`, ``OSError``, ``EOFError``."""
    g = state.of(about)
    assert g is not None
    kept = state.job(g.job)
    kept.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(kept.directory / state.LOCK, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # until one that came before is over
        if state.claims(g.job).taken:
            raise MoveFailed(f"{about.comm} ({about.pid}) was taken over here")
        kept.note(about)
        wire.send(conn, **Ready().to_map())
        store = Replica(kept.directory / "files")
        _settle(store, kept)
        store.receive(conn)
        number = replicate.receive(conn, kept, _room(kept))
        store.commit(number)
        kept.drop(n for n in kept.numbers() if n < kept.needed(KEPT))
        return number


def _settle(store: Replica, kept: CheckpointDir) -> None:
    """Finish a commit that a crash has interrupted: a tree of files is committed once its checkpoint's memory is complete too."""
    for number in reversed(kept.numbers()):
        if number == store.mark:
            return
        if strictfs.exists(store.directory / str(number)):
            store.commit(number)
            return


def _room(kept: CheckpointDir) -> int:
    return shutil.disk_usage(kept.directory).total


def main() -> int:
    """Receive one checkpoint, and reply with success or the error."""
    p = argparse.ArgumentParser(prog="mig-guard", description="stores a checkpoint of a job that this node guards (started by omdiscd)")
    p.add_argument("--conn", type=int, required=True, help="descriptor of the connection")
    p.add_argument("--about", type=int, required=True, help="descriptor from which to read the job's description")
    a = p.parse_args()
    with os.fdopen(a.about, "rb") as f:
        about = About.from_map(wire.loads(f.read()))
    logs.to_stderr(who=f"guard {about.pid}")
    with socket.socket(fileno=a.conn) as conn:
        conn.setblocking(True)
        try:
            number = take(conn, about)
            wire.send(conn, **Counts().to_map())
            log.info("checkpoint %d of %s (%d) is here", number, about.comm, about.pid)
        except (MigError, OSError, EOFError) as e:
            error = e if isinstance(e, MigError) else MoveFailed(str(e) or type(e).__name__)
            log.error("no checkpoint of %s (%d): %s", about.comm, about.pid, error.one_line())
            wire.send(conn, **Refused(error=error.to_wire()).to_map())
            return 1
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
