"""The transport of the channels under test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mig import paths
from mig.trust import links, relay_control, store
from tests.support.kernel import channels_lab


@pytest.fixture(autouse=True)
def transport(request: pytest.FixtureRequest, relay_build: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make ``channels_lab.connection`` pass a relay, if the test is marked so. This process is then node 1, and knows itself."""
    if getattr(request, "param", "tcp") == "tcp":
        yield
        return
    monkeypatch.setattr(paths, "TRUST", tmp_path / "trust")
    monkeypatch.setattr(links, "_store", None)
    monkeypatch.setattr(channels_lab, "is_relayed", True)
    links.known().write([(1, "n1", store.make_identity())])
    yield
    relay_control.stop()
