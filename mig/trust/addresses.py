"""The current address of each node of the pool, written by omdiscd and read by all processes of the node.

This is a separate file from the certificate table, so that agents and keepers that outlive an upgrade can still read that table.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mig import paths
from mig.trust.shared_table import Shared


class Addresses:
    """The on-disk table that maps node IDs to addresses."""

    def __init__(self, path: Path | None = None) -> None:
        self._file = Shared[dict[int, str]](path or paths.TRUST / "addresses.json", {}, lambda t: sorted(t.items()), _parse)

    def write(self, nodes: Iterable[tuple[int, str]]) -> None:
        """Replace the table by ``nodes``: id and address of each.  No-op when equal."""
        self._file.write(dict(nodes))

    def of(self, node: int) -> str:
        """The address of the node with this id; "" when it is not known."""
        return self._file.read().get(node, "")


def _parse(rows: list[tuple[Any, Any]]) -> dict[int, str]:
    return {int(i): str(addr) for i, addr in rows}
