"""Keep a guest from mapping SSSD's caches, so that it asks on the socket instead of returning home (:mod:`mig.name_service`)."""

from __future__ import annotations

import errno
import os
from functools import partial

from mig import name_service
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request


class NameCacheLayer:
    """The layer of a mount's dispatch table that denies the client's open. Backup programs pass ``O_NOFOLLOW``, and get the file."""

    def __init__(self, operations: Operations) -> None:
        self._o = operations

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped OPEN handler."""
        return table | {p.OPEN: partial(self._open, table[p.OPEN])}

    def _open(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if self._o.nodes.get(r.node).name in name_service.SSSD_CACHES and name_service.is_sssd_cache(self._o.nodes.known_path(r.node)):
            is_clients = not p.OPEN_IN.unpack_from(r.body)[0] & (os.O_ACCMODE | os.O_NOFOLLOW)
            if is_clients and not self._o.arrival.is_restoring(r.uid):  # images of an older version have it mapped
                raise OSError(errno.EACCES, "a guest cannot share SSSD's cache")
        return inner(r)
