"""Limits of the configuration as a whole, checked before it is parsed: tomllib's time and memory grow with the square of a dotted key."""

from __future__ import annotations

import re
from pathlib import Path

from mig.errors import BadInput

BYTES = 1 << 20
"""Of all files together, as are the next two."""
KEYS = 2048
LIST_ITEMS = 16384
FILES = 256
PUNCTUATION = 128
"""Dots, and opening brackets, outside the strings and comments of one file.  A file that sets every key has fewer than 40 of each."""
STRING = 255
"""Characters of one value."""

_TEXT = re.compile(
    r"#[^\n]*+"
    r'|"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'[^'\n]*+'?",
    re.DOTALL,
)


def structure(toml: str) -> str:
    """The same length of text, in which each string and comment is its first character followed by NULs."""
    return _TEXT.sub(lambda m: m[0][0].ljust(len(m[0]), "\0"), toml)


class Budget:
    """What the files that were read so far have left of the limits."""

    def __init__(self) -> None:
        self.bytes, self._keys, self._items = BYTES, KEYS, LIST_ITEMS

    def read(self, file: Path, size: int) -> None:
        """Count the bytes of a file; raises :class:`BadInput`."""
        self.bytes -= size
        if self.bytes < 0:
            raise over(file, f"{BYTES} bytes in all files together")

    def parse(self, file: Path, toml: str) -> None:
        """Count what a file is made of; raises :class:`BadInput`."""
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
    """The refusal."""
    return BadInput(f"{file} exceeds the configuration's limit of {limit}")
