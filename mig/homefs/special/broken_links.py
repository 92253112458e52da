"""Hard links in the lower layer of an overlay, as in a container's image.  A change copies up only the link through which it is made.

The host has one inode for all of them, and its request does not tell which name the guest has used.
"""

from __future__ import annotations

from functools import partial

from mig.homefs import identity
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.locks.handover import Warn
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request


def wrap(nodes: NodeTable, warn: Warn, table: Table) -> Table:
    """Return ``table`` with handlers that report the use of such a file after its links have parted, if the guest knows several."""

    def handle(inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if (node := nodes.by_id.get(r.node)) is not None and node.has_links and identity.is_renumbered(node):
            node.has_links = False
            what = f"a change has parted {nodes.known_path(node.id)} from its hard link in an overlay"
            warn(f"{what}, and it may have read or changed the wrong one; check both, and run it at home (mosrun -h)", unreliable=True)
        return reply

    return table | {op: partial(handle, table[op]) for op in (p.OPEN, p.SETATTR, p.SETXATTR, p.REMOVEXATTR)}
