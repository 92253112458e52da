"""The reply to an UNLINK or RENAME tells the host's relay (``mig/relay/attributes.c``) which files have lost a name.

The request does not name their nodes, so the relay would otherwise drop the attributes of all files.  If the first still has a name, the
reply also brings its attributes, because the host's kernel drops its ctime.  Should the host be wrong about where a name leads, the file
that has really lost it is invalidated as after a change at home.
"""

from __future__ import annotations

import contextlib
from functools import partial
from struct import Struct

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.node import CTIME, Node
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request

_NODES = Struct("=QQ")  # the unlinked or moved one, and the replaced one or 0; the attributes follow
_NO_ATTRIBUTES = bytes(p.ATTR_OUT.size + p.ATTR.size)
_NAME_AT = {p.UNLINK: 0, p.RENAME: p.U64.size, p.RENAME2: p.U64.size + 8}


class LostNameLayer:
    """The layer of a mount's dispatch table that adds the affected nodes to those replies, if the relay wants them."""

    def __init__(self, nodes: NodeTable) -> None:
        self._nodes = nodes

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        return table | {op: partial(self._handle, table[op], at) for op, at in _NAME_AT.items()}

    def _handle(self, inner: Do, name_at: int, r: Request) -> bytes | int | Deferred:
        if not r.cache & p.WANTS_ATTRIBUTES:
            return inner(r)
        node, replaced = self._nodes.dentry(r.node, name := p.name_at(r.body, name_at)), None
        if name_at:
            replaced = self._nodes.dentry(p.U64.unpack_from(r.body)[0], p.name_at(r.body, name_at + len(name) + 1))
        reply = inner(r)
        if node is None or not isinstance(reply, bytes):
            return reply
        r.unique |= p.HAS_ATTRIBUTES
        return _NODES.pack(node.id, replaced.id if replaced else 0) + (self._attributes(node) or _NO_ATTRIBUTES)

    def _attributes(self, node: Node) -> bytes:
        """Return the attributes of a regular file that still has a name, and of which the host's kernel lacks only the ctime."""
        if node.regular and node.attrs_until and node.dropped == CTIME and node.sent_ownership[3] > 0:
            with contextlib.suppress(OSError):  # the request has succeeded
                return self._nodes.attributes_ahead(node.id)
        return b""
