"""Recognize the connections to home's system log. This module does no I/O.

A log never answers, and takes lines from several writers. So a job may share such a connection with processes at home, and a checkpoint
may hold it: a restart only repeats some lines.
"""

from __future__ import annotations

import re
import socket

SYSLOG, JOURNALS_SYSLOG = "/dev/log", "/run/systemd/journal/dev-log"
_JOURNAL = re.compile(r"/run/systemd/journal(\.[^/]+)?/stdout")


def is_log(name: str, kind: int) -> bool:
    """Return whether a socket of this type, whose peer has this address, is that of syslog(3) or the output of a systemd service."""
    return name in (SYSLOG, JOURNALS_SYSLOG) if kind == socket.SOCK_DGRAM else _JOURNAL.fullmatch(name) is not None
