"""The numbering of incarnations: a changed record takes the next multiple of ``STEP``, and a mere refutation the next integer.

A node that receives a refutation thus knows that its cached record is still valid. Otherwise, healing a partition of 10,000 nodes, where
8,000 refute within 0.1 s, would make every node fetch 8,000 records. A node that refutes more than ``STEP`` times reaches the next
multiple, and its record is fetched once more.
"""

from __future__ import annotations

from mig.model import NodeInfo

STEP = 1024
"""The incarnation step for a changed record. Incarnations start at the wall time in milliseconds, so each change puts them a second
ahead of the clock. A node that restarts within that time learns its old incarnation from gossip, and exceeds it.
"""


def changed(incarnation: int) -> int:
    """Return the incarnation for a changed record that follows ``incarnation``."""
    return (incarnation // STEP + 1) * STEP


def is_record_of(r: NodeInfo, incarnation: int) -> bool:
    """Return whether ``r`` is the node's record for ``incarnation``, or a newer one.

    Older versions (without ``steps``) number changed records consecutively, so each of their records is valid for one incarnation only.
    """
    return r.incarnation >= incarnation or (r.steps and r.incarnation // STEP == incarnation // STEP)
