"""The id of a node stays, and is none that other machines have as well."""

from __future__ import annotations

from pathlib import Path

import pytest
from omdiscd.gossip import node_id

from mig import paths


def test_a_node_without_a_pool_gets_its_id_when_it_has_an_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "STATE", tmp_path / "state")
    assert node_id.stable("127.0.0.1") == node_id.stable("127.0.0.1") == 1
    first = node_id.stable("10.0.3.7")
    assert first == 3 * 256 + 7
    assert node_id.stable("10.0.9.9") == node_id.stable("127.0.0.1") == first
