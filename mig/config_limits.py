"""Limits of the configuration as a whole, checked before it is parsed: tomllib's time and memory grow with the square of a dotted key."""

from __future__ import annotations

import re
from pathlib import Path

from mig.errors import BadInput

BYTES = 1 << 20
"""Maximum size of all configuration files together. ``KEYS`` and ``LIST_ITEMS`` also count all files."""
KEYS = 2048
LIST_ITEMS = 16384
FILES = 256
PUNCTUATION = 128
"""Maximum number of dots, and of opening brackets, outside the strings and comments of one file. Setting every key takes fewer than 40."""
STRING = 255
"""Maximum number of characters in one string value."""

_TEXT = re.compile(
    r"#[^\n]*+"
    r'|"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'[^'\n]*+'?",
    re.DOTALL,
)


def structure(toml: str) -> str:
    """Blank out the strings and comments of TOML text: each becomes its first character followed by NULs, so offsets are preserved."""
    return _TEXT.sub(lambda m: m[0][0].ljust(len(m[0]), "\0"), toml)


class Budget:
    """The part of each limit that remains after the configuration files read so far."""

    def __init__(self) -> None:
        self.bytes, self._keys, self._items = BYTES, KEYS, LIST_ITEMS

    def read(self, file: Path, size: int) -> None:
        """Count the bytes of a file; raises :class:`BadInput`."""
        self.bytes -= size
        if self.bytes < 0:
            raise over(file, f"{BYTES} bytes in all files together")

    def parse(self, file: Path, toml: str) -> None:
        """Charge a file's keys and list items to the budget; raise :class:`BadInput` if any limit is exceeded."""
        bare = structure(toml)
        self._keys -= bare.count("=")
        self._items -= bare.count(",")
        if self._keys < 0:
            raise over(file, f"{KEYS} keys in all files together")
        if self._items < 0:
            raise over(file, f"{LIST_ITEMS} list items in all files together")
        for what, count in (("dots", bare.count(".")), ("opening brackets", bare.count("[") + bare.count("{"))):
            if count > PUNCTUATION:
                raise over(file, f"{PUNCTUATION} {what} outside the strings and comments of a file")


def over(file: Path, limit: str) -> BadInput:
    """Return the error for a configuration file that exceeds ``limit``."""
    return BadInput(f"{file} exceeds the configuration's limit of {limit}")
