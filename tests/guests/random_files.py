"""``random_files.py DIRECTORY FIRST_SEED SEEDS``: random file operations in three phases, with a subdirectory for each seed.

It prints the outcome of each operation and the final trees.  If ``$D`` is set, it waits between the phases like a ``Script``.
"""

from __future__ import annotations

import ctypes
import errno
import os
import random
import stat
import sys
import time
import zlib
from collections.abc import Callable, Iterator

libc = ctypes.CDLL(None, use_errno=True)
AT_FDCWD, RENAME_EXCHANGE = -100, 2
OPERATIONS = 60


def checked(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "")


def describe(file: str | int) -> object:
    st = os.fstat(file) if isinstance(file, int) else os.lstat(file)
    if not stat.S_ISREG(st.st_mode):
        return oct(st.st_mode)
    if isinstance(file, int):
        return oct(st.st_mode), st.st_size, zlib.crc32(os.pread(file, 1 << 22, 0)), os.lseek(file, 0, os.SEEK_CUR)
    with open(file, "rb") as f:
        return oct(st.st_mode), st.st_size, zlib.crc32(f.read()), st.st_nlink


class Tree:
    def __init__(self, top: str, seed: int) -> None:
        self.top, self.random, self.fds = f"{top}/{seed}", random.Random(seed), list[int]()
        for name in "xy":
            os.makedirs(f"{self.top}/{name}")
        for _ in range(4):
            os.write(self.open(self.file(), 0), self.random.randbytes(50000))

    def file(self) -> str:
        return self.random.choice(("", "x/", "y/")) + self.random.choice("abc")

    def open(self, name: str, flags: int) -> int:
        self.fds.append(os.open(f"{self.top}/{name}", os.O_RDWR | os.O_CREAT | flags, 0o644))
        if len(self.fds) > 3:
            os.close(self.fds.pop(0))
        return self.fds[-1]

    def paths(self) -> Iterator[str]:
        return iter(sorted(f"{d}/{name}" for d, directories, files in os.walk(self.top) for name in directories + files))

    def change(self) -> str:
        r = self.random
        names = [self.file(), self.file(), *r.sample(("x", "y", "z", "x/z"), 2)]
        a, b, x, y = (f"{self.top}/{name}" for name in names)
        fd, other, at, size = r.choice(self.fds), r.choice(self.fds), r.randrange(200000), r.choice((1, 100, 4096, 70000))
        operations: dict[str, Callable[[], object]] = {
            "open": lambda: describe(self.open(names[0], r.choice((0, os.O_APPEND, os.O_TRUNC)))),
            "write": lambda: os.write(fd, r.randbytes(size)),
            "pwrite": lambda: os.pwrite(fd, r.randbytes(size), at),
            "ftruncate": lambda: os.ftruncate(fd, at),
            "truncate": lambda: os.truncate(a, 0),
            "fallocate": lambda: checked(libc.fallocate(fd, r.choice((0, 1, 3, 16)), ctypes.c_long(at), ctypes.c_long(size))),
            "copy": lambda: os.copy_file_range(fd, other, size, at // 8, at),
            "read": lambda: (describe(fd), describe(a)),
            "link": lambda: os.link(a, b),
            "unlink": lambda: os.unlink(a),
            "rename": lambda: os.rename(a, b),
            "exchange": lambda: checked(libc.renameat2(AT_FDCWD, a.encode(), AT_FDCWD, b.encode(), RENAME_EXCHANGE)),
            "chmod": lambda: os.chmod(a, r.choice((0o600, 0o755))),
            "mkdir": lambda: os.mkdir(x),
            "rmdir": lambda: os.rmdir(x),
            "rename directory": lambda: os.rename(x, y),
            "exchange directories": lambda: checked(libc.renameat2(AT_FDCWD, x.encode(), AT_FDCWD, y.encode(), RENAME_EXCHANGE)),
        }
        name = r.choice(list(operations))
        try:
            outcome = operations[name]()
        except OSError as e:
            outcome = errno.errorcode[e.errno or 0]
        return f"{os.path.basename(self.top)} {name} {names} {self.fds.index(fd) if fd in self.fds else ''}: {outcome}"

    def close_linked(self) -> None:
        """Close the files that are open by a deleted name and have another, because they prevent a checkpoint."""
        for n, fd in enumerate(self.fds):
            if os.readlink(f"/proc/self/fd/{fd}").endswith(" (deleted)") and os.fstat(fd).st_nlink:
                os.close(fd)
                self.fds[n] = os.open(f"{self.top}/a", os.O_RDWR | os.O_CREAT, 0o644)


def step(name: str) -> None:
    if directory := os.environ.get("D"):
        os.close(os.open(f"{directory}/at-{name}", os.O_CREAT, 0o644))
        while not os.path.exists(f"{directory}/go-{name}"):
            time.sleep(0.1)


def main(top: str, first: int, count: int) -> None:
    trees = [Tree(top, seed) for seed in range(first, first + count)]
    for phase in "abc":
        for tree in trees:
            print(*(tree.change() for _ in range(OPERATIONS)), sep="\n", flush=True)
            tree.close_linked()
        numbers = {path: os.lstat(path).st_ino for tree in trees for path in tree.paths()}
        step(phase)
        for path in (path for tree in trees for path in tree.paths()):
            print(path.removeprefix(top), describe(path))
        print("renumbered:", [path for path, number in numbers.items() if os.path.exists(path) and os.lstat(path).st_ino != number])


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
