"""Guests whose root has exited."""

from __future__ import annotations

from typing import Any

from tests.support.lab.helpers import file_text


def rootless_guest(lab: Any) -> dict[str, Any]:
    """Wait until n1 has a guest that continues under its successor's PID, and return its row."""

    def found() -> list[dict[str, Any]]:
        rows = lab.ask("n1", "guests", all=True)["guests"]
        return [g for g in rows if g["survivors"] and file_text(lab, f"/proc/{g['pid']}/comm") == "mig-deputy\n"]

    row: dict[str, Any] = lab.wait_for(found, "a guest has outlived its root")[0]
    return row
