"""Which inode a file has while the guest's changes are undone, as numbers are used again."""

from __future__ import annotations

from pathlib import Path

from mig.homefs.undo.rollback.progress import NOBODY, Progress


def test_what_came_back_only_on_the_way_takes_no_number_from_another(tmp_path: Path) -> None:
    first, second, other = (1, 10), (1, 20), (1, 30)
    p = Progress(str(tmp_path), 0)
    p.record_restored(first, second)  # the second had been deleted, so its number was free
    p.record_restored(second, other)
    p.record_removed(second)
    for again in (p, Progress(str(tmp_path), 0)):
        assert again.now(first) == second and again.now(second) == NOBODY
        again.record_restored(second, second)
        assert again.now(second) == second and again.now(first) == NOBODY
        again.record_restored(first, second)
        again.close()
