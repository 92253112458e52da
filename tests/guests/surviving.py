"""A job that shows whether it was ever disturbed: what it does next follows from its input, its files and all that it has done before.

``surviving.py DIRECTORY ROUNDS PAUSE``: reads a line every tenth round, writes one in each, and changes files in all the usual ways.  The
file ``table`` is locked from the first round on.  It ends when there is a file DIRECTORY.end, however quick the machine is.
With a fourth argument it has so many MiB of memory, changes a page of them in each round, and fails if one is wrong at the end.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import select
import sys
import time
from pathlib import Path

BLOCK = 4096
sleep = (lambda seconds: select.select([], [], [], seconds)) if "RELATIVE_SLEEP" in os.environ else time.sleep


def page(number: int, round_: int) -> bytes:
    """What it holds since that round."""
    return f"{number:8}{round_:8}".encode() * (BLOCK // 16)


def main() -> None:
    directory, rounds, pause = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
    written = [-1] * (sum(map(int, sys.argv[4:])) * 256)
    memory = bytearray(b"".join(page(i, -1) for i in range(len(written))))
    os.chdir(directory)
    with open("table", "wb") as f:
        f.truncate(64 * BLOCK)
    state = b""
    table = open("table", "r+b")  # noqa: SIM115  # for as long as it lives
    if "UNLOCKED" not in os.environ:
        fcntl.flock(table, fcntl.LOCK_EX)
    for n in range(rounds):
        if n % 10 == 0:
            state += sys.stdin.readline().encode()
        at = int.from_bytes(hashlib.sha256(state).digest()[:4], "little") % (64 * BLOCK - 100)
        table.seek(at)
        state = hashlib.sha256(state + table.read(100)).digest()
        table.seek(at)
        table.write(state * 3)
        table.flush()
        with open("log", "a") as f:
            f.write(f"{n} {state.hex()}\n")
        if n % 5 == 0:
            with open("part.new", "wb") as f:
                f.write(state * (n % 300))
            os.replace("part.new", f"part.{state[0] % 7}")
        if n % 7 == 0 and (parts := sorted(p for p in os.listdir() if p.startswith("part."))):
            state += Path(parts[n % len(parts)]).read_bytes()[:32]
            os.unlink(parts[n % len(parts)])
        if n % 11 == 0:
            os.mkdir(f"made.{n}")
            os.symlink("log", f"made.{n}/link")
        if written:
            i = at % len(written)
            memory[i * BLOCK : (i + 1) * BLOCK], written[i] = page(i, n), n
        print(n, state.hex()[:32], flush=True)
        sleep(pause)
    while not os.path.exists(f"{directory}.end"):
        sleep(0.05)
    assert all(memory[i * BLOCK : (i + 1) * BLOCK] == page(i, n) for i, n in enumerate(written)), "its memory is wrong"


if __name__ == "__main__":
    main()
