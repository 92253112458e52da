"""Find the obstacles that a tree has acquired since its inspection, and that CRIU would drop without an error.

The tree runs on during the pre-copy, which can take minutes. These checks are fast enough to run beside the dump.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Sequence

from mig.inspect import sysv
from mig.inspect.inet import extra_state
from mig.kernel import procfs
from mig.network.sockets import Inet


def reasons(members: Sequence[int], sockets: Iterable[Inet]) -> Iterator[str]:
    """Yield a sentence for each obstacle of a frozen tree. ``members`` begins with its root. Raises ``OSError``."""
    for pid, objects in sysv.used(members).items():
        yield f"process {procfs.inner(pid)} uses the System V {objects[0]} of this machine"
    for s in sockets:
        if state := extra_state(s.sock, socket.IPPROTO_TCP if s.protocol == "tcp" else socket.IPPROTO_UDP):
            yield f"process {procfs.inner(s.pid)} has a {s.protocol.upper()} socket open as descriptor {s.fd}, with {state}"
