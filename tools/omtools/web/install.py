"""Installs the page as a Cockpit package.  Standard library only: the Debian package is built with it too."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

NAME = "openmosix"
"""The name of the Cockpit package, and the page's path in the URL."""
SOURCE = Path(__file__).parent / "page"
_INTERPRETER = """\
// The interpreter that has this installation's Python packages.
export const PYTHON = {};
"""


def is_wanted() -> bool:
    """Return whether Cockpit is installed on this machine, or a directory for the page is named."""
    return bool(os.environ.get("MIG_COCKPIT_DIR")) or shutil.which("cockpit-bridge", path="/usr/local/bin:/usr/bin") is not None


def local_directory() -> Path:
    """Return where the page belongs when dpkg does not manage it."""
    return Path(os.environ.get("MIG_COCKPIT_DIR") or "/usr/local/share/cockpit") / NAME


def is_current(directory: Path, python: Path) -> bool:
    """Return whether ``directory`` holds this version of the page, set up to run ``python``."""
    return directory.is_dir() and {f.name: f.read_bytes() for f in directory.iterdir() if f.is_file()} == _files(python)


def write(directory: Path, python: Path) -> None:
    """Replace ``directory`` with the page, readable by everybody and set up to run ``python``."""
    umask = os.umask(0o022)
    try:
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir(parents=True)
        for name, content in _files(python).items():
            (directory / name).write_bytes(content)
    finally:
        os.umask(umask)


def _files(python: Path) -> dict[str, bytes]:
    return {f.name: f.read_bytes() for f in SOURCE.iterdir()} | {"interpreter.js": _INTERPRETER.format(json.dumps(str(python))).encode()}
