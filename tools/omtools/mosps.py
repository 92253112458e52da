"""``mosps``: lists the jobs and guests of this node, one per row."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from omtools import output, pool_rows

if TYPE_CHECKING:
    import argparse

    from omtools.client import Client

EXIT_CODES = """exit status:
  0 done   2 wrong usage   7 no omdiscd answers on this machine"""

JSON_KEYS = (
    *("pid", "home", "where", "state", "nmigs", "locked", "cantmove", "cpu_s", "rss", "uid", "comm"),
    *("arriving", "holder", "waiting_for", "waiting_s", "ports", "stands", "root"),
)

COLUMNS: tuple[output.Column, ...] = (
    ("PID", ">", lambda r: str(r["pid"])),
    ("USER", "<", lambda r: user(int(r["uid"]))),
    ("HOME", "<", lambda r: str(r["home"])),
    ("WHERE", "<", lambda r: str(r["where"])),
    ("STATE", "<", lambda r: state(r)),
    ("MOVES", ">", lambda r: str(r["nmigs"])),
    ("LOCK", "<", lambda r: "L" if r["locked"] else ""),
    ("CPU", ">", lambda r: "" if r["root"] else output.duration(float(r["cpu_s"]))),
    ("MEM", ">", lambda r: "" if r["root"] else output.size(float(r["rss"]))),
    ("COMMAND", "<", lambda r: ("\\_ " if r["root"] else "") + str(r["comm"])),
    ("ARRIVING", ">", lambda r: output.size(float(r["arriving"])) if r["arriving"] else ""),
    ("PORTS", "<", lambda r: ", ".join(r["ports"])),
    ("CANNOT MOVE", "<", lambda r: "; ".join(r["cantmove"])),
)
STANDS = "stands still"
_WAITS = {
    "stored": "it stays on the disk of {home} until a node on which it may run has the memory and the CPU features for it",
    "frozen": "{where} has left the pool and no other node could take it; it resumes when one can, or {where} is back",
    "unreachable": "{where} is silent; it waits there as soon as it needs its home, and is lost if that lasts for orphan_grace",
    "in-doubt": "the destination of its move does not say whether it runs there; it waits for that answer",
}
"""Why a guest in one of these states makes no progress."""
OPTIONAL_COLUMNS = (("ARRIVING", "arriving"), ("PORTS", "ports"), ("CANNOT MOVE", "cantmove"))
"""The header and row key of each column that is shown only if some row has a value for it."""


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    p = output.parser(
        "mosps", "List this node's jobs and guests, wherever they run, and the guests that it hosts for other nodes.", EXIT_CODES
    )
    p.add_argument("-a", "--all", action="store_true", help="show all users' processes (the default for root)")
    p.add_argument("--pool", action="store_true", help="list the processes of all nodes")
    p.add_argument("--json", action="store_true", help=f"print a list of objects: {', '.join(JSON_KEYS)}")
    return p


def main(argv: list[str] | None = None) -> int:
    """Run the ``mosps`` command and return its exit status."""
    a = parser().parse_args(argv)
    return output.run(lambda: _show(a.all, a.pool, a.json), "mosps", json=a.json)


def _show(everything: bool, pool: bool, json: bool) -> int:
    from omtools.client import Client

    with Client() as client:
        guests = _of_pool(client, everything) if pool else client.call("guests", all=everything)["guests"]
    rows = [r for g in sorted(guests, key=lambda g: (str(g.get("home", "")), int(g["pid"]))) for r in (row(g), *_child_rows(g))]
    if json:
        output.print_json(rows)
        return 0
    unused = {name for name, key in OPTIONAL_COLUMNS if not any(r[key] for r in rows)}
    output.table(rows, [c for c in COLUMNS if c[0] not in unused])
    for r in rows:
        if not r["root"] and (why := why_stalled(r)):
            output.paragraph(f"{r['pid']} {STANDS if r['stands'] else 'is ' + r['state']}: {why}")
    return 0


def _of_pool(client: Client, everything: bool) -> list[dict[str, Any]]:
    """Return the processes of all nodes, and name on stderr the nodes whose lists are missing."""
    rows = []
    for item in filter(None, client.stream("processes", all=everything)):
        rows += item.get("guests", [])
        if item.get("missing"):
            print(f"mosps: {output.plain(item['missing'])}; the list may be incomplete", file=sys.stderr)
    return pool_rows.merge(rows)


def _child_rows(guest: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a row for each child of a guest. Its CPU time, memory and problems are in the guest's row."""
    shared = {key: guest[key] for key in ("home", "where", "state", "nmigs", "locked", "uid") if key in guest}
    return [row(shared | {"pid": pid, "comm": comm, "root": guest["pid"]}) for pid, comm in guest.get("children", ())]


def row(guest: dict[str, Any]) -> dict[str, Any]:
    """Reduce a guest's state to the documented JSON keys, with defaults for missing ones."""
    empty = {"pid": 0, "home": "", "where": "", "state": "", "nmigs": 0, "locked": False, "cantmove": [],
             "cpu_s": 0.0, "rss": 0, "uid": 0, "comm": "", "arriving": 0, "holder": 0,
             "waiting_for": "", "waiting_s": 0.0, "ports": [], "stands": "", "root": 0}  # fmt: skip
    return {k: guest.get(k, empty[k]) for k in JSON_KEYS}


def state(r: dict[str, Any]) -> str:
    """Return the STATE column for row ``r``: the guest's state, or that it is stalled or waiting for memory pages."""
    if r.get("stands"):
        return STANDS
    return f"waiting for memory from {r['waiting_for']}, {r['waiting_s']:.0f} s" if r["waiting_for"] else str(r["state"])


def why_stalled(r: dict[str, Any]) -> str:
    """Return why the process of a row makes no progress; empty if it does."""
    return str(r["stands"]) or _WAITS.get(r["state"], "").format(**r)


def user(uid: int) -> str:
    """Return the local name of user ``uid``, or the number if it has none."""
    import pwd

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
