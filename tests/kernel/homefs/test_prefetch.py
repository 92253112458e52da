"""What a guest uses of mapped files is in its next host's memory before it comes, and stays there when it opens them."""

from __future__ import annotations

import os
import sys

from mig.homefs.client import prefetch
from tests.support.kernel.homefs_host import Home, Host, home, host

__all__ = ["home", "host"]

RESIDENT = """
def resident(name):
    with open(name, "rb") as f:
        m = mmap.mmap(f.fileno(), 0, flags=mmap.MAP_PRIVATE)
    pages = (ctypes.c_ubyte * (len(m) // 4096))()
    at = ctypes.addressof(ctypes.c_char.from_buffer(m))
    assert not ctypes.CDLL(None).mincore(ctypes.c_void_p(at), ctypes.c_size_t(len(m)), pages)
    return [i for i, p in enumerate(pages) if p & 1]
"""


def test_what_this_process_uses_of_its_program_and_libraries() -> None:
    pieces = dict(prefetch.used([os.getpid()]))
    program = os.path.realpath(sys.executable)
    size = os.stat(program).st_size
    assert sum(b - a for a, b in pieces[program]) > size // 10
    for a, b in pieces[program]:
        assert 0 <= a < b < size + prefetch.WINDOW


def test_it_is_read_once(home: Home, host: Host) -> None:
    home.run('open("big", "wb").write(b"x" * (4 << 20)); time.sleep(0.1)')
    root = host.root
    host.run(f"""
        from mig.homefs.client import prefetch as ahead
        {RESIDENT.replace(chr(10), chr(10) + " " * 8)}
        ahead.read({root!r}, [({home.here + "/big"!r}, [(0, 1 << 20), (3 << 20, 4 << 20)]), ("/nowhere", [(0, 4096)]), ("/../..", [])])
        wanted = [*range(256), *range(768, 1024)]
        until = time.monotonic() + 120
        while resident("big") != wanted: assert time.monotonic() < until, len(resident("big")); time.sleep(0.01)
        held = open("big", "rb"); assert resident("big") == wanted  # nor is it dropped when it is open already
    """)
