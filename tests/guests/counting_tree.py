"""A tree of four processes, each of which appends 0, 1, 2 … to its own file in the working directory until ``stop`` exists.

Usage: counting_tree.py MIB [pipes]. A process that runs twice, or from an earlier state, repeats a number. At its end each checks its
memory and its children's exit status, and prints its file's name and count: with ``pipes`` to its parent, which passes that on.
"""

import os
import sys
import time
import zlib

CHILDREN = {"root": ("a", "b"), "a": ("aa",)}


def start(name, readers):
    """Fork a child and return its PID. The pipe from it, if any, is added to ``readers``."""
    ends = os.pipe() if "pipes" in sys.argv else ()
    readers += ends[:1]
    if not (pid := os.fork()):
        if ends:
            os.dup2(ends[1], 1)
            for fd in (*readers, ends[1]):
                os.close(fd)
        run(name)
        os._exit(7)
    if ends:
        os.close(ends[1])
    return pid


def run(name):
    readers = []
    children = [start(child, readers) for child in CHILDREN.get(name, ())]
    memory = os.urandom(int(sys.argv[1]) << 20)
    digest, pid, count = zlib.crc32(memory), os.getpid(), 0
    out = os.open(f"{name}.{pid}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    while not os.path.exists("stop"):
        os.write(out, b"%d\n" % count)
        count += 1
        time.sleep(0.02)
    assert (zlib.crc32(memory), os.getpid()) == (digest, pid)
    os.write(1, f"{name}.{pid} {count}\n".encode())
    for reader in readers:
        while data := os.read(reader, 4096):
            os.write(1, data)
    assert [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children] == [7] * len(children)


run("root")
