"""File read-ahead: the reply to a LOOKUP or OPEN brings the replies to those that will follow (``mig/relay/file_readahead.c``).

A program that reads many small files would wait for home twice for each.  So a lookup brings the open of its file, and in a scan of a
directory (:mod:`.access_patterns`) also the entries and opens of the next files.  These requests pass the whole dispatch table with the
guest's credentials, so each file has its lease and its handle as usual.  The relay releases what the guest does not use.

The host's kernel may never see such a reply.  So a file is skipped if its reply would make that kernel drop pages or attributes.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from mig.homefs import directories
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence import installed
from mig.homefs.coherence.access_patterns import DirectoryScan, OpenCredit
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.node import Node, settled, version
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request
from mig.homefs.special.pid_files import is_pid_file

MAX_BYTES = 384 << 10
"""Size of a reply from which no further file is added."""
MAX_DIRECTORIES, MAX_NAMES = 64, 100_000
"""Maximum numbers of directories whose scans are followed, and of the names in all of them."""
BYTES_PER_REQUEST = 4096
"""A directory is listed at its second request, and one later for each so many bytes of its size, which take as long to list."""
_RECENT = 64
_FLAGS = p.PLAIN_READ | os.O_NOATIME
_AS_RELAYED = p.HAS_CACHE | p.WOULD_CACHE | p.WANTS_LEASE | p.WOULD_PREFETCH | p.WANTS_DELEGATION | p.WANTS_ATTRIBUTES


@dataclass(slots=True)
class _Directory:
    scan: DirectoryScan | None = None
    last: bytes = b""
    unknown: int = 0  # requests for names that the scan lacks


@dataclass(slots=True)
class _Answer:
    """A request that was executed ahead, and its reply with the marks for the relay."""

    opcode: int
    node: Node
    request: bytes
    marks: int
    reply: bytes

    def pack(self, directory: int) -> bytes:
        """Return both messages.  The request's unique number is the other node whose invalidation revokes the reply."""
        target, other = (directory, self.node.id) if self.opcode == p.LOOKUP else (self.node.id, directory)
        is_linked = self.node.sent_ownership[3] > 1
        asked = p.IN_HEADER.pack(p.IN_HEADER.size + len(self.request), self.opcode, other, target, 0, 0, is_linked, 0, 0)
        return b"".join((asked, self.request, p.OUT_HEADER.pack(p.OUT_HEADER.size + len(self.reply), 0, self.marks), self.reply))


