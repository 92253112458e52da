"""Decodes text files as editors really save them: with a byte order mark, in another encoding, or with foreign line endings.

Unambiguous input is accepted. Anything else is refused with the cause and a command that converts the file.
"""

from __future__ import annotations

import codecs
import re
import shlex
import unicodedata

from mig.errors import BadInput

_MARKS = (
    (codecs.BOM_UTF32_LE, "UTF-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
_NON_ASCII = re.compile(r"[\0-\x7f]?[^\0-\x7f]{1,256}")
"""The chunks that are normalized one at a time, because normalization is quadratic in the length of a run of combining accents."""


def wide(data: bytes) -> str:
    """Return the UTF-16 or UTF-32 encoding of ``data``, as Python and iconv name it, or "" if it is neither."""
    for mark, name in _MARKS:
        if data.startswith(mark):
            return name
    for name, zeros in (("UTF-16LE", data[1::2]), ("UTF-16BE", data[::2])):  # without a mark: no other text has bytes that are zero
        if zeros.count(0) > len(data) // 4:
            return name
    return ""


def utf8(data: bytes, file: str) -> str:
    """Decode a file that must be UTF-8, without its byte order mark. Raise :class:`BadInput` for other encodings and lone carriage
    returns.

    The text is normalized to NFC, because macOS stores accented letters decomposed.
    """
    if found := wide(data):
        raise BadInput(f"{file} is saved as {found}, not as UTF-8", hint=_conversion_hint(file, found))
    try:
        text = _NON_ASCII.sub(lambda m: unicodedata.normalize("NFC", m[0]), data.decode().removeprefix("\ufeff"))
    except UnicodeDecodeError as e:
        line = _line(data[: e.start].decode())
        raise BadInput(
            f"{file} is not saved as UTF-8, but as Latin-1 or in another old encoding: line {line} has the byte 0x{data[e.start]:02X}",
            hint=_conversion_hint(file, "WINDOWS-1252"),
        ) from None
    if lone := re.search(r"\r(?!\n)", text):
        raise BadInput(
            f"line {_line(text[: lone.start()])} of {file} ends with a lone carriage return, as old Macs wrote them",
            hint=f"choose line ends of Unix (LF) where your editor saves it, or: sed -i 's/\\r*$//; s/\\r/\\n/g' {shlex.quote(file)}",
        )
    return text


def _conversion_hint(file: str, encoding: str) -> str:
    name, new = shlex.quote(file), shlex.quote(f"{file}.new")
    return f"choose UTF-8 where your editor saves it, or: iconv -f {encoding} -t UTF-8 {name} >{new} && mv {new} {name}"


def _line(before: str) -> int:
    return len(re.findall(r"\r\n?|\n", before)) + 1
