"""How a test went, for the fixtures that clean up after it."""

from __future__ import annotations

import pytest

FAILED = pytest.StashKey[None]()
"""In the stash of a test that has failed."""


def note(item: pytest.Item, report: pytest.TestReport) -> None:
    """Keep it where the test's fixtures find it."""
    if report.failed:
        item.stash[FAILED] = None
