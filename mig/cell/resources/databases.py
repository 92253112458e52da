"""At home, detect a process that opens a SQLite database to which it still has a connection from a host.

The two connections do not exclude each other (:mod:`mig.homefs.special.databases`), and no file server is in between that could make them.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Collection

from mig.homefs.guest import Key
from mig.kernel import libc, openers, procfs
from mig.kernel.ready import readable

log = logging.getLogger(__name__)


def watch(paths: Collection[str], pids: Collection[int], warn: Callable[[str], None]) -> None:
    """Watch the databases ``paths`` in a thread, until the frozen processes ``pids`` have closed them.

    ``warn`` is called in that thread with a message, before the second open returns.
    """
    targets = procfs.targets(pids) if paths else {}
    links = {(pid, f"/proc/{pid}/fd/{fd}"): to for pid, its in targets.items() for fd, to in its.items() if to in paths}
    if not links:
        return
    try:
        with contextlib.ExitStack() as unless:
            unless.callback((group := openers.Openers()).close)
            holders = {(pid, libc.identity(link)): path for (pid, link), path in links.items()}
            for _, link in links:
                group.watch(link)
            threading.Thread(target=_serve, args=(group, holders, warn), name="databases", daemon=True).start()
            unless.pop_all()
    except (OSError, RuntimeError) as e:
        warn(f"a second connection to the SQLite database {min(links.values())} would not exclude its first, and cannot be detected ({e})")


def _serve(group: openers.Openers, holders: dict[tuple[int, Key], str], warn: Callable[[str], None]) -> None:
    with contextlib.closing(group):
        while holders:
            readable(group.fd)
            for event in (e for e in group.read_or_skip() if e.fd >= 0):
                holder = event.pid, libc.identity(f"/proc/self/fd/{event.fd}")
                if holder in holders:
                    if not _has_open(*holder):
                        del holders[holder]
                    elif event.asks:
                        what = f"it has opened the SQLite database {holders.pop(holder)} at home beside a connection from a host"
                        warn(f"{what}, and the two do not exclude each other; check the database, and run it at home (mosrun -h)")
                group.allow(event.fd) if event.asks else os.close(event.fd)


def _has_open(pid: int, key: Key) -> bool:
    try:
        return bool(openers.others([key], only=[pid], readers=[key]))
    except OSError:  # a shortage
        return True
