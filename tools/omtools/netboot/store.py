"""Stores the boot server's :class:`Machines` in a file that the server and root's commands share."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator

from omdiscd.gossip import node_id

from mig import paths
from mig.errors import BadInput, MigError
from omtools.netboot.access import Machines, parse_mac

FILE = paths.STATE / "netboot" / "machines.json"


@contextlib.contextmanager
def machines() -> Iterator[Machines]:
    """Yield the stored machines under an exclusive lock, and store them if they were changed. Raises :class:`MigError`."""
    try:
        FILE.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        with open(FILE.with_suffix(".lock"), "w", opener=_private) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            known = _load()
            before = _text(known)
            yield known
            if (after := _text(known)) != before:
                _save(after)
    except OSError as e:
        raise MigError(f"the list of machines in {FILE} cannot be used: {e.strerror}; it is unchanged") from e


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _text(known: Machines) -> str:
    return json.dumps({"boot": node_id.boot(), **vars(known)}, indent=1)


def _load() -> Machines:
    """Read the file. Its times count from a boot, so a reboot closes the window and empties the waiting list."""
    try:
        stored = json.loads(FILE.read_text())
        known = Machines({parse_mac(mac): state for mac, state in stored["decided"].items()})
        if unknown := set(known.decided.values()) - {"accepted", "rejected"}:
            raise ValueError(f"unknown state {unknown.pop()!r}")
        if stored["boot"] == node_id.boot():
            known.waiting, known.window_ends = stored["waiting"], stored["window_ends"]
    except FileNotFoundError:
        return Machines()
    except (ValueError, KeyError, TypeError, AttributeError, BadInput) as e:
        raise MigError(f"{FILE} is damaged: {e}", hint="repair it, or remove it and accept the machines again") from e
    return known


def _save(text: str) -> None:
    new = FILE.with_suffix(".new")
    with open(new, "w", opener=_private) as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    new.replace(FILE)
