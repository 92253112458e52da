"""Escapes names that come from the kernel, which are bytes and not necessarily text.

A program name, argument, path or host name may contain any byte but NUL, and the kernel truncates program names at 15 bytes, even inside
a character. In our strings each byte that is not valid UTF-8 is a lone surrogate, as in :func:`os.fsdecode`. Names are sent
(:mod:`mig.wire`) and compared in that form; this module prepares them for display.
"""

from __future__ import annotations

_SHORT = {"\n": r"\n", "\t": r"\t", "\r": r"\r"}


def shown(text: str) -> str:
    r"""Return ``text`` as one printable line, with control characters and invalid bytes escaped as ``\n``, ``\x1b`` or ``\u202e``."""
    return text if text.isprintable() else "".join(c if c.isprintable() else _escaped(c) for c in text)


def _escaped(c: str) -> str:
    n = ord(c)
    if 0xDC80 <= n <= 0xDCFF:
        return f"\\x{n - 0xDC00:02x}"
    return _SHORT.get(c) or (f"\\x{n:02x}" if n < 0x80 else f"\\u{n:04x}" if n < 0x10000 else f"\\U{n:08x}")


def raw(name: str) -> bytes:
    """Return the original bytes of a name."""
    return name.encode("utf-8", "surrogateescape")


def text(name: str) -> str:
    """Return a name as valid Unicode, with U+FFFD in place of invalid bytes."""
    return name if is_text(name) else raw(name).decode("utf-8", "replace")


def is_text(name: str) -> bool:
    """Return whether a name is valid Unicode."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
