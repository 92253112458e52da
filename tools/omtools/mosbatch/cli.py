"""The command line of ``mosbatch``."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from mig.errors import BadInput, MigError
from omtools import output
from omtools.mosbatch import hooks

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """Connect the pool with a batch queue.

Without arguments it is Slurm's Prolog and Epilog, or HTCondor's hook before a job. Guests leave the node before a job, and may \
return after the last one."""
RUN = """Start CMD, or resume it if DIR holds its checkpoint, also after a crash. On SIGUSR1 or SIGTERM, stop it and move a checkpoint \
into DIR. After SIGUSR1, a Slurm job requeues itself."""
EXIT_CODES = """exit status:
  0 done (a hook never fails a job)   2 bad input   3 cannot be done   4 failed   6 not permitted   7 no omdiscd answers on this machine
  run: that of CMD, or 85 if it was stopped and its checkpoint is in DIR"""


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    p = output.parser("mosbatch", DESCRIPTION, EXIT_CODES)
    verbs = p.add_subparsers(dest="verb", metavar="VERB")
    p.set_defaults(run=lambda a: hooks.condor(a.verb))
    verbs.add_parser(hooks.CONDOR_ENDINGS[0], aliases=hooks.CONDOR_ENDINGS[1:], help="HTCondor's hook after a job that has ended so")
    run = verbs.add_parser("run", help="run a job that outlives its time limit, preemption and its node", description=RUN)
    run.add_argument("-A", metavar="MINUTES", dest="every", default="10", help="take a checkpoint this often (30s, 1h; default: 10)")
    run.add_argument("--output", metavar="FILE", help="the job's standard output and error (default: DIR/output)")
    run.add_argument("directory", metavar="DIR", help="this job's own directory, on a file system that all nodes share")
    run.add_argument("command", metavar="CMD", nargs="...", help="the command and its arguments")
    run.set_defaults(run=_run)
    return p


def _run(a: argparse.Namespace) -> int:
    from pathlib import Path

    from omtools import mosrun
    from omtools.mosbatch.run import Run

    if not a.command:
        raise BadInput("no command given", hint="as in mosbatch run DIR ./simulate")
    try:
        return Run(Path(a.directory), a.command, mosrun.seconds(a.every), Path(a.output) if a.output else None).run()
    except OSError as e:
        raise MigError(f"{e.filename or a.directory}: {e.strerror}") from e


def main(argv: list[str] | None = None) -> int:
    """Run the ``mosbatch`` command and return its exit status."""
    args = sys.argv[1:] if argv is None else argv
    if not args and (context := os.environ.get("SLURM_SCRIPT_CONTEXT")):  # Slurm passes no arguments to a prolog
        return hooks.slurm(context)
    a = parser().parse_args(args)
    return output.run(lambda: int(a.run(a)), "mosbatch")
