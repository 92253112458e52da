"""Fetches Cockpit for a lab.  It is unpacked and not installed, because installing it would open its port on the machine."""

from __future__ import annotations

from pathlib import Path

from omtools.setup import debian
from omtools.setup.base import put_stamp, stamped

PACKAGES: debian.Signs = {
    "cockpit-ws": "/usr/lib/cockpit/cockpit-ws",
    "cockpit-bridge": "cockpit-bridge",
    "cockpit-system": "/usr/share/cockpit/shell",
    "sudo": "sudo",
}


def fetch(libexec: Path) -> Path | None:
    """Return a directory with the files of the packages that the machine lacks, or None if it lacks none.  Raises :class:`SetupError`."""
    if not (absent := debian.missing(PACKAGES)):
        return None
    tree, key = libexec / "cockpit", " ".join(absent)
    if not stamped(tree / "packages", key):
        debian.unpack(absent, tree, "the lab's web page")
        put_stamp(tree / "packages", key)
    return tree
