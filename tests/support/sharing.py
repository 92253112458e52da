"""Runs that share one heap of tests: each takes the next file that nobody has taken, so that all are busy to the end (``tests/all.sh``)."""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

HEAP = "MIG_TEST_HEAP"
"""Environment variable: a directory in which a run notes what it takes."""
DEADLINE = "MIG_TEST_DEADLINE"
"""Environment variable: the time, in seconds since 1970, after which no test begins. ``tests/all.sh`` lists the rest."""

_found = pytest.StashKey[list[pytest.Collector | pytest.Item]]()


def heap() -> str:
    """Its directory; "" where nothing is shared."""
    return os.environ.get(HEAP, "")


def collect(session: pytest.Session) -> bool | None:
    """As pytest's own, but the files are not read yet, for others may take them; None where nothing is shared."""
    if not heap() or session.config.option.collectonly:
        return None
    # pytest forgets the conftest.py of a directory that it has not looked into when this returns: it must look for files
    files = [f for arg in session.config.args for f in _files(arg)]
    options = session.config.option
    wanted, options.markexpr = options.markexpr, ""  # files have no markers
    try:
        session.stash[_found] = [*session.perform_collect(files, genitems=False)]
    finally:
        options.markexpr = wanted
    return True


def _files(arg: str) -> list[str]:
    """What is in a directory, in order; anything else is itself."""
    return sorted(map(str, Path(arg).rglob("test_*.py"))) if Path(arg).is_dir() else [arg]


def _mine(session: pytest.Session, taken: Path) -> Iterator[pytest.Item]:
    for file in session.stash[_found]:
        try:
            (taken / str(file.path).replace("/", "-")).touch(exist_ok=False)
        except FileExistsError:
            continue
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # as pytest would collect them
            tests = [*session.genitems(file)]
        session.config.hook.pytest_collection_modifyitems(session=session, config=session.config, items=tests)
        session.items += tests
        session.testscollected += len(tests)
        for test in tests:
            if time.time() < float(os.environ.get(DEADLINE) or "inf"):
                yield test
            else:
                with (taken / "not-run").open("a") as f:
                    f.write(f"{test.nodeid}\n")


def note_failure(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Tell ``tests/all.sh`` which test to run again as a diagnosis, and how it has failed."""
    if heap():
        with Path(heap(), "failed").open("a") as f:
            f.write(f"{report.nodeid}\n")
        lines = [line[:300] for line in report.longreprtext.splitlines() if line.startswith((">", "E "))]
        with Path(heap(), "errors").open("a") as f:
            f.write("\n".join([report.nodeid, *lines[:12], *lines[12:][-8:], ""]))


def run(session: pytest.Session) -> bool | None:
    """As pytest's own loop, for the tests that are ours; None where nothing is shared."""
    if not heap() or session.config.option.collectonly:
        return None
    items = _mine(session, Path(heap()))
    item = next(items, None)
    while item is not None:
        following = next(items, None)
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        if session.shouldfail:
            raise session.Failed(session.shouldfail)
        if session.shouldstop:
            raise session.Interrupted(session.shouldstop)
        item = following
    return True
