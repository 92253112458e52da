"""Names are bytes.

What comes from the kernel (the name of a program, an argument, a path, a host's name) may be any bytes but NUL, and the kernel itself cuts
the name of a program at 15 bytes, in the middle of a letter if need be.  In our strings a byte that belongs to no UTF-8 character is a lone
surrogate, as :func:`os.fsdecode` makes it.  So names travel (:mod:`mig.wire`) and are compared; here is how they are shown.
"""

from __future__ import annotations

_SHORT = {"\n": r"\n", "\t": r"\t", "\r": r"\r"}


def shown(text: str) -> str:
    r"""``text`` for people, on one line: what would steer a terminal, and bytes that are no character, as ``\n``, ``\x1b``, ``\u202e``."""
    return text if text.isprintable() else "".join(c if c.isprintable() else _escaped(c) for c in text)


def _escaped(c: str) -> str:
    n = ord(c)
    if 0xDC80 <= n <= 0xDCFF:
        return f"\\x{n - 0xDC00:02x}"
    return _SHORT.get(c) or (f"\\x{n:02x}" if n < 0x80 else f"\\u{n:04x}" if n < 0x10000 else f"\\U{n:08x}")


def raw(name: str) -> bytes:
    """The bytes that it is."""
    return name.encode("utf-8", "surrogateescape")


def text(name: str) -> str:
    """For readers that know text only: U+FFFD stands for what is no character."""
    return name if is_text(name) else raw(name).decode("utf-8", "replace")


def is_text(name: str) -> bool:
    """Whether all of it is characters."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
