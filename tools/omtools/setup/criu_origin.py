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
"""Days since the last check of the mirror after which ``mosctl doctor`` recommends an update."""
_FILE = "origin.json"


@dataclass(frozen=True)
class Origin:
    """The provenance of the private CRIU. ``source`` is :data:`SYSTEM` or a suite; ``parts`` has the version of each file or package
    copied.
    """

    source: str
    parts: dict[str, str]

    def save(self, home: Path) -> None:
        """Write this origin to the CRIU directory ``home``. The file's mtime records the last check for updates."""
        new = home / f"{_FILE}.new"
        new.write_text(json.dumps(asdict(self)))
        os.replace(new, home / _FILE)


def load(home: Path) -> Origin | None:
    """Read the origin of the CRIU in ``home``. Return None for a copy that version 0.1.0 or an administrator installed."""
    try:
        return Origin(**json.loads((home / _FILE).read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def of_files(files: Iterable[Path]) -> Origin:
    """Return the origin record for a CRIU copied from the system's ``files``."""
    return Origin(SYSTEM, {str(f): _version(f) for f in files})


def _version(file: Path) -> str:
    try:
        st = file.stat()
    except FileNotFoundError:
        return ""
    return f"{st.st_size} {st.st_mtime_ns}"


def changed(home: Path) -> list[str]:
    """Return the system files that were updated after being copied into the CRIU directory ``home``."""
    origin = load(home)
    if origin is None or origin.source != SYSTEM:
        return []
    return [name for name, version in origin.parts.items() if _version(Path(name)) not in (version, "")]


def status(home: Path) -> tuple[bool, str]:
    """Return whether the private CRIU in ``home`` is known to be current, and an explanation. Needs no network."""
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
