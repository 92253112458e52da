"""Writes of up to PIPE_BUF bytes stay atomic in a pipe that processes on several nodes write, while its reader lags."""

from __future__ import annotations

import ast
import shlex
from typing import Any

import pytest

COUNT = 3000
WRITER = f"""
import os, random, sys, time
who, sizes = sys.argv[1], random.Random(sys.argv[1])
open(who, "w").close()
while not os.path.exists("go"): time.sleep(0.02)
for i in range({COUNT}):
    size = 4096 if i % 500 < 100 else sizes.randint(3, 2000)
    os.write(1, size.to_bytes(2, "big") + ((who + "\\n").encode() * size)[: size - 2])
"""
READER = """
import collections, os, time
data, at, found = bytearray(), 0, collections.Counter()
while more := os.read(0, 10000):
    data += more
    time.sleep(0.0005)
while at < len(data):
    size = max(3, int.from_bytes(data[at : at + 2], "big"))
    body, at = data[at + 2 : at + size], at + size
    found[chr(body[0]) if body == ((body[:1] + b"\\n") * size)[: size - 2] else "torn"] += 1
print(dict(found))
"""
SETUP = f"""
cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT; set -o pipefail
echo {shlex.quote(WRITER)} > writer; echo {shlex.quote(READER)} > reader
await() {{ for name; do until test -e $name; do sleep 0.05; done; done; }}
move() {{ until kill -0 $1 2>/dev/null; do sleep 0.05; done; migrate $1 $2 >&2 || touch failed; }}
"""
BOTH = "python3 writer a & echo $! > child; python3 writer b; wait"
SPLIT = "await a b; move $(cat child) n3; touch go; wait"
JOBS = {
    "two guests": "{ python3 writer a & a=$!; python3 writer b & await a b; move $a n3; move $a n2; move $! n3; touch go; wait; }"
    " | python3 reader",
    "a part and its guest": f"mosrun -N n2 sh -c '{BOTH}' | python3 reader & {SPLIT}",
    "a pipe in the guest": f"mosrun -N n2 sh -c '{{ {BOTH}; }} | python3 reader' & {SPLIT}",
}


@pytest.mark.parametrize("job", [name if name == "two guests" else pytest.param(name, marks=pytest.mark.thorough) for name in JOBS])
def test_no_record_is_torn(lab: Any, job: str) -> None:
    said = lab.run("n1", f"{SETUP}{JOBS[job]}; test ! -e failed", 1000, check=True)
    assert ast.literal_eval(said.stdout) == {"a": COUNT, "b": COUNT}
