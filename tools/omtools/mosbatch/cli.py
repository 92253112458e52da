"""The command line of ``mosbatch``."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from omtools import output
from omtools.mosbatch import hooks

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """Connect the pool with a batch queue.

Without arguments it is Slurm's Prolog and Epilog, or HTCondor's hook before a job. Guests leave the node before a job, and may \
return after the last one."""
EXIT_CODES = """exit status:
  0 done (a hook never fails a job)   2 bad input   6 not permitted"""


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    p = output.parser("mosbatch", DESCRIPTION, EXIT_CODES)
    verbs = p.add_subparsers(dest="verb", metavar="VERB")
    p.set_defaults(run=lambda a: hooks.condor(a.verb))
    verbs.add_parser(hooks.CONDOR_ENDINGS[0], aliases=hooks.CONDOR_ENDINGS[1:], help="HTCondor's hook after a job that has ended so")
    return p


def main(argv: list[str] | None = None) -> int:
    """Run the ``mosbatch`` command and return its exit status."""
    args = sys.argv[1:] if argv is None else argv
    if not args and (context := os.environ.get("SLURM_SCRIPT_CONTEXT")):  # Slurm passes no arguments to a prolog
        return hooks.slurm(context)
    a = parser().parse_args(args)
    return output.run(lambda: int(a.run(a)), "mosbatch")
