"""Where things lie: run-time directories, and the helpers that set-up puts below the installation's prefix."""

from __future__ import annotations

import os
import sys
from pathlib import Path

RUN = Path(os.environ.get("MIG_RUN", "/run/mig"))
"""Run-time state of this node; a tmpfs in practice, so it ends with the boot, as the processes it describes do."""

STATE = Path(os.environ.get("MIG_STATE") or (RUN / "state" if "MIG_RUN" in os.environ else "/var/lib/mig"))
"""What this node keeps over boots."""

CONTROL = RUN / "control.sock"
"""omdiscd's control socket (ZMQ ipc)."""
AGENTS = RUN / "agents"
"""``<home pid>.sock``: one home agent each."""
KEEPERS = RUN / "keepers"
"""``<home node id>-<home pid>-<epoch>.sock``: one keeper each."""
JOURNAL = RUN / "journal"
"""One file per move and side (see mig.migration.journal)."""
WORK = RUN / "work"
"""Image directories and mount points, one directory per move and side."""
FAULTS = RUN / "faults"
"""Named fault points that are switched on (see mig.faults)."""
OWN_SOCKETS = RUN / "own-sockets"
"""One file for each process whose named unix sockets are for its own tree (see mig.inspect.own_sockets)."""
LOGS = RUN / "log"
"""stderr of agents and keepers; it names users' files."""
TRUST = RUN / "trust"
"""This node's private key, and whose certificate is whose (mig.trust.store); for root alone."""

LOGINS = RUN / "logins"
"""mospam's notes: one file a session, named by the pid of the process that opened it (see mig/pam/mospam.c)."""
BELL = RUN / "bell.sock"
"""Where mospam tells omdiscd that a note has come or gone."""

CONFIG = Path(os.environ.get("MIG_CONFIG", "/etc/mig/omdiscd.toml"))
KEY = Path(os.environ.get("MIG_KEY", "/etc/mig/cluster.key"))

SHM = "/dev/shm/"
CELL_SHM = "/.cell/shm/"
"""The tmpfs in which a cell on a host restores unlinked files of :data:`SHM` (see mig.criu.unlinked)."""

CELL = "mig-cell"
"""Name of the first process of a cell, which its guest sees as process 1."""
CELL_GROUP = f"{CELL}-"
"""How the name of a cell's cgroup begins; the number of its move follows."""
HOME_GROUP = "mig-home-"
"""The same for the group of a guest at home, which lies in the unit of its deputy."""
CAPTURED_GROUP, AGE_GROUP = "mig-P", "mig-age-"
"""The same for a tree during its first move, and for a job with a CPU share by age; the pid of the root follows."""
GUESTS_GROUP = "mig-guests"
"""The v1 cpu group in which guests have their priority against local work."""


def in_cell() -> bool:
    """Whether this process is part of a guest that was moved, so that the omdiscd at that path is not its own (if it can reach one)."""
    try:
        with open("/proc/1/comm", "rb") as f:
            return f.read() == CELL.encode() + b"\n"
    except OSError:
        return False


MODULES = Path(__file__).parent.parent
"""The directory in which the package ``mig`` lies."""


def prefix() -> Path:
    """Below what this is installed, for instance a virtual environment, ``/usr`` or ``~/.local``."""
    if MODULES.name in ("site-packages", "dist-packages"):  # <prefix>/lib/python3.11/site-packages
        return MODULES.parents[2]
    return Path(sys.prefix)


def libexec() -> Path:
    """The directory of compiled helpers and the private CRIU: ``$MIG_LIBEXEC`` or ``<prefix>/libexec/mig``."""
    return Path(os.environ.get("MIG_LIBEXEC") or prefix() / "libexec" / "mig")


def make_run_dirs() -> None:
    """Create the run-time tree.  Directories that hold users' data or keys are for root alone; sockets have their own modes."""
    for d in (RUN, AGENTS, KEEPERS, FAULTS):
        d.mkdir(mode=0o755, parents=True, exist_ok=True)
    for d in (JOURNAL, WORK, LOGS, TRUST, LOGINS):
        d.mkdir(mode=0o700, exist_ok=True)
        d.chmod(0o700)  # version 0.1.0 made some of them readable by all, and an upgrade does not empty /run
