"""``mosctl completion``: prints the shell completion scripts, and the node and process lists that those scripts request."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from mig.errors import BadInput, MigError
from omtools import output

if TYPE_CHECKING:
    import argparse

SCRIPTS = {"bash": "mig.bash", "zsh": "mig.zsh", "fish": "mig.fish"}
"""Files of the package ``omtools.completion``, made from the commands' own parsers by ``python -m omdev.manual``."""


def add_verbs(verb: Callable[..., None]) -> None:
    """Register ``completion`` through mosctl's ``verb`` function."""
    verb(
        "completion", _completion, "print a shell's completion script for all commands",
        ("what", {"metavar": "bash|zsh|fish|nodes|processes", "choices": (*SCRIPTS, "nodes", "processes"),
                  "help": "the shell; nodes and processes print candidates for the scripts, one per line"}),
    )  # fmt: skip


def _completion(a: argparse.Namespace) -> int:
    if a.what in SCRIPTS:
        if a.json:
            raise BadInput("--json goes with nodes and processes")
        sys.stdout.write((Path(__file__).parent / "completion" / SCRIPTS[a.what]).read_text())
        return 0
    try:
        rows = _nodes() if a.what == "nodes" else _processes()
    except MigError:
        rows = []  # an error message would disturb the shell's completion
    if a.json:
        output.print_json([word for word, _ in rows])
    else:
        sys.stdout.writelines(f"{word}\t{output.plain(text)}\n" for word, text in rows)
    return 0


def _nodes() -> list[tuple[str, str]]:
    from omtools.client import Client

    with Client() as client:
        nodes = client.call("status")["nodes"]
    return sorted((str(n["name"]), f"{n['state']}, load {n['load']:.2f}") for n in nodes)


def _processes() -> list[tuple[str, str]]:
    from omtools.client import Client

    with Client() as client:
        guests = client.call("guests", all=False)["guests"]
    return [(str(g["pid"]), f"{g['comm']} of {g['home']} on {g['where']}") for g in guests if g.get("pid")]
