"""The command line of ``omdiscd``, which runs once per node, as root, in the foreground. The daemon is imported only when it is run."""

from __future__ import annotations

import argparse
import codecs
import gc
import io
import os
import sys
from pathlib import Path

import mig
from mig import paths
from mig.errors import MigError


def main() -> int:
    """Run the ``omdiscd`` command and return its exit status."""
    args = parser().parse_args()
    try:
        if args.print_config or args.print_unit or args.print_sleep_unit or args.check_config:
            status = _print(args)
            sys.stdout.flush()
            return status
        return _run(args)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the reader has closed the pipe
        return 141
    except MigError as e:
        print("\n".join(f"omdiscd: {line}" if i == 0 else line for i, line in enumerate(e.lines())), file=sys.stderr)
        return e.exit_code


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    p = argparse.ArgumentParser(prog="omdiscd", description="the node daemon: finds peers, reports its load, moves processes")
    p.add_argument(
        "-i",
        dest="interfaces",
        metavar="IF[,IF]",
        type=lambda s: s.split(","),
        default=[],
        help="interfaces on which to look for other nodes",
    )
    p.add_argument("-n", action="store_true", help="stay in the foreground (it always does; accepted as in openMosix)")
    p.add_argument("-c", dest="config", metavar="FILE", type=Path, help=f"configuration file (default: {paths.CONFIG})")
    p.add_argument(
        "--check-config",
        action="store_true",
        help="print the configuration in effect and the file that sets each value; exit with status 2 if it is invalid",
    )
    p.add_argument("--print-config", action="store_true", help="print a configuration file with every key, its default and what it means")
    p.add_argument("--print-unit", action="store_true", help="print a systemd unit that runs this omdiscd")
    p.add_argument("--print-sleep-unit", action="store_true", help="print a systemd unit that sends the guests away before a suspend")
    p.add_argument("--debug", action="store_true", help="log debug messages too")
    p.add_argument("--version", action="version", version=f"omdiscd {mig.__version__}")
    return p


def _print(args: argparse.Namespace) -> int:
    from mig.config import load_all
    from mig.config_file import commented, in_force
    from mig.trust import keys
    from omdiscd.service import SLEEP_UNIT, UNIT, unit

    codecs.register_error("toml", _escaped)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="toml")
    if args.print_config or args.print_unit or args.print_sleep_unit:
        print(commented() if args.print_config else unit(UNIT if args.print_unit else SLEEP_UNIT), end="")
        return 0
    print(in_force(load_all(args.config)), end="")
    if os.geteuid() == 0:
        keys.load()  # raises if the key is invalid or readable by others
    return 0


def _escaped(e: UnicodeError) -> tuple[str, int]:
    """Replace characters that the terminal's encoding lacks with TOML escapes, so that the output keeps its meaning."""
    assert isinstance(e, UnicodeEncodeError)
    return "".join(f"\\u{ord(c):04X}" if ord(c) < 0x10000 else f"\\U{ord(c):08X}" for c in e.object[e.start : e.end]), e.end


def _run(args: argparse.Namespace) -> int:
    from mig import heap

    gc.disable()  # imports leave little garbage
    heap.intern_attribute_names()

    import logging
    import resource

    from mig import eventloop, logs
    from mig.config import load
    from omdiscd.app import Daemon
    from omdiscd.guests import forkserver

    gc.enable()
    logs.to_stderr(logging.DEBUG if args.debug else logging.INFO)
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    config = load(args.config)
    if os.geteuid() != 0:
        raise MigError("omdiscd must run as root: it freezes, dumps and restores processes of all users")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # helpers have a descriptor for each connection of a guest
    forkserver.prefork()
    daemon = Daemon(config, args.interfaces, args.config)
    eventloop.run(daemon.run())
    if daemon.restarting:  # same PID: the supervisor sees no exit, and guests and their helpers notice nothing
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    return 0


if __name__ == "__main__":
    sys.exit(main())
