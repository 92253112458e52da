"""What a guest says to an X server or a bus stays as it is, but for its questions for shared memory and descriptors."""

from __future__ import annotations

import itertools
import struct

from hypothesis import given
from hypothesis import strategies as st

from mig.channels.desktop import RemoteClientFilter

_cuts = st.sets(st.integers(0, 200))


def passed(name: str, data: bytes, cuts: set[int]) -> bytes:
    change = RemoteClientFilter(name)
    return b"".join(change(data[a:b]) for a, b in itertools.pairwise([0, *sorted(cuts), None]))


@given(st.sampled_from("<>"), _cuts)
def test_x11(order: str, cuts: set[int]) -> None:
    def query(name: bytes) -> bytes:
        return struct.pack(f"{order}BxHHxx", 98, 2 + (len(name) + 3) // 4, len(name)) + name + bytes(-len(name) % 4)

    setup = struct.pack(f"{order}cx4Hxx", b"l" if order == "<" else b"B", 11, 0, 18, 16) + b"MIT-MAGIC-COOKIE-1" + bytes(18)
    alike = query(b"MIT-SHM")
    pictures = struct.pack(f"{order}BxH", 72, 5) + alike + struct.pack(f"{order}BxHI", 72, 0, 6) + alike
    same = setup + pictures + struct.pack(f"{order}BxH", 43, 1) + query(b"MIT-SHM2") + query(b"")
    assert passed("\0/tmp/.X11-unix/X0", same + query(b"MIT-SHM") + query(b"DRI3"), cuts) == same + query(b"MIT-SH_") + query(b"DRI_")


@given(_cuts)
def test_dbus(cuts: set[int]) -> None:
    said = b"\0AUTH EXTERNAL\r\nDATA\r\nNEGOTIATE_UNIX_F%b\r\nBEGIN\r\nNEGOTIATE_UNIX_FD\r\n"
    assert passed("/any", said % b"D", cuts) == said % b"_"
    assert passed("/any", said[1:] % b"D", cuts) == said[1:] % b"D"
