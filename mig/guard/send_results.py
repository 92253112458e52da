"""``python -m mig.guard.send_results --conn N --job NAME``: send a job's results from its guard to its home.  Started by omdiscd.

With options it instead fetches files that the job waits for, or returns a checkpoint that home has lost.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import socket
import stat

from mig import logs, process_names, timeouts, wire
from mig.guard import replicate, state
from mig.guard.files import results
from mig.guard.files.store import Replica
from mig.messages.guard import Output, Ready
from mig.os_errors import suppress_unless_shortage


def give(conn: socket.socket, job: str) -> None:
    """Send the job's file changes, then its output."""
    kept = state.job(job)
    wire.send(conn, **Ready().to_map())
    results.give(conn, Replica(kept.directory / "files"), str(state.tree(job)))
    fd = _output(state.taken(job).output, kept.about().uid)
    size = os.fstat(fd).st_size if fd >= 0 else 0
    wire.send(conn, **Output(size=size).to_map())
    if fd >= 0:
        with open(fd, "rb") as f:
            conn.sendfile(f, 0, size)


def give_checkpoint(conn: socket.socket, job: str) -> None:
    """Send the job's last checkpoint back to its home."""
    kept = state.job(job)
    with open(kept.directory / state.LOCK, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # until one that comes is whole
        wire.send(conn, **Ready().to_map())
        replicate.send(conn, kept, kept.numbers()[-1])


def _output(path: str, uid: int) -> int:
    """Open the output file at ``path``; -1 unless it is a non-empty regular file of the user ``uid``."""
    with suppress_unless_shortage():
        st = os.fstat(fd := os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC))
        if stat.S_ISREG(st.st_mode) and st.st_uid == uid and st.st_size:
            return fd
        os.close(fd)
    return -1


def main() -> int:
    """Run the requested transfer."""
    p = argparse.ArgumentParser(prog="mig-handing-back", description="sends a job's results to its home (started by omdiscd)")
    p.add_argument("--conn", type=int, required=True, help="descriptor of the connection")
    p.add_argument("--job", required=True, help="name of the job")
    p.add_argument("--lacks", action="store_true", help="instead, fetch files that the job waits for")
    p.add_argument("--checkpoint", action="store_true", help="instead, send the last checkpoint")
    a = p.parse_args()
    logs.to_stderr(who=f"guard {a.job}")
    with socket.socket(fileno=a.conn) as conn:
        conn.setblocking(True)
        conn.settimeout(timeouts.UNDOING())
        if a.lacks:
            wire.send(conn, **Ready().to_map())
            Replica(state.tree(a.job).parent).fetch(conn)
        elif a.checkpoint:
            give_checkpoint(conn, a.job)
        else:
            give(conn, a.job)
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
