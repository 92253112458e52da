"""``python -m omdiscd.guests.holder --pid P --cgroup DIR --fd N`` freezes a job at the exec of its program (``mosrun -b``).

It writes ``R`` to the socket when the job may exec, ``H`` when the job is frozen, or ``E`` and a text on failure. Then it waits. ``D``
means that an agent has taken over. EOF before that means that omdiscd died, and the job is released to run at home.
"""

from __future__ import annotations

import socket

from mig import process_names, spawn
from mig.deputy.hold_at_exec import hold_at_exec
from mig.kernel.cgroup import Cgroup


def release(group: Cgroup) -> None:
    """Thaw the job and give it back to the cgroup that it came from, which is the parent of ``group``."""
    if not group.exists():
        return
    group.thaw()
    for p in group.procs():
        try:
            Cgroup(group.path.parent).add(p)
        except ProcessLookupError:
            continue  # ended meanwhile
    group.remove()


def main() -> int:
    """Freeze one job at its exec, and hold it until an agent takes over."""
    given = spawn.options()
    group = Cgroup(given["--cgroup"])
    with socket.socket(fileno=int(given["--fd"])) as s:
        try:
            hold_at_exec(int(given["--pid"]), group, lambda: s.sendall(b"R\n"))
            s.sendall(b"H\n")
        except Exception as e:  # whatever it was: the job must not stay frozen, and omdiscd must hear why
            release(group)
            s.sendall(f"E{type(e).__name__}: {e}\n".encode())
            return 1
        if s.recv(1) != b"D":
            release(group)
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
