"""Absent extended attributes, which the host's relay (``mig/relay/xattrs.c``) learns for many files of a directory at once.

``ls -l``, ``cp -a`` and ``tar --xattrs`` list a directory and then ask each file for attributes that hardly any has.  From the second such
request on, home repeats it for the other names that it has just sent, and the reply lists the nodes with the same result.  That is revoked
like a permitted access(2) (:mod:`.host_cache`).
"""

from __future__ import annotations

import errno
import os
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.access_patterns import MAX_WINDOW
from mig.homefs.handles import DirEntry, OpenDirectory
from mig.homefs.node import Node
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, ErrorWithBody, Request

MAX_DIRECTORIES, MAX_QUERIES = 32, 8
"""Maximum numbers of recently listed directories, and of different requests for each."""
WINDOW = 256
"""Maximum number of names that one reply covers."""
MAX_RENEWED = 2048
"""Maximum number of names in a directory that are checked again when the relay's copy has timed out."""
_ALL = b""
"""Stands for LISTXATTR in place of an attribute's name."""


@dataclass(slots=True)
class _Checked:
    positions: set[int] = field(default_factory=set)
    nodes: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Listed:
    names: list[DirEntry]
    sent: int = 0
    expires_at: float = 0.0  # monotonic: when the oldest of the checks times out on the host
    positions: dict[bytes, int] = field(default_factory=dict)
    checked: dict[bytes, _Checked] = field(default_factory=dict)  # by attribute


class XattrLayer:
    """The layer of a mount's dispatch table that answers a GETXATTR or LISTXATTR for the neighbours of its file too.

    ``track`` arranges that any change of a node is reported to the host, and returns whether it could.
    """

    def __init__(self, operations: Operations, track: Callable[[int], bool], is_allowed: Callable[[], bool]) -> None:
        self._o, self._track, self._is_allowed = operations, track, is_allowed
        self._listed: dict[int, _Listed] = {}  # by directory, oldest first
        self._lock = threading.Lock()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        own = {p.READDIRPLUS: self._readdir, p.GETXATTR: self._getxattr, p.LISTXATTR: self._listxattr}
        return table | {op: partial(do, table[op]) for op, do in own.items()}

    def _readdir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        self.note_listed(self._o.handles.directory(p.U64.unpack_from(r.body)[0]))
        return reply

    def note_listed(self, d: OpenDirectory) -> None:
        """Record the names of ``d`` that have been sent, whose entries the host has."""
        with self._lock:
            if (listed := self._listed.pop(d.node, None)) is None or listed.names is not d.names:
                listed = _Listed(d.names)
            self._listed[d.node], listed.sent = listed, d.sent
            if len(self._listed) > MAX_DIRECTORIES:
                del self._listed[next(iter(self._listed))]

    def _getxattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        try:
            return inner(r)
        except OSError as e:
            if e.errno != errno.ENODATA or not (trailer := self._trailer(r, p.name_at(r.body, p.XATTR_IN.size))):
                raise
            raise ErrorWithBody(errno.ENODATA, trailer) from e

    def _listxattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        return reply + self._trailer(r, _ALL) if isinstance(reply, bytes) and not any(reply) else reply

    def _trailer(self, r: Request, attribute: bytes) -> bytes:
        """Return the neighbours that lack ``attribute``, followed by their number, and mark the reply; or return nothing."""
        if not r.cache & p.WANTS_NEIGHBOURS or not self._is_allowed():
            return b""
        node = self._o.nodes.get(r.node)
        if not (found := [number for number in self._unchecked(node, attribute) if self._lacks(number, attribute)]):
            return b""
        r.unique |= p.CACHEABLE
        return struct.pack(f"={len(found) + 1}Q", *found, len(found))

    def _unchecked(self, node: Node, attribute: bytes) -> set[int]:
        """Return the nodes that follow ``node`` in its directory's listing or were looked up just after it; none at the first request."""
        nodes = self._o.nodes
        with self._lock:
            if (listed := self._listed.get(node.parent)) is None:
                return set()
            if attribute not in listed.checked:
                if len(listed.checked) < MAX_QUERIES:
                    listed.checked[attribute] = _Checked()
                return set()
            if (now := time.monotonic()) >= listed.expires_at and len(listed.names) <= MAX_RENEWED:
                listed.checked, listed.expires_at = {known: _Checked() for known in listed.checked}, now + p.MISSING_S
            listed.positions = listed.positions or {entry.name: at for at, entry in enumerate(listed.names)}
            first, checked = listed.positions.get(node.name, 0), listed.checked[attribute]
            window = {(first + ahead) % listed.sent for ahead in range(min(WINDOW, listed.sent))} - checked.positions
            others = [nodes.dentry(node.parent, listed.names[at].name) for at in window]
            others += map(nodes.by_id.get, range(node.id, node.id + MAX_WINDOW + 1))  # file read-ahead makes them in the guest's order
            new = {other.id for other in others if other is not None and other.parent == node.parent and not other.parked} - checked.nodes
            checked.positions |= window
            checked.nodes |= new
            return new

    def _lacks(self, number: int, attribute: bytes) -> bool:
        """Return whether the guest would find no ``attribute`` on a node, and a change of that is sure to be noticed."""
        nodes = self._o.nodes
        if (node := nodes.by_id.get(number)) is None or node.virtual:
            return False
        if node.handles and any(f.flags & os.O_ACCMODE for f in self._o.handles.of_node(number)):
            return False  # the relay may change the mode of a file that is being written, without asking
        try:
            if nodes.may_have_stale_name(number) or not self._track(number):  # first: the check may race a change
                return False
            if attribute == _ALL:
                return not os.listxattr(nodes.path(number))
            os.getxattr(nodes.path(number), attribute)
        except OSError as e:
            return e.errno == errno.ENODATA
        return False
