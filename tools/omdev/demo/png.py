"""Normalizes PNG files for comparison, by removing the timestamps that their writer added."""

from __future__ import annotations

import struct

SIGNATURE = b"\x89PNG\r\n\x1a\n"
_DATED = (b"tIME", b"tEXt", b"zTXt", b"iTXt")


def picture(data: bytes) -> bytes:
    """Return a PNG without its time and text chunks; raise ``ValueError`` if ``data`` is not a PNG."""
    if not data.startswith(SIGNATURE):
        raise ValueError("not a PNG file")
    kept = [SIGNATURE]
    at = len(SIGNATURE)
    while at < len(data):
        if at + 12 > len(data):
            raise ValueError("the PNG file is truncated")
        length, kind = struct.unpack_from(">I4s", data, at)
        if kind not in _DATED:
            kept.append(data[at : at + 12 + length])
        at += 12 + length
    if at != len(data) or not kept[-1][4:8] == b"IEND":
        raise ValueError("the PNG file is truncated")
    return b"".join(kept)
