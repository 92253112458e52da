"""The descriptors of all processes of this machine."""

from __future__ import annotations

import os
import time
from collections.abc import Container, Iterator
from typing import NamedTuple

from mig.kernel import procfs
from mig.kernel.idle_cache import IdleCache
from mig.process_names import NAMES, STANDBY

_FILE_SERVER = NAMES["mig.agent.fileserver"]


class _Table(NamedTuple):
    read_at: float  # monotonic
    unnamed: dict[int, str]  # pipes, sockets and anonymous inodes, whose link targets never change
    named: dict[int, str]
    is_file_server: bool = False


def _read(pid: int) -> _Table:
    table = _Table(time.monotonic(), {}, {})
    if (name := procfs.comm(pid)) in (STANDBY, _FILE_SERVER) and procfs.status(pid).uids[0] == 0:
        return table._replace(is_file_server=name == _FILE_SERVER)
    for fd, target in procfs.targets([pid]).get(pid, {}).items():
        (table.named if target[:1] == "/" else table.unnamed)[fd] = target
    return table


_tables = IdleCache(_read)


def scan(but: Container[int], *, named: bool, file_servers: bool = False) -> Iterator[tuple[int, dict[int, str]]]:
    """Yield the PID and the link targets of all processes ``but`` these. Blocking. The caller must not change them.

    Paths are included only if ``named``, and ``file_servers`` only on request. Those have a descriptor for each file that they cache, and
    a guest's agent has the ones that it shares.
    """
    began = time.monotonic()
    for pid, table in _tables.scan(but):
        if table.is_file_server and file_servers:
            yield pid, procfs.targets([pid]).get(pid, {})
        elif named:
            yield pid, table.unnamed | (table.named if table.read_at >= began else _present_names(pid, table))
        else:
            yield pid, table.unnamed


def _present_names(pid: int, table: _Table) -> dict[int, str]:
    """Read the paths again, because any process may have renamed or removed the files."""
    found = {}
    for fd in table.named:
        try:
            found[fd] = os.readlink(f"/proc/{pid}/fd/{fd}")
        except OSError:
            continue  # closed meanwhile
    return found
