"""The compiled helpers: what each is made of, and whether the one that is there belongs to this version of the project.

Only the standard library, as in :mod:`mig.installation`.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from mig import paths

SOURCES = {
    "deputy": ("deputy/deputy.c",),
    "mospam": ("pam/mospam.c",),
    "mosrun": ("mosrun.c",),
    "shim.so": ("criu/shim.c",),
    "pages.so": ("memory/carry.c", "memory/source/fingerprints.c", "network/options.c", "trust/direct.c", "trust/tls.h", "memory/pages.h"),
    "relay": (*(f"relay/{f}.c" for f in ("relay", "busy_poll", "confine", "resume", "stream", "tunnel")), "relay/relay.h", "trust/tls.h"),
}
"""Name in libexec -> files of the package ``mig``, of which the compiler gets those that end in ``.c``."""


def sources(name: str) -> list[Path]:
    """The files of a helper."""
    return [Path(__file__).parent / f for f in SOURCES[name]]


def version(name: str) -> str:
    """What tells a helper of this version from others: the SHA-256 of its sources."""
    return hashlib.sha256(b"".join(f.read_bytes() for f in sources(name))).hexdigest()


def record(libexec: Path, name: str) -> Path:
    """The file that says from what a helper was compiled: its version, then the compiler's options."""
    return libexec / "built" / name


def problem(name: str) -> str:
    """Why a helper cannot be used, ``""`` when it can: one of another version speaks another language with us."""
    libexec = paths.libexec()
    if not os.access(libexec / name, os.X_OK):
        return f"{libexec / name} is missing"
    try:
        built = record(libexec, name).read_text()
    except FileNotFoundError:
        return ""  # it came with us in one package
    return "" if built.startswith(f"{version(name)} ") else f"{libexec / name} was compiled for another version of the project"
