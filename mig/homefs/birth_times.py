"""Birth times for ``statx`` on a host, whose relay asks for them with a GETATTR (``mig/relay/statx.c``)."""

from __future__ import annotations

from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request


def wrap(nodes: NodeTable, table: Table) -> Table:
    """Return ``table`` with a GETATTR handler that appends the birth time on request. It must be the outermost one."""
    return table | {p.GETATTR: partial(_getattr, nodes, table[p.GETATTR])}


def _getattr(nodes: NodeTable, inner: Do, r: Request) -> bytes | int | Deferred:
    reply = inner(r)
    if not r.cache & p.WANTS_BIRTH or isinstance(reply, int):
        return reply
    birth = p.U64.pack(nodes.birth(r.node))
    if isinstance(reply, bytes):
        return reply + birth
    body = reply.reply
    return Deferred(reply.begin, lambda: (body() if callable(body) else body) + birth)
