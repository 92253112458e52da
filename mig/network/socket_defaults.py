"""The sysctls that a cell takes from home, because they limit a program's sockets or are their defaults."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from mig.kernel import procfs
from mig.network import portset
from mig.network.lease import POOL

PORT_START = "ipv4/ip_unprivileged_port_start"
_NAMES = (
    "unix/max_dgram_qlen", "core/somaxconn", "ipv6/bindv6only", "ipv4/ip_nonlocal_bind", "ipv6/ip_nonlocal_bind",
    "ipv4/ip_default_ttl", "ipv4/igmp_max_memberships", "ipv4/tcp_keepalive_time", "ipv4/tcp_keepalive_intvl", "ipv4/tcp_keepalive_probes",
    "ipv4/tcp_syn_retries", "ipv4/tcp_fin_timeout", "ipv4/tcp_abort_on_overflow", "ipv4/tcp_stdurg",
)  # fmt: skip
"""Not ``tcp_retries2``: a low value would let an outage between host and home end the guest's connections."""
_FIRST_EPHEMERAL = portset.ranges(POOL)[0][0]


def read() -> dict[str, int]:
    """Return the values of this thread's network namespace, by their paths below /proc/sys/net. Raises ``OSError``."""
    found = {}
    for name in _NAMES:
        with contextlib.suppress(FileNotFoundError):  # a container may hide it
            found[name] = int(procfs.read(f"/proc/sys/net/{name}"))
    return found | {PORT_START: first_unprivileged_port()}


def first_unprivileged_port() -> int:
    """Return the lowest port that a user's guest may bind. The kernel does not let that exceed a cell's ephemeral ports."""
    try:
        return min(int(procfs.read(f"/proc/sys/net/{PORT_START}")), _FIRST_EPHEMERAL)
    except FileNotFoundError:
        return 1024


def write(values: Mapping[str, int]) -> None:
    """Set those ``values`` that :func:`read` knows in this thread's network namespace. Raises ``OSError``."""
    for name, now in read().items():
        if (value := int(values.get(name, now))) != now:
            Path("/proc/sys/net", name).write_text(str(value))
