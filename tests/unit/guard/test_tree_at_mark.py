"""The tree of a mark, from what was found later."""

from __future__ import annotations

import os
import stat

from mig.guard.files.scan import Fact, ScanResult
from mig.guard.files.send import LiveView
from mig.guard.files.tree_at_mark import table_at_mark

TOP, REUSED = (1, 2), (1, 34)


def fact(mode: int, inode: int) -> Fact:
    more = {"st_atime_ns": 0, "st_mtime_ns": 0, "st_ctime_ns": 0, "st_rdev": 0}
    return Fact(os.stat_result((mode, inode, 1, 1, 0, 0, 0, 0, 0, 0), more), b"")


def test_a_neighbours_file_with_the_inode_of_a_temporary_file_of_the_job() -> None:
    seen, log = ScanResult(TOP, {TOP: {b"neighbour": REUSED}}, {TOP: fact(stat.S_IFDIR, 2), REUSED: fact(stat.S_IFREG, 34)}), LiveView()
    log.made.add(REUSED)
    table, lacking = table_at_mark(1, 0, seen, log, {TOP}, {})
    assert lacking == set() and table.paths() == [b""]
