"""A guest in the middle of a pipeline that runs at full speed."""

from __future__ import annotations

from typing import Any

from tests.support.lab.helpers import migrate

_FEED = """
import hashlib, os, sys
digest, block, n = hashlib.md5(), os.urandom(100_003), 0
while not os.path.exists("stop"):
    digest.update(data := b"%d" % n + block)
    sys.stdout.buffer.write(data)
    n += 1
    with open("fed", "ab") as f:
        f.write(b".")
print(digest.hexdigest(), " -", file=sys.stderr)
"""
_PIPELINE = """cd "$0" && python3 -c "$1" | sh -c 'echo $$ > pid; exec cat 2> /dev/null' | md5sum"""


def streams_intact(lab: Any, route: tuple[str, ...]) -> bool:
    """Move the guest along ``route`` from n1, with 10 MB flowing in each place; return whether the output equals the input."""
    top = lab.run("n1", ["mktemp", "-d"], 1000, check=True).stdout.strip()
    shell = lab.spawn("n1", ["bash", "-c", _PIPELINE, top, _FEED], 1000)
    pid, fed = lab.path("n1", f"{top}/pid"), lab.path("n1", f"{top}/fed")
    lab.wait_for(lambda: fed.exists() and pid.exists() and pid.read_text(), "the pipeline runs")
    for to in route:
        migrate(lab, int(pid.read_text()), to)
        enough = fed.stat().st_size + 100
        lab.wait_for(lambda enough=enough: fed.stat().st_size > enough, f"data flows through {to}")
    lab.run("n1", ["touch", f"{top}/stop"], 1000, check=True)
    lab.wait_for(lambda: not lab.alive("n1", shell), "the end")
    lab.run("n1", ["rm", "-r", top], check=True)
    sent, received = lab.output("n1", shell).splitlines()
    return bool(sent == received)
