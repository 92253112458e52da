"""Shared memory that goes ahead of the pause, and is written on in every way meanwhile."""

from __future__ import annotations

import textwrap
from typing import Any

import pytest

from tests.support.lab.helpers import migrate, servant

MODES = (("n2", "pre-copy"), ("n3", "post-copy"), ("home", "full"), ("n2", "pre-copy-only"))
SIZE = 16 << 20
WRITER = """
import random
SIZE, PAGE = 16 << 20, 4096
libc = ctypes.CDLL(None); libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
anonymous, file, own = mmap.mmap(-1, SIZE), os.memfd_create('file'), bytearray(SIZE)
os.ftruncate(file, SIZE); mapped = mmap.mmap(file, SIZE)
def write(page, data):
    at = page * PAGE
    anonymous[at:at + PAGE] = own[at:at + PAGE] = data
    if not data[0]:
        libc.fallocate(file, 3, at, PAGE)
    elif page % 2:
        os.pwrite(file, data, at)
    else:
        mapped[at:at + PAGE] = data
for page in range(SIZE // PAGE):
    write(page, b'x' + os.urandom(PAGE - 1))
stop = []
def work():
    while not stop:
        write(random.randrange(SIZE // PAGE), random.choice((bytes(PAGE), b'y' + os.urandom(15) + bytes(PAGE - 16))))
        time.sleep(0.0005)
def open_pipes():
    while True:
        for fd in os.pipe():
            time.sleep(0.001)
            os.close(fd)
threading.Thread(target=open_pipes, daemon=True).start()  # what is new in the pause is looked at again, when we have its memory open
"""
KINDS = """
import tempfile
both = mmap.mmap(-1, 8 << 20)  # with a child, which counts in its last bytes
both[:8] = b'parent 1'
if not os.fork():
    while both[0]:
        both[-8:] = (int.from_bytes(both[-8:], 'little') + 1).to_bytes(8, 'little')
        time.sleep(0.001)
    os._exit(0)
name = tempfile.mkdtemp(dir='/dev/shm') + '/x'
heap = os.open(name, os.O_RDWR | os.O_CREAT, 0o640)  # as Python's multiprocessing shares arrays
os.unlink(name)
os.ftruncate(heap, 12 << 20)
array, written = mmap.mmap(heap, 12 << 20), os.urandom(12 << 20)
array[:] = written
def heap_is_good():
    st = os.fstat(heap)
    whose = st.st_mode & 0o777, st.st_uid, st.st_nlink
    array[5 << 20] ^= 1  # seen by read(2), too
    changed = os.pread(heap, 1, 5 << 20)[0] == written[5 << 20] ^ 1
    array[5 << 20] ^= 1
    return changed and array[:] == written == os.pread(heap, 13 << 20, 0) and whose == (0o640, 1000, 0)
def goes_on():
    before = both[-8:]
    while both[-8:] == before:
        time.sleep(0.001)
    return True
class File:
    def __init__(self, name, size, seals):
        self.name, self.seals, self.contents = name, seals, os.urandom(size)
        self.fd = os.memfd_create(name, os.MFD_ALLOW_SEALING if seals is not None else 0)
        os.write(self.fd, self.contents)
        if seals:
            fcntl.fcntl(self.fd, fcntl.F_ADD_SEALS, seals)
    def good(self):
        link, seals = os.readlink(f'/proc/self/fd/{self.fd}'), fcntl.fcntl(self.fd, fcntl.F_GET_SEALS)
        same = os.fstat(self.fd).st_size == len(self.contents) and os.pread(self.fd, len(self.contents), 0) == self.contents
        return link == f'/memfd:{self.name} (deleted)' and seals == (1 if self.seals is None else self.seals) and same
files = [File('never mapped (deleted)', 5 << 20, None), File('', (5 << 20) + 123, 0)]
files.append(File('sealed', 5 << 20, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW))
"""


@pytest.mark.long
def test_what_is_written_while_it_goes_ahead(lab: Any) -> None:
    """By a mapping, by write(2), by holes; private memory, which goes another way, tells what it has to be."""
    with servant(lab) as s:
        s.do(WRITER)
        assert 2 * SIZE < s.move("n3")["bytes"] < 3 * SIZE  # each once, and not in the images too; private memory comes later
        for to, mode in MODES:
            s.do("stop.clear(); t = threading.Thread(target=work); t.start()")
            migrate(lab, s.pid, to, mode=mode)
            s.do("stop.append(1); t.join()")
            assert s.ask("(anonymous[:] == own, mapped[:] == own, os.pread(file, SIZE, 0) == own)") == (True, True, True), to


@pytest.mark.thorough
def test_who_shares_it_goes_on_sharing_it(lab: Any) -> None:
    """A child, and memory files of every kind."""
    with servant(lab) as s:
        s.do(textwrap.dedent(KINDS))
        for to, mode in MODES:
            sent = migrate(lab, s.pid, to, mode=mode)["bytes"]
            assert mode != "post-copy" or sent < 40 << 20  # 27 MiB of it once, and what else is in the images
            assert s.ask("(both[:8], goes_on(), [f.good() for f in files], heap_is_good())") == (b"parent 1", True, [True] * 3, True), to
        s.do("both[0] = 0; os.wait()")
