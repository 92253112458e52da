"""The fork server's heap is laid out so that a helper's new objects share few pages with it."""

from __future__ import annotations

import subprocess
import sys

PAGES_OF_NEW_OBJECTS = """
from mig import heap
kept = [bytes(100) for _ in range(20000)]
for i in range(0, len(kept), 40):
    kept[i] = None
heap.prepare_for_forks()
new = [bytes(100) for _ in range(400)]
print(len({id(o) >> 12 for o in new}))
"""


def test_new_objects_do_not_go_into_the_holes_of_old_pages() -> None:
    """400 of these objects fill 15 pages, and there are 500 holes on as many pages."""
    assert int(subprocess.run([sys.executable, "-c", PAGES_OF_NEW_OBJECTS], capture_output=True, check=True).stdout) < 40
