"""Find out which processes at home can read a terminal, and whether it has been hung up."""

from __future__ import annotations

import contextlib
import os
import select

from mig.kernel import procfs


def has_terminal(pid: int, device: int) -> bool:
    """Whether the process may read the terminal ``device``: its group is in the foreground there, or it is not its controlling terminal."""
    try:
        stat = procfs.stat(pid)
    except ProcessLookupError:
        return False
    return stat.tty_nr != device or stat.tpgid == stat.pgid


def others_could_read(pid: int, device: int) -> bool:
    """Return whether another process is in the terminal's foreground group. Ancestors of ``pid`` do not count: they wait for it."""
    parents: dict[int, int] = {}
    group = set()
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(ProcessLookupError):
                stat = procfs.stat(int(name))
                parents[stat.pid] = stat.ppid
                if stat.tty_nr == device and stat.pgid == stat.tpgid and not procfs.has_exited(stat.pid):
                    group.add(stat.pid)
    at = pid
    while at in parents:
        group.discard(at)
        at = parents[at]
    return bool(group)


def is_hung_up(tty: int) -> bool:
    """Return whether the terminal behind this descriptor has been hung up."""
    poll = select.poll()
    poll.register(tty, 0)
    return any(events & select.POLLHUP for _, events in poll.poll(0))
