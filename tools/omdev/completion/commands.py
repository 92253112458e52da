"""Lists all commands with their argument parsers. It imports every command, so only generators and tests should use it."""

from __future__ import annotations

import argparse
from collections.abc import Callable

from omdiscd import command
from omtools import migrate, mosctl, mosmon, mosps, mosrun
from omtools.moslab import cli

from omdev.completion.model import Command, of_parser


def mosrun_parser() -> argparse.ArgumentParser:
    """Return an argparse model of mosrun's command line. mosrun itself avoids argparse, which would double its startup time."""
    p = argparse.ArgumentParser(prog="mosrun", description="start a command as a job that may move", add_help=False)
    texts = mosrun.option_texts()
    for letter, dest in mosrun.SWITCHES.items():
        p.add_argument(f"-{letter}", dest=dest, action="store_true", help=texts[f"-{letter}"])
    for letter, metavar in mosrun.VALUED.items():
        p.add_argument(f"-{letter}", metavar=metavar, help=texts[f"-{letter}"])
    p.add_argument("--anywhere", action="store_true", help="use only CPU features that all nodes have")
    p.add_argument("--children", action="store_true", help="CMD stays at home, and the balancer spreads its descendants")
    p.add_argument("--strict", action="store_true", help="with -A: kill it if its output differs after a restart")
    p.add_argument("--keep", metavar="N", help="with -A: keep the last N checkpoints, also if it fails")
    p.add_argument("--help", action="store_true", help="print help")
    p.add_argument("--version", action="store_true", help="print the version")
    p.add_argument("command", metavar="CMD", nargs=argparse.REMAINDER)
    return p


PARSERS: dict[str, Callable[[], argparse.ArgumentParser]] = {
    "migrate": migrate.parser,
    "mosrun": mosrun_parser,
    "mosps": mosps.parser,
    "mosctl": mosctl.parser,
    "mosmon": mosmon.parser,
    "moslab": cli.parser,
    "omdiscd": command.parser,
}


def commands() -> list[Command]:
    """Return the completion model of every command."""
    return [of_parser(make(), name) for name, make in PARSERS.items()]
