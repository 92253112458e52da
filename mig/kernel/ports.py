"""Find the programs that listen on a port of this machine."""

from __future__ import annotations

import os
import socket

import psutil


def holders(port: int, *, but: int = 0) -> list[str]:
    """Return the other programs that listen on this TCP or UDP port, as ``NAME (process PID)``, except for the PID ``but``.

    Only root sees the programs of other users.
    """
    found = {}
    for c in psutil.net_connections("inet"):
        listens = c.type == socket.SOCK_DGRAM or c.status == psutil.CONN_LISTEN
        if listens and c.laddr and c.laddr.port == port and c.pid not in (None, but, os.getpid()):
            try:
                found[c.pid] = f"{psutil.Process(c.pid).name()} (process {c.pid})"
            except psutil.NoSuchProcess:
                continue
    return [found[pid] for pid in sorted(found)]
