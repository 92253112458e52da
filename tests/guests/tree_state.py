"""``tree_state.py show DIR`` prints all that can be learnt of a directory. ``tree_state.py change DIR SEED`` changes it at random."""

import contextlib
import hashlib
import mmap
import os
import random
import shutil
import stat
import sys
import time

NAMES = ["a.h", "b.so", "c", "d", "d/e.h", "d/f", "d/f/g"]


def show() -> None:
    for name in NAMES * 2:  # the second open of a header is cached
        try:
            st = os.lstat(name)
            about = [st.st_ino % 2**32, oct(st.st_mode), st.st_size, st.st_mtime_ns, st.st_nlink]  # the rest tells file systems apart
            if stat.S_ISLNK(st.st_mode):
                about.append(os.readlink(name))
            elif stat.S_ISDIR(st.st_mode):
                about.append(sorted(os.listdir(name)))
            else:
                with open(name, "rb") as f:
                    about.append(hashlib.sha256(f.read()).hexdigest()[:16])
        except OSError as e:
            about = [e.strerror]
        print(name, *about)


def remove(name: str) -> None:
    with contextlib.suppress(OSError):
        shutil.rmtree(name) if os.path.isdir(name) and not os.path.islink(name) else os.unlink(name)


def write(name: str, data: bytes, mode: str = "wb") -> None:
    with open(name, mode) as f:
        f.write(data)


def change(chance: random.Random) -> None:
    name, data = chance.choice(NAMES), chance.randbytes(8192)
    match chance.choice(["new", "new", "directory", "link", "rewrite", "rewrite with the old time", "mapping", "rename", "mode", "remove"]):
        case "new":  # ext4 gives it the old one's inode number
            remove(name)
            write(name, data)
        case "directory":
            remove(name)
            os.mkdir(name)
        case "link":
            remove(name)
            os.symlink(data[:4].hex(), name)
        case "rewrite":
            write(name, data, "r+b")
        case "rewrite with the old time":
            st = os.stat(name)
            write(name, data, "r+b")
            os.utime(name, ns=(st.st_atime_ns, st.st_mtime_ns))
        case "mapping":  # on a tmpfs this changes no timestamp
            with open(name, "r+b") as f, mmap.mmap(f.fileno(), 0) as mapped:
                mapped[:8] = bytes(a ^ b for a, b in zip(mapped[:8], data, strict=False))
        case "rename":
            os.rename(name, chance.choice(NAMES))
        case "mode":
            os.chmod(name, chance.choice([0o700, 0o700, 0]))
        case "remove":
            remove(name)


os.chdir(sys.argv[2])
if sys.argv[1] == "show":
    show()
else:
    chance = random.Random(sys.argv[3])
    for _ in range(12):
        with contextlib.suppress(OSError):
            change(chance)
    time.sleep(0.03)  # a file is cached only if its timestamps are older than a clock tick
