"""Locations of runtime state, persistent state, configuration and compiled helpers."""

from __future__ import annotations

import os
import sys
from pathlib import Path

RUN = Path(os.environ.get("MIG_RUN", "/run/mig"))
"""Runtime state of this node. It is normally a tmpfs, so it disappears at a reboot together with the processes that it describes."""

STATE = Path(os.environ.get("MIG_STATE") or (RUN / "state" if "MIG_RUN" in os.environ else "/var/lib/mig"))
"""State that survives a reboot."""

CONTROL = RUN / "control.sock"
"""omdiscd's control socket (ZMQ ipc)."""
AGENTS = RUN / "agents"
"""The control sockets of home agents, named ``<home pid>.sock``."""
KEEPERS = RUN / "keepers"
"""The control sockets of keepers, named ``<home node id>-<home pid>-<epoch>.sock``."""
JOURNAL = RUN / "journal"
"""The journals of moves, one file per move and side (see mig.migration.journal)."""
CONVERSIONS = RUN / "conversions"
"""The journals of conversions into deputies, named ``<pid>.json`` (see mig.deputy.repair)."""
WORK = RUN / "work"
"""Image directories and mount points, one directory per move and side."""
VIEW = RUN / "view"
"""The mount point of a sandbox's files in the private mount namespace of their file server (see mig.sandbox.view)."""
FAULTS = RUN / "faults"
"""The armed fault injection points (see mig.faults)."""
OWN_SOCKETS = RUN / "own-sockets"
"""Marker files, one for each process whose named unix sockets are private to its tree (see mig.inspect.own_sockets)."""
PIDS = RUN / "pids"
"""The PID ranges that are reserved for this node's guests (see mig.pids.registry)."""
SPAWNERS = STATE / "spawners"
"""Where agents create unlinked programs with a file capability, which /run may ignore (see mig.agent.children.spawn)."""
DISKLESS = STATE / "diskless"
"""A marker that :data:`STATE` is only in memory, as on a node that has booted from the network."""
IPC_CLAIMS = RUN / "ipc-claims"
"""The file on which agents lock the IPC keys of their guests (see mig.agent.resources.ipc_claims)."""
TREE_LOCKS = RUN / "tree-locks"
"""The file on which first moves lock their process trees (see mig.migration.tree_lock)."""
LOST_DATAGRAMS = RUN / "lost-datagrams"
"""The UDP ports that have lost a datagram while no guest was known to have them (see mig.network.lost_datagrams)."""
LOGS = RUN / "log"
"""The standard error of agents and keepers. Only root may read it, because it names users' files."""
TRUST = RUN / "trust"
"""This node's private key and the certificates of other nodes (mig.trust.store). Only root may read it."""

LOGINS = RUN / "logins"
"""The login sessions that mospam records: one file each, named by the PID of the process that opened it (see mig/pam/mospam.c)."""
LOGIN_SOCKET = RUN / "bell.sock"
"""The datagram socket on which mospam notifies omdiscd that a session has opened or closed."""

CONFIG = Path(os.environ.get("MIG_CONFIG", "/etc/mig/omdiscd.toml"))
KEY = Path(os.environ.get("MIG_KEY", "/etc/mig/cluster.key"))

SHM = "/dev/shm/"
CELL_SHM = "/.cell/shm/"
"""The tmpfs in which a cell on a host restores unlinked files of :data:`SHM` (see mig.criu.unlinked)."""

CELL = "mig-cell"
"""The command name of a cell's init, which the guest sees as process 1."""
CELL_GROUP = f"{CELL}-"
"""The name prefix of a cell's cgroup; the move id follows."""
HOME_GROUP = "mig-home-"
"""The name prefix of the cgroup of a guest that runs at home, inside its deputy's unit."""
CAPTURED_GROUP, AGE_GROUP = "mig-P", "mig-age-"
"""The cgroup name prefixes of a tree during its first move and of a job with an age-based CPU share; the root's PID follows."""
GUESTS_GROUP = "mig-guests"
"""The cgroup v1 cpu group that sets the priority of all guests against local work."""


def in_cell() -> bool:
    """Return whether this process runs in a cell, where a reachable omdiscd socket is not that of the node it runs on."""
    try:
        with open("/proc/1/comm", "rb") as f:
            return f.read() == CELL.encode() + b"\n"
    except OSError:
        return False


MODULES = Path(__file__).parent.parent
"""The directory that contains the package ``mig``."""
SYSTEM_VENV = Path("/usr/lib/mig")
"""The virtual environment of the Debian package and the boot image. Their other files are in /usr."""


def prefix() -> Path:
    """Return the installation prefix, such as a virtual environment, ``/usr`` or ``~/.local``."""
    if MODULES.is_relative_to(SYSTEM_VENV):
        return Path("/usr")
    if MODULES.name in ("site-packages", "dist-packages"):  # <prefix>/lib/python3.14/site-packages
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
