"""The ``netboot`` verb of mosctl: its arguments. Its actions are in :mod:`omtools.netboot.actions`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import argparse

_ACTIONS = ("build", "serve", "list", "accept", "reject", "window")


def add_verbs(verb: Callable[..., None]) -> None:
    """Register ``netboot`` through mosctl's ``verb`` function."""
    verb(
        "netboot", _netboot, "let machines without an installation boot from the network into the pool",
        ("action", {"metavar": "|".join(_ACTIONS), "choices": _ACTIONS, "help": "what to do"}),
        ("words", {"metavar": "ARG", "nargs": "*", "help": "serve: a network card; accept, reject: MAC addresses or all; window: minutes"}),
        ("--include", {"metavar": "PACKAGE,...", "help": "build: more Debian packages, such as firmware"}),
        ("--mirror", {"metavar": "URL", "help": "build: the Debian mirror (default: this machine's, if it runs Debian)"}),
        ("--config", {"metavar": "FILE", "type": Path, "help": "serve: the omdiscd.toml of the machines (default: an empty one)"}),
        ("--append", {"metavar": "TEXT", "help": "serve: more arguments for the machines' kernel"}),
        ("--port", {"metavar": "N", "type": int, "help": "serve: the TCP port for HTTP (default: 7232)"}),
    )  # fmt: skip


def _netboot(a: argparse.Namespace) -> int:
    from omtools.netboot import actions

    actions.run(a)
    return 0
