"""``mosctl setup``: installs what this installation needs on this machine."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from mig.errors import BadInput, MigError, NotPermitted
from omtools import output

if TYPE_CHECKING:
    import argparse


def add_verbs(verb: Callable[..., None]) -> None:
    """Register ``setup`` through mosctl's ``verb`` function."""
    verb(
        "setup", _setup, "install whatever is missing: compiled helpers, a CRIU that suits the kernel, and the packages they need",
        ("--check", {"action": "store_true", "help": "only list what is missing; exit status 1 if anything is"}),
        ("--update", {"action": "store_true", "help": "also fetch updates of the private CRIU and its libraries"}),
    )  # fmt: skip


def _setup(a: argparse.Namespace) -> int:
    from mig import installation
    from omtools.setup import criu, machine
    from omtools.setup.base import SetupError

    if a.check and a.update:
        raise BadInput("--check and --update do not go together", hint="mosctl doctor shows whether an update is due")
    place = machine.here()
    lacks = machine.lacks(place)
    if (lacks or a.update) and not a.check:
        if os.geteuid() != 0:
            missing = f"; missing: {'; '.join(lacks)}" if lacks else ""
            raise NotPermitted(f"only root can set up this machine{missing}", hint=f"sudo {installation.setup()}{' --update' * a.update}")
        try:
            if lacks:
                machine.bring(place)
            if a.update and criu.update(place):
                lacks.append("an update of the private CRIU")
        except SetupError as e:
            first, *more = str(e).splitlines()
            raise MigError(first, reasons=[line.strip() for line in more], hint=e.hint) from e
        except OSError as e:
            hint = f"helpers go to {place.libexec}; MIG_LIBEXEC names another directory, for omdiscd and all commands"
            raise MigError(f"this machine could not be set up: {e}", hint=hint) from e
    if a.json:
        output.print_json({"missing": lacks} if a.check else {"done": lacks})
    elif a.check:
        print(*(f"missing: {x}" for x in lacks) if lacks else ("nothing is missing",), sep="\n")
    else:
        print("this machine is set up" if lacks else "nothing was missing")
        if closed := machine.closed(place):
            print(f"note: only root can run these commands: other users may not enter {closed}")
    return 1 if lacks and a.check else 0
