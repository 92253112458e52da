"""mosctl's verbs of the adaptive pool: ``pool``, ``expel``, ``bring``, ``pam``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from mig.errors import BadInput, MigError
from omtools import output

if TYPE_CHECKING:
    import argparse

    from mig.messages.control import PoolReport

Add = Callable[..., None]

SESSION_COLUMNS: tuple[output.Column, ...] = (
    ("USER", "<", lambda s: str(s["user"])),
    ("SERVICE", "<", lambda s: str(s["service"] or "-")),
    ("TERMINAL", "<", lambda s: str(s["tty"] or "-")),
    ("FROM", "<", lambda s: str(s["host"] or "-")),
    ("PROCESS", ">", lambda s: str(s["pid"])),
    ("KNOWN BY", "<", lambda s: str(s["source"])),
    ("COUNTS", "<", lambda s: "yes" if s["counts"] else "no"),
)


def add_verbs(verb: Add) -> None:
    """Register ``pool``, ``expel``, ``bring`` and ``pam`` through mosctl's ``verb`` function."""
    verb("pool", _pool, "show whether this node is in the pool, why not, who is logged in, and when it rejoins")
    verb(
        "expel", _expel, "block a node, evict its guests, and wait until all have left",
        ("node", {"metavar": "NODE", "nargs": "?", "help": "a node's name, id or address (default: this node)"}),
        ("--fast", {"action": "store_true", "help": "send all guests straight home, for a machine that is about to go down"}),
        ("--for", {"metavar": "NAME", "dest": "name", "help": "set a separate block on this node, which only noblock --for NAME lifts"}),
    )  # fmt: skip
    verb("bring", _bring, "bring all guests whose home is this node back home, and wait for them")
    verb(
        "pam", _pam, "install, remove or show the PAM line that reports logins to omdiscd",
        ("action", {"choices": ("install", "remove", "show"), "help": "show changes nothing"}),
        ("file", {"metavar": "FILE", "nargs": "*", "help": "files of /etc/pam.d (default: what suits this distribution)"}),
    )  # fmt: skip


def _pool(a: argparse.Namespace) -> int:
    from omtools.client import Client

    with Client() as client:
        p: PoolReport = client.call("pool")["pool"]
    if a.json:
        output.print_json(p)
        return 0
    print(f"{p['node']}: {p['state']}" + (f": {p['why']}" if p["why"] else ""))
    print(f"  leave_on = {p['leave_on']}, rejoin_after = {p['rejoin_after']}")
    if p["rejoins_in_s"] is not None:
        print(f"  back in the pool in {p['rejoins_in_s']:.0f} s, if nobody shows up")
    if p["idle_s"] is not None and p["leave_on"] != "never":
        print(f"  last touched {p['idle_s']:.0f} s ago")
    print(f"  {p['guests']} guest{' runs' if p['guests'] == 1 else 's run'} here" + (f", {p['guest_share']}" if p["guest_share"] else ""))
    for g in p["frozen"]:
        why = "; ".join(g["reasons"]) or "nobody has taken it yet"
        print(output.plain(f"  frozen: {g['pid']} ({g['comm']}) of {g['home']}: {why}"))
    if p["sessions"]:
        output.table(p["sessions"], SESSION_COLUMNS)
    return 0


class _Progress:
    """A progress display on stderr: a line per item, plus a live counter on a terminal."""

    def __init__(self, quiet: bool) -> None:
        self.quiet, self.live = quiet, sys.stderr.isatty()
        self.shown = False

    def count(self, left: int) -> None:
        """Show how many guests are left."""
        if self.live and not self.quiet:
            print(f"\r\033[K{left} to go" if left else "\r\033[K", end="", file=sys.stderr, flush=True)
            self.shown = bool(left)

    def line(self, text: str) -> None:
        """Print one item's message in place of the counter."""
        if not self.quiet:
            text = output.plain(text)
            print(f"\r\033[K{text}" if self.live else text, file=sys.stderr, flush=True)

    def end(self) -> None:
        """Leave the cursor at the beginning of a line."""
        if self.shown:
            print("\r\033[K", end="", file=sys.stderr, flush=True)


def _follow(op: str, words: Callable[[dict[str, Any]], str], left_behind: str, *, json: bool, **args: Any) -> int:
    """Run the streaming operation ``op``, printing each item with ``words``. On Ctrl-C, print ``left_behind``, the state that remains."""
    from omtools.client import Client

    progress, items = _Progress(json), list[dict[str, Any]]()
    answer: dict[str, Any] = {}
    try:
        with Client() as client:
            for reply in client.stream(op, **args):
                if reply is None:
                    continue
                if not reply.get("more"):
                    answer = reply
                elif "pid" in reply:
                    items.append({k: v for k, v in reply.items() if k not in ("v", "id", "more", "ok", "here", "left")})
                    progress.line(words(reply))
                if reply.get("more"):
                    progress.count(int(reply.get("left", 0)))
    except KeyboardInterrupt:
        progress.end()
        print(f"mosctl {op}: {left_behind}", file=sys.stderr)
        raise
    except MigError:
        progress.end()
        raise
    progress.end()
    moved = int(answer.get("moved", 0))
    if json:
        output.print_json({"moved": moved, "guests": items})
    else:
        print(f"{moved} guest{'' if moved == 1 else 's'} {'left' if op != 'bring' else 'came home'}")
    return 0


def _expel(a: argparse.Namespace) -> int:
    def words(i: dict[str, Any]) -> str:
        gone = {"arrived": f"went to {i.get('to')}", "stored": f"is stored on {i.get('to')}, whose memory is short"}
        where = gone.get(i["outcome"]) or f"is frozen: {'; '.join(i['reasons'])}"
        return f"{i['pid']} ({i['comm']}) of {i['home']} {where}"

    if a.name is not None:
        left = f"the node stays blocked and keeps evicting its guests; `mosctl noblock --for {a.name}` ends that"
        return _follow("expel for", words, left, json=a.json, fast=a.fast, name=block_name(a))
    where, there = (a.node, f" {a.node}") if a.node else ("the node", "")
    left = f"{where} stays blocked and keeps evicting its guests; `mosctl noblock{there}` ends that"
    return _follow("expel", words, left, json=a.json, fast=a.fast, **({"node": a.node} if a.node else {}))


def block_name(a: argparse.Namespace) -> str:
    """Return the argument of ``--for``. Raises :class:`BadInput` if a node was named too."""
    if a.node:
        raise BadInput("--for applies only to the node on which it is run; nothing was done", hint=f"run it on {a.node}, without a node")
    return str(a.name)


def _bring(a: argparse.Namespace) -> int:
    def words(i: dict[str, Any]) -> str:
        match i["outcome"]:
            case "arrived":
                return f"{i['pid']} ({i['comm']}) came home from {i['from']}"
            case "ended":
                return f"{i['pid']} ({i['comm']}) has ended, or is home already"
        return f"{i['pid']} ({i['comm']}) stays on {i['from']}: {'; '.join(i['reasons'])}"

    lstay = "this node's own processes do not leave by themselves any more; `mosctl nolstay` ends that"
    left = f"guests that are on their way arrive, the others stay where they are; mosps shows them\n  ({lstay})"
    status = _follow("bring", words, left, json=a.json)
    if not a.json:
        print(f"({lstay})", file=sys.stderr)
    return status


def _pam(a: argparse.Namespace) -> int:
    from omtools import pam_files

    if a.action != "show" and a.json:
        raise BadInput("--json goes with show")
    return pam_files.run(a.action, list(a.file), json=a.json)
