"""A cgroup in which a test records tracepoints."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.kernel import hierarchies


@pytest.fixture
def group() -> Iterator[Path]:
    (path := hierarchies.find(hierarchies.of(os.getpid())).path / f"traced-{os.getpid()}").mkdir()
    yield path
    path.rmdir()
