"""Starts, reloads and waits for the local omdiscd, on behalf of ``mosctl invite`` and ``mosctl join``."""

from __future__ import annotations

import contextlib
import errno
import os
import shlex
import shutil
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from mig import paths, timeouts
from mig.config import Config
from mig.errors import MigError, NoDaemon
from mig.kernel import ports
from omtools.client import Client, Lost

_UNIT = "omdiscd.service"
_NO_SUCH_UNIT = 5
_POLL_S = 0.1
_KINDS = (socket.SOCK_STREAM, socket.SOCK_DGRAM)


def pid() -> int:
    """Return the PID of the local omdiscd, or 0 if none is listening."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as s:
        try:
            s.connect(str(paths.CONTROL))
        except OSError:
            return 0
        return int(struct.unpack("=3i", s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])


def check_port(config: Config, port: int, addr: str) -> None:
    """Raise :class:`MigError` if another program occupies the ``port`` that omdiscd needs. ``addr`` is this node's address in the pool."""
    who = ports.holders(port, but=pid())
    if not who or ((config.addr or config.interfaces) and all(_free(kind, addr, port) for kind in _KINDS)):
        return
    raise MigError(
        f"{' and '.join(who)} has port {port} of this machine, which omdiscd needs; nothing was changed",
        hint=f"end it, or set another `port` in {paths.CONFIG} of all nodes of the pool",
    )


def _free(kind: socket.SocketKind, addr: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in addr else socket.AF_INET, kind | socket.SOCK_CLOEXEC) as s:
        if kind == socket.SOCK_STREAM:
            s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            s.bind((addr, port))
        except OSError as e:
            return e.errno != errno.EADDRINUSE
    return True


def reload_or_start() -> bool:
    """Make omdiscd reload its files, or start it through systemd. Return False if the user must start it by hand."""
    try:
        with Client() as client:
            client.call("reload")
    except NoDaemon:
        return _start()
    return True


def _start() -> bool:
    """Start omdiscd through systemd. Return False if there is no unit to start; raise :class:`MigError` if starting fails."""
    if "MIG_RUN" in os.environ or not Path("/run/systemd/system").is_dir():
        return False  # another omdiscd than that of the unit is meant, or there is no systemd
    done = subprocess.run(["systemctl", "start", _UNIT], capture_output=True, text=True, errors="replace", check=False)
    if done.returncode == _NO_SUCH_UNIT:
        return False
    if done.returncode:
        why = next(iter(done.stderr.splitlines()), f"status {done.returncode}")
        raise MigError(f"omdiscd does not start: {why}", hint=f"journalctl -u {_UNIT} -n 20")
    return True


def starts_at_boot() -> bool:
    """Return False if omdiscd's systemd unit exists but is disabled, else True."""
    if "MIG_RUN" in os.environ or not Path("/run/systemd/system").is_dir():
        return True
    done = subprocess.run(["systemctl", "is-enabled", _UNIT], capture_output=True, text=True, check=False)
    return done.stdout.strip() != "disabled"


def command() -> str:
    """Return the shell command that starts omdiscd: its name if it is on PATH, else its full path."""
    beside = os.path.join(os.path.dirname(os.path.abspath(sys.argv[0])), "omdiscd")
    return "omdiscd" if shutil.which("omdiscd") or not os.path.exists(beside) else shlex.quote(beside)


def ask[T](question: Callable[[Client], T | None]) -> T | None:
    """Call ``question`` with a new client until it returns something other than None, while omdiscd starts. Return None on timeout."""
    end = time.monotonic() + timeouts.STARTED()
    while time.monotonic() < end:
        with contextlib.suppress(NoDaemon, Lost), Client() as client:
            if (answer := question(client)) is not None:
                return answer
        time.sleep(_POLL_S)
    return None
