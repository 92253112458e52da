"""mosctl's verbs for load balancing: ``why``, ``setspeed``, ``mask`` and the switches."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from mig.errors import BadInput
from omtools import output

if TYPE_CHECKING:
    import argparse

    from mig.messages.control import Explained, Masked
    from mig.messages.node_control import Speed

AddVerb = Callable[..., None]

SWITCHES = {
    "stay": ("disable automatic moves away from this node", "nothing leaves this node by itself"),
    "nostay": ("enable automatic moves from this node again", "processes may leave this node by themselves"),
    "lstay": ("disable automatic moves of this node's own processes; guests may still leave", "this node's own processes stay"),
    "nolstay": ("enable automatic moves of this node's own processes", "this node's own processes may leave by themselves"),
    "quiet": ("freeze the advertised load and stop balancing", "this node's advertised load is frozen, and it does not balance"),
    "noquiet": ("resume advertising the load and balancing", "this node advertises its load and balances again"),
}
"""The help text and the confirmation message of each switch verb."""

COLUMNS: tuple[output.Column, ...] = (
    ("NODE", "<", lambda n: f"{n['node']}{'*' if n['here'] else ''}"),
    ("PRICE", ">", lambda n: f"{n['price']:.2f}"),
    ("CHANGE", ">", lambda n: f"{'-' if n['here'] else '+'}{n['marginal']:.2f}"),
    ("SPEED", ">", lambda n: f"{n['rate']:.2f}"),
    ("SAVES", ">", lambda n: _number(n, "saved", "")),
    ("GAIN", ">", lambda n: _number(n, "gain_s", " s")),
    ("COST", ">", lambda n: _number(n, "cost_s", " s")),
    ("VERDICT", "<", lambda n: "runs here" if n["here"] else str(n.get("short", ""))),
)
LEGEND = (
    "PRICE: process-seconds per unit of work; CHANGE: what the process adds there, or takes away by leaving here; SPEED: CPUs that each of "
    "its threads gets; SAVES: what the pool saves here; GAIN and COST in seconds of the process's time."
)


def add_verbs(verb: AddVerb) -> None:
    """Register the load-balancing verbs through mosctl's ``verb`` function."""
    pid = ("pid", {"metavar": "PID", "type": output.process_number, "help": "a process of this machine"})
    verb("why", _why, "show what each node would cost a process, and why it stays or goes", pid)
    verb(
        "setspeed", _setspeed, "set this node's speed until the next boot, relative to a standard CPU; 0: as measured",
        ("speed", {"metavar": "SPEED", "type": float, "help": "1 is a standard CPU"}),
    )  # fmt: skip
    for name, (text, _) in SWITCHES.items():
        verb(name, _switch, text)
    verb(
        "mask", _mask, "restrict a process to the given nodes; does not move it now",
        pid, ("nodes", {"metavar": "NODES", "help": "n1,n2,… or any"}),
    )  # fmt: skip


def balance_line(nodes: Sequence[dict[str, Any]]) -> None:
    """Print the summary below the ``mosctl status`` table: balancing efficiency, policy and active switches."""
    pool = nodes[0]["answer"] if nodes else {}
    if "efficiency" not in pool:
        return
    words = [f"balance {100 * pool['efficiency']:.0f} %"]
    if (policy := pool.get("policy")) and policy != "economy":
        words.append(f"policy {policy}")
    if pool.get("auto") == "none":
        words.append("nothing is moved by itself (auto = none)")
    if switches := pool.get("switches"):
        words.append(f"here: {', '.join(switches)}")
    print("; ".join(words))


def _call(op: str, **args: Any) -> Any:
    from omtools.client import Client

    with Client() as client:
        return client.call(op, **args)


def _number(n: dict[str, Any], key: str, unit: str) -> str:
    return f"{n[key]:.2f}{unit}" if n.get(key) is not None else ""


def _why(a: argparse.Namespace) -> int:
    answer: Explained = _call("why", pid=_pid(a))
    if a.json:
        output.print_json({k: v for k, v in answer.items() if k not in ("v", "id", "more")})
        return 0
    width = min(120, shutil.get_terminal_size((100, 25)).columns)
    print(textwrap.fill(output.plain(answer["text"]), width))
    verdicts = {v["node"]: v for v in answer["nodes"]}
    if answer["prices"]:
        print()
        output.table([{**verdicts.get(n["node"], {}), **n} for n in answer["prices"]], COLUMNS)
        print(textwrap.fill(LEGEND, width))
    for reason in answer["reasons"]:
        print(textwrap.fill(output.plain(reason), width, initial_indent="  - ", subsequent_indent="    "))
    return 0


def _setspeed(a: argparse.Namespace) -> int:
    answer: Speed = _call("setspeed", speed=a.speed)
    output.print_json({"speed": answer["speed"]}) if a.json else print(f"speed {answer['speed']:.2f}")
    return 0


def _switch(a: argparse.Namespace) -> int:
    on = not a.verb.startswith("no")
    answer = _call("switch", name=a.verb.removeprefix("no"), on=on)
    output.print_json({"switches": answer.get("switches", [])}) if a.json else print(SWITCHES[a.verb][1])
    return 0


def _mask(a: argparse.Namespace) -> int:
    names = [] if a.nodes == "any" else [n for n in a.nodes.split(",") if n]
    if not names and a.nodes != "any":
        raise BadInput(f"{a.nodes!r} names no nodes", hint="n1,n2,… or any")
    answer: Masked = _call("mask", pid=_pid(a), nodes=names)
    if a.json:
        output.print_json({"pid": answer["pid"], "nodes": answer["nodes"]})
    else:
        print(f"{a.pid} may run on {', '.join(answer['nodes']) or 'any node'}")
    return 0


def _pid(a: argparse.Namespace) -> int:
    if a.pid <= 0:
        raise BadInput(f"{a.pid} is not a process ID")
    return int(a.pid)
