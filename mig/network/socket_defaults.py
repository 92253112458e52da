"""The sysctls that a cell takes from home, because they limit a program's sockets or are their defaults."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from mig.kernel import procfs

_NAMES = ("unix/max_dgram_qlen", "core/somaxconn", "ipv4/tcp_keepalive_time", "ipv4/tcp_keepalive_intvl", "ipv4/tcp_keepalive_probes")


def read() -> dict[str, int]:
    """Return the values of this thread's network namespace, by their paths below /proc/sys/net. Raises ``OSError``."""
    found = {}
    for name in _NAMES:
        with contextlib.suppress(FileNotFoundError):  # a container may hide it
            found[name] = int(procfs.read(f"/proc/sys/net/{name}"))
    return found


def write(values: Mapping[str, int]) -> None:
    """Set those ``values`` that :func:`read` knows in this thread's network namespace. Raises ``OSError``."""
    for name, now in read().items():
        if (value := int(values.get(name, now))) != now:
            Path("/proc/sys/net", name).write_text(str(value))
