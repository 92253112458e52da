"""The names of a small directory come with its OPENDIR, and the host's relay answers the first READDIR (``mig/relay/early_readdir.c``).

They come without entries, so only if the host has those already: ``rm -r`` reads each directory twice, and a job often reads what it has
just made.  Nor does it need entries that the guest would not use (:mod:`.entry_credit`).  Any change of a name invalidates the directory's
attributes, and with them the relay's copy.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from mig.homefs import directories
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.handles import DirEntry, OpenDirectory
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request

MAX_BYTES = 4096
"""Maximum size of the names in a reply."""
FRESH_S = 0.5
"""Seconds for which the host must still have an entry and its attributes, or else a listing should renew them."""


class EarlyReaddirLayer:
    """The layer of a mount's dispatch table that attaches a directory's names and attributes to its open, while ``is_allowed``.

    ``on_listed`` gets each directory whose names were attached.
    """

    def __init__(self, operations: Operations, on_listed: Callable[[OpenDirectory], None], is_allowed: Callable[[], bool]) -> None:
        self._o, self._on_listed, self._is_allowed = operations, on_listed, is_allowed

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handler of this layer."""
        return table | {p.OPENDIR: partial(self._opendir, table[p.OPENDIR])}

    def _opendir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if not r.cache & p.WANTS_NAMES or not isinstance(reply, bytes) or not self._is_allowed():
            return reply
        handle, flags, _ = p.OPEN_OUT.unpack(reply)
        if flags & p.FOPEN_CACHE_DIR or not self._o.nodes.attributes_ahead(r.node):  # first, so that any later change revokes the names
            return reply
        if names := self._read(d := self._o.handles.directory(handle)):
            d.names, d.sent = names, 0
            reply += directories.pack_names(d, MAX_BYTES, self._o.nodes, with_entries=False)
            self._on_listed(d)
        attributes = self._o.nodes.attributes_ahead(r.node)  # reading may have changed the atime
        r.unique |= p.HAS_ATTRIBUTES * bool(attributes)
        return reply + attributes

    def _read(self, directory: OpenDirectory) -> list[DirEntry]:
        """Return all names if they fit, and the host lacks at most one entry, whose request then costs no more than a READDIRPLUS."""
        names, size, lacking, until = [], 0, 0, time.monotonic() + FRESH_S
        unused_kind = directories.DT_REG if self._o.nodes.entry_credit.is_spent else None
        try:
            for n in directories.read(directory.fd, 0, self._o.synthetic.names(directory.key), MAX_BYTES):
                size += p.DIRENT.size + len(n.name) + -len(n.name) % 8
                if n.kind != unused_kind and n.name not in (b".", b".."):
                    lacking += not self._o.nodes.answers_stat(directory.node, n.name, until)
                if size > MAX_BYTES or lacking > 1:
                    return []
                names.append(n)
        except OSError:
            return []  # the READDIR gets the error
        return names