class FileReadaheadLayer:
    """The outermost layer of a mount's dispatch table, for one guest.

    ``is_allowed`` tells whether files may be opened ahead now, and ``is_coherent`` whether the host has applied all changes at home.
    """

    def __init__(
        self, operations: Operations, sharing: SharingTracker, changes: DirectoryWatcher, notify: Callable[[list[bytes]], None],
        is_allowed: Callable[[], bool], is_coherent: Callable[[], bool],
    ) -> None:  # fmt: skip
        self._o, self._sharing, self._changes, self._notify = operations, sharing, changes, notify
        self._is_allowed, self._is_coherent = is_allowed, is_coherent
        self._inner: Table = {}
        self._directories: dict[int, _Directory] = {}  # least recently used first
        self._credits = OpenCredit(), OpenCredit()
        self._looked_up: dict[int, bool] = {}  # the latest files whose entries came without an open, and whether in a scan
        self._lock = threading.Lock()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        self._inner = table
        return table | {op: partial(self._handle, op, table[op]) for op in (p.LOOKUP, p.OPEN)} | {p.RELEASE: self._release}

    def _release(self, r: Request) -> bytes | int | Deferred:
        with self._lock:
            for credit in self._credits:
                credit.release(p.U64.unpack_from(r.body)[0], was_used=r.unique != 0)
        return self._inner[p.RELEASE](r)

    def _handle(self, op: int, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if not r.cache & p.WANTS_FILES or not isinstance(reply, bytes) or not self._is_allowed():
            return reply
        node = self._o.nodes.by_id.get(p.U64.unpack_from(reply)[0] if op == p.LOOKUP else r.node)
        if node is None or not _is_plain(node) or (op == p.OPEN and p.OPEN_IN.unpack_from(r.body)[0] & ~_FLAGS):
            return reply
        directory, answers = node.parent, list[_Answer]()
        with contextlib.suppress(OSError):  # the guest's own request gets the error
            self._read_ahead(op, r, node, answers)
        if answers and not self._is_coherent():  # they could tell of a change whose invalidations are under way
            self._withdraw(r, answers)
        if not answers:
            return reply
        r.unique |= p.HAS_FILES
        trailer = b"".join(answer.pack(directory) for answer in answers)
        return b"".join((reply, trailer, p.U32.pack(len(trailer))))

    def _read_ahead(self, op: int, r: Request, node: Node, answers: list[_Answer]) -> None:
        """Add to ``answers`` what is expected after the request ``r`` for ``node``."""
        directory, credit = self._o.nodes.directory(node.parent), self._credit(node)
        with self._lock:
            if op == p.OPEN:
                credit.request = bytes(r.body[: p.OPEN_IN.size])
                if node.id in self._looked_up:
                    return credit.earn(in_scan=self._looked_up.pop(node.id))
        scan = self._scan(directory, node.name)
        with self._lock:
            names = scan.predict(op, node.name) if scan is not None else None
            if op == p.OPEN and names is not None:
                credit.earn(in_scan=True)
        if op == p.LOOKUP and not self._open(r, node, answers):
            self._note_lookup(node, in_scan=names is not None)
        for name in names or ():
            if sum(len(answer.reply) for answer in answers) >= MAX_BYTES or (op == p.OPEN and credit.amount < 1):
                break
            before = len(answers)
            if (file := self._find(r, directory, name, answers)) is not None:
                is_opened = not installed.is_widely_read(file.fd) and self._open(r, file, answers)  # its lease could fail a writer at home
                if not is_opened and len(answers) > before:
                    self._note_lookup(file, in_scan=True)
            with self._lock:
                assert scan is not None
                scan.advance(name, (answer.opcode for answer in answers[before:]))

    def _credit(self, node: Node) -> OpenCredit:
        """Return the credit for code, or that for other files.  Python usually only stats a module's source."""
        return self._credits[node.is_code and not node.name.endswith(b".py")]

    def _note_lookup(self, node: Node, *, in_scan: bool) -> None:
        with self._lock:
            self._looked_up[node.id] = in_scan
            if len(self._looked_up) > _RECENT:
                del self._looked_up[next(iter(self._looked_up))]

    def _scan(self, directory: Node, name: bytes) -> DirectoryScan | None:
        """Return the scan of ``directory``, in which the guest asks for ``name``.  List it once enough requests have paid for that."""
        with self._lock:
            known = self._directories[directory.id] = self._directories.pop(directory.id, _Directory())
            if len(self._directories) > MAX_DIRECTORIES:
                del self._directories[next(iter(self._directories))]
            last, known.last = known.last, name
            if name == last or (known.scan is not None and name in known.scan):
                return known.scan
            known.unknown += 1
            if known.unknown < 2 or known.unknown < 1 + os.stat(directory.fd).st_size // BYTES_PER_REQUEST:
                return known.scan
            known.unknown = 0
        scan = DirectoryScan(_files(directory), last)
        with self._lock:
            known.scan = scan
            names = sum(len(other.scan or ()) for other in self._directories.values())
            for other in self._directories.values():
                if names > MAX_NAMES and other is not known:
                    names, other.scan = names - len(other.scan or ()), None
        return scan

    def _find(self, r: Request, directory: Node, name: bytes, answers: list[_Answer]) -> Node | None:
        """Return the node of a file that follows, and add its LOOKUP to ``answers`` unless the host has the entry."""
        nodes = self._o.nodes
        if (node := nodes.by_id.get(nodes.cached_child(directory.id, name))) is not None:
            return node if node.fd >= 0 else None
        try:
            st = os.stat(name, dir_fd=directory.fd, follow_symlinks=False)
        except FileNotFoundError:
            return None
        known, named = nodes.by_id.get(nodes.number((st.st_dev, st.st_ino)) or 0), nodes.dentry(directory.id, name)
        if not stat.S_ISREG(st.st_mode) or not _links_allow(r, st) or st.st_dev != directory.key[0]:
            return None
        if known is not (None if named is None or named.parked else named) or (known and (known.names or not _is_as_sent(known, st))):
            return None
        sub = _like(r, directory, name + b"\0")
        reply = self._inner[p.LOOKUP](sub)
        entry = reply.reply if isinstance(reply, Deferred) else reply
        if not isinstance(entry, bytes):
            return None
        node = nodes.by_id[p.U64.unpack_from(entry)[0]]
        if node.key != (st.st_dev, st.st_ino) or node.sent_version != version(st):  # home has changed it just now
            self._notify([stale_file(node.id, attributes_only=True)])
        elif entry is reply and _is_plain(node):
            answers.append(_Answer(p.LOOKUP, node, name + b"\0", sub.unique, entry))
            return node
        nodes.forget(node.id, 1)
        return None

    def _open(self, r: Request, node: Node, answers: list[_Answer]) -> bool:
        """Add the OPEN of ``node`` to ``answers``, if the guest is likely to make it and any change of its result will be reported."""
        credit = self._credit(node)
        if credit.amount < 1 or not _is_plain(node) or is_pid_file(node.name) or not self._changes.files.is_watched(node.key):
            return False
        st = os.stat(self._o.nodes.get(node.id).fd)
        if not _links_allow(r, st) or not node.attrs_until or node.dropped or not _is_as_sent(node, st):
            return False
        if not settled(now := version(st)) or node.has_getcpu:
            return False
        may_have_old_pages = node.read and node.version != now
        if node.has_shrunk or node.host_size != st.st_size or (may_have_old_pages and node.has_timestamps):
            return False  # its release would record the pages as current
        sub = _like(r, node, request := credit.request)
        with self._lock:
            credit.amount -= 1
        try:
            reply = self._inner[p.OPEN](sub)
        except PermissionError:
            return False
        opened = reply.reply if isinstance(reply, Deferred) else reply
        assert isinstance(opened, bytes)
        answer = _Answer(p.OPEN, node, request, sub.unique, opened)
        self._o.nodes.mark_cached(node.id)  # first, so that a broken lease revokes it
        is_unchanged = node.opened == now and self._sharing.untouched(node.key)
        if may_have_old_pages:
            node.opened = None  # or another open would keep them
        if opened is reply and is_unchanged and not (may_have_old_pages and node.has_timestamps):
            answers.append(answer)
            with self._lock:
                credit.handles.add(p.U64.unpack_from(opened)[0])
            return True
        self._notify([stale_file(node.id)])  # home has begun to write it, and the open has recorded the host's pages as dropped
        self._withdraw(r, [answer])
        return False

    def _withdraw(self, r: Request, answers: list[_Answer]) -> None:
        """Undo and remove all ``answers``, as the relay does with those that the guest has not used."""
        while answers:
            answer = answers.pop()
            if answer.opcode == p.LOOKUP:
                self._o.nodes.forget(answer.node.id, 1)
            else:
                self._release(_like(r, answer.node, p.RELEASE_IN.pack(p.U64.unpack_from(answer.reply)[0], 0, 0, 0)))


def _like(r: Request, node: Node, body: bytes) -> Request:
    """Return a request from the caller of ``r``, as the relay would pass it on.  Its unique number gets only the marks of the reply."""
    return Request(node.id, 0, r.uid, r.pid, _AS_RELAYED, memoryview(body), r.buffer)


def _is_plain(node: Node) -> bool:
    """Return whether ``node`` is a regular file of home's whose changes are all reported."""
    return node.regular and node.has_stable_name and not node.virtual and not node.lent


def _links_allow(r: Request, st: os.stat_result) -> bool:
    """Return whether the relay notices when the guest removes any name of the file."""
    return st.st_nlink == 1 or (st.st_nlink > 1 and bool(r.cache & p.WANTS_LINKED))


def _is_as_sent(node: Node, st: os.stat_result) -> bool:
    """Return whether the guest does not have the file open, and ``st`` agrees with the attributes that its host has kept."""
    has_size = not node.dropped or (st.st_size == node.host_size and not node.has_shrunk)
    return not node.handles and node.has_version(version(st)) and has_size and st.st_mode == node.sent_ownership[0]


def _files(directory: Node) -> list[tuple[bytes, int]]:
    """Return the names and inode numbers of the regular files in ``directory``; none if they are too many or the guest may not list it."""
    try:
        with directories.unnoticed(directory.fd) as entries:
            found = list(itertools.islice(entries, MAX_NAMES + 1))
            if len(found) > MAX_NAMES:
                return []
            return [(os.fsencode(entry.name), entry.inode()) for entry in found if entry.is_file(follow_symlinks=False)]
    except OSError:
        return []
