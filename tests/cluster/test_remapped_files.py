"""A process maps a file at the addresses of an earlier mapping, whose access mode /proc/PID/map_files still shows."""

from __future__ import annotations

import pytest

from tests.support.lab.helpers import migrate, servant

REMAP = """
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype, libc.mmap.argtypes = ctypes.c_void_p, [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
libc.mprotect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
READ, BOTH, MAP_FIXED, name = mmap.PROT_READ, mmap.PROT_READ | mmap.PROT_WRITE, 0x10, f"/tmp/remapped-{os.getpid()}"
with open(name, "wb") as f: f.write(b"old".ljust(8192))
def map_file(path, flags, protection, kind, at=None):
    fd = os.open(path, flags)
    at = libc.mmap(at, 8192, protection, kind | (MAP_FIXED if at else 0), fd, 0)
    os.close(fd)
    os.lstat(f"/proc/self/map_files/{at:x}-{at + 8192:x}")  # as an earlier checkpoint or lsof does
    return at
"""


@pytest.mark.parametrize("earlier", [[], ["n3"]], ids=["from home", "from a host"])
def test_a_file_that_is_now_writable(lab, earlier):
    with servant(lab) as s:
        for node in earlier:
            migrate(lab, s.pid, node)
        s.do(REMAP + "at = map_file(name, os.O_RDONLY, READ, mmap.MAP_SHARED)")
        s.do("map_file(name, os.O_RDWR, BOTH, mmap.MAP_SHARED, at); ctypes.memmove(at, b'new', 3); libc.mprotect(at, 8192, READ)")
        migrate(lab, s.pid, "n2")
        assert s.ask("ctypes.string_at(at, 3), libc.mprotect(at, 8192, BOTH)") == (b"new", 0)
        s.do("os.unlink(name)")


@pytest.mark.thorough
def test_a_file_that_the_user_may_only_read(lab):
    lab.run("n1", "printf %-8192s theirs > /tmp/read-only; chmod 644 /tmp/read-only", check=True)
    with servant(lab) as s:
        s.do(REMAP + "at = map_file(name, os.O_RDWR, BOTH, mmap.MAP_SHARED)")
        s.do("map_file('/tmp/read-only', os.O_RDONLY, READ, mmap.MAP_SHARED, at); os.unlink(name)")
        for node in ("n2", "home"):
            migrate(lab, s.pid, node)
            assert s.ask("ctypes.string_at(at, 6), libc.mprotect(at, 8192, BOTH)") == (b"theirs", -1)
    lab.run("n1", "rm /tmp/read-only", check=True)
