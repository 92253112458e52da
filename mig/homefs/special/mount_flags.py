"""A file that the guest reaches on several mounts, each of which has its own flags.

It has used several names (:mod:`mig.homefs.bind_mounts`), or the file was passed into its sandbox (``bwrap --ro-bind / / job > log``).
The host has one inode for all, which home serves through the mount that permits a request. Only a LOOKUP tells that a call uses a name
that is read-only or ``noexec``. Such an entry is therefore never cached, and the keeper is asked about each lookup.

A call on a descriptor makes no lookup, and link(2) is refused between any two mounts. So for their requests the keeper is asked which
path the call uses (:mod:`.open_names`).
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from functools import partial

from mig.homefs import bind_mounts
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import MODIFIES, RUNS, AskCaller
from mig.homefs.operations import Deferred, Operations, Request
from mig.homefs.special.synthetic import SyntheticFiles

_ERRORS = {MODIFIES: errno.EROFS, RUNS: errno.EACCES}


class MountFlagLayer:
    """The layer of a mount's dispatch table that fails such a lookup if its system call would modify or execute the file."""

    def __init__(self, operations: Operations, synthetic: SyntheticFiles, ask: AskCaller, is_guest: Callable[[int], bool]) -> None:
        """``is_guest``: whether a request with this uid may be the guest's own, not CRIU's."""
        self._o, self._synthetic, self._ask, self._is_guest = operations, synthetic, ask, is_guest

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped LOOKUP handler."""
        return table | {p.LOOKUP: partial(self._lookup, inner=table[p.LOOKUP])}

    def refused_paths(self, op: int, r: Request) -> dict[str, int]:
        """Return the paths by which a LINK, or a change of attributes, would fail at home, each with its errno."""
        nodes, refused = self._o.nodes, dict[str, int]()
        node = nodes.by_id.get(p.U64.unpack_from(r.body)[0] if op == p.LINK else r.node)
        if node is None or not node.names or (op == p.LINK and bind_mounts.is_read_only(nodes.get(r.node).fd)):
            return refused
        for parent, name in {*node.names, *node.links, (node.parent, node.name)}:
            with contextlib.suppress(OSError), nodes.opened_as(node, parent, name) as fd:  # else it has lost that name
                if bind_mounts.mount_id(fd) != bind_mounts.mount_of(nodes.get(r.node)) if op == p.LINK else bind_mounts.is_read_only(fd):
                    refused[os.path.join(nodes.known_path(parent), os.fsdecode(name))] = errno.EXDEV if op == p.LINK else errno.EROFS
        return refused

    def _lookup(self, r: Request, inner: Do) -> bytes | int | Deferred:
        reply = inner(r)
        if not isinstance(reply, bytes):
            return reply
        node = self._o.nodes.by_id.get(p.U64.unpack_from(reply)[0])
        if node is None or not (node.has_read_only_name or node.has_noexec_name or self._synthetic.outside.get(node.key)):
            return reply
        if not self._o.keeper_answers or not self._is_guest(r.uid) or self._o.is_toolbox(r.node):
            return reply
        name = p.name_at(r.body)
        flags = os.statvfs(b"/proc/self/fd/%d/%s" % (self._o.nodes.get(r.node).fd, name)).f_flag
        queries = [MODIFIES] if flags & os.ST_RDONLY else []
        if queries:
            node.names |= {(r.node, name)}
        if flags & os.ST_NOEXEC and node.sent_ownership[0] & 0o111:
            queries.append(RUNS)
        return self._checked(node.id, r.pid, reply, queries) if queries else reply

    def _checked(self, number: int, tid: int, entry: bytes, queries: list[str]) -> Deferred:
        def begin(answer: Callable[[], None]) -> None:
            def heard(is_refused: bool) -> None:
                if not is_refused:
                    del queries[0]
                self._o.in_order(answer) if is_refused or not queries else begin(answer)

            self._ask(queries[0], tid, 0, heard)

        def reply() -> bytes:
            if not queries:
                return entry
            self._o.nodes.forget(number, 1)
            raise OSError(_ERRORS[queries[0]], "the mount of that name forbids it")

        return Deferred(begin, reply)
