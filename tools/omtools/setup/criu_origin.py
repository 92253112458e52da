"""Where the private CRIU came from, and whether it is due for an update: no package manager knows of that copy or of its libraries."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

SYSTEM = "system"
DUE_DAYS = 14
"""After so long without a look at the mirror, ``mosctl doctor`` asks for one."""
_FILE = "origin.json"


@dataclass(frozen=True)
class Origin:
    """``source``: :data:`SYSTEM` or a suite of the mirror.  ``parts``: the version of each file or package that the copy was made of."""

    source: str
    parts: dict[str, str]

    def save(self, home: Path) -> None:
        """Record it in a CRIU's directory; the file's time is that of the last check."""
        new = home / f"{_FILE}.new"
        new.write_text(json.dumps(asdict(self)))
        os.replace(new, home / _FILE)


def load(home: Path) -> Origin | None:
    """None for a copy that version 0.1.0 or an administrator has put there."""
    try:
        return Origin(**json.loads((home / _FILE).read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def of_files(files: Iterable[Path]) -> Origin:
    """The origin of a copy of these files of the system."""
    return Origin(SYSTEM, {str(f): _version(f) for f in files})


def _version(file: Path) -> str:
    try:
        st = file.stat()
    except FileNotFoundError:
        return ""
    return f"{st.st_size} {st.st_mtime_ns}"


def changed(home: Path) -> list[str]:
    """Files of the system that were replaced after they had been copied."""
    origin = load(home)
    if origin is None or origin.source != SYSTEM:
        return []
    return [name for name, version in origin.parts.items() if _version(Path(name)) not in (version, "")]


def status(home: Path) -> tuple[bool, str]:
    """Whether the copy is known to be current, and why; needs no network."""
    origin = load(home)
    if origin is None:
        return False, "it is not known where the private CRIU and its libraries came from"
    if files := changed(home):
        return False, f"the private CRIU is a copy of the system's, where {files[0]} has been updated since"
    if origin.source == SYSTEM:
        if all(_version(Path(name)) for name in origin.parts):
            return True, "the private CRIU and its libraries are the same as the system's"
        return False, "the private CRIU is a copy of files that the system no longer has"
    days = int((time.time() - (home / _FILE).stat().st_mtime) // 86400)
    return days < DUE_DAYS, f"the private CRIU and its libraries are those of {origin.source}, as of {days} days ago"
