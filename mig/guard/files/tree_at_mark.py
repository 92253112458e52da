"""Compute the tree of home's files as of a checkpoint mark, by correcting a later scan with the undo log.  No I/O."""

from __future__ import annotations

import stat
from collections import deque
from collections.abc import Mapping, Set
from typing import Protocol

from mig.guard.files.scan import Fact, ScanResult
from mig.guard.files.table import Content, Entry, Key, Table
from mig.homefs.undo.records import Found
from mig.kernel.timestamps import settle_ns

_NOTHING = (0, 0)


class Log(Protocol):
    """The part of :class:`mig.homefs.undo.old_contents.Snapshot` that this module uses."""

    found: dict[Key, Found]
    made: set[Key]
    removed: set[Key]
    names: dict[Key, dict[bytes, Key]]


def table_at_mark(mark: int, began: int, seen: ScanResult, log: Log, used: Set[Key], gone: Mapping[Key, Fact]) -> tuple[Table, set[Key]]:
    """Return the table as of ``mark``, and the files for which the scan lacks information.

    ``began`` is the time of the mark in ns since 1970.  ``gone`` has the attributes of files that were deleted since.
    """
    table, lacking, parts = Table(mark), set[Key](), set(seen.parts)
    root = _entry(-1, b"", seen.root, seen.facts.get(seen.root), log.found.get(seen.root), used, known=True)
    assert root is not None
    table.entries.append(root)
    done, waiting = {seen.root}, deque([(0, seen.root)])
    while waiting:
        above, directory = waiting.popleft()
        for name, key in sorted(names_at_mark(seen, log, directory).items()):
            found = log.found.get(key)
            fact = gone.get(key) if key in log.made or key in gone else seen.facts.get(key)
            mode = found.mode if found else fact.st.st_mode if fact else 0
            may_list = stat.S_ISDIR(mode) and key not in done and (directory, name) not in seen.aliases
            is_listed = may_list and (key in seen.names or key in log.removed)
            if may_list and key in used and not is_listed:
                lacking.add(key)  # the directory or an ancestor was renamed during the scan
                continue
            entry = _entry(above, name, key, fact, found, used, known=is_listed)
            if entry is None:
                lacking.add(key)
                continue
            if is_listed:
                done.add(key)
                waiting.append((len(table.entries), key))
            elif stat.S_ISREG(entry.mode) and entry.size and (entry.known or key in parts):
                if not entry.known:
                    table.parts.append(key)
                ctime = found.ctime if found else fact.st.st_ctime_ns if fact else 0
                table.contents[key] = Content(entry.size, entry.mtime, ctime, ctime + settle_ns(ctime) < began, b"")
            table.entries.append(entry)
    return table, lacking


def names_at_mark(seen: ScanResult, log: Log, directory: Key) -> dict[bytes, Key]:
    """Return the entries that ``directory`` had at the mark."""
    found = {} if directory in log.removed else seen.names.get(directory, {})
    # a neighbour's new file may have the inode of one that the job has made and deleted since the mark
    names = {name: key for name, key in found.items() if key not in log.made}
    names.update(log.names.get(directory, {}))
    return {name: key for name, key in names.items() if key != _NOTHING}


def _entry(above: int, name: bytes, key: Key, fact: Fact | None, found: Found | None, used: Set[Key], *, known: bool) -> Entry | None:
    """Return a file's table entry as of the mark, or None if too little is known."""
    if found is None and fact is None:
        return None
    mode = found.mode if found else fact.st.st_mode if fact else 0
    if fact is None and not (stat.S_ISREG(mode) or stat.S_ISDIR(mode) or stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
        return None
    target, rdev = (fact.target, fact.st.st_rdev) if fact else (b"", 0)
    if found:
        size, uid, gid, atime, mtime, xattrs = found.size, found.uid, found.gid, found.atime, found.mtime, found.xattrs
    else:
        assert fact is not None
        st = fact.st
        size, uid, gid, atime, mtime, xattrs = st.st_size, st.st_uid, st.st_gid, st.st_atime_ns, st.st_mtime_ns, fact.xattrs
    if stat.S_ISREG(mode):
        if fact is not None and fact.text is not None:
            size = len(fact.text)
        known = not size or key in used
    return Entry(above, name, key, mode, uid, gid, size, atime, mtime, rdev, target, known, xattrs)
