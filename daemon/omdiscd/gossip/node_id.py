"""This node's identity: an id that survives restarts and address changes, a boot id, and an incarnation number."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import logging
import os
import socket
import time
from pathlib import Path

from mig import paths
from mig.kernel import pidfd, procfs, strictfs

log = logging.getLogger(__name__)

_FILE = "node.json"


def boot() -> str:
    """Return an id that changes when the machine reboots or the node's container restarts.

    Containers share the kernel's boot id, so the start time of PID 1 is included.
    """
    return hashlib.blake2s(f"{pidfd.boot_id()} {procfs.stat(1).start}".encode(), digest_size=8).hexdigest()


def from_address(addr: str) -> int:
    """Derive a nonzero node id from an address: the low 16 bits for IPv4, a hash for IPv6."""
    if ":" in addr:
        return int.from_bytes(hashlib.blake2s(addr.encode(), digest_size=2).digest(), "big") or 1
    return int.from_bytes(socket.inet_aton(addr)[2:], "big") or 1


def choose(configured: int, addr: str) -> int:
    """Return the node id for this run of omdiscd: ``configured`` if set, else :func:`stable`.

    A newly configured id is deferred while the node has guests, here or away: their helpers know the old id, and could not move them.
    """
    file = paths.RUN / "node-id"
    node = configured or stable(addr)
    try:
        before = int(file.read_text())
    except (FileNotFoundError, ValueError):
        before = node
    if configured and node != before and any(s for d in (paths.AGENTS, paths.KEEPERS) for s in strictfs.glob(d, "*.sock")):
        log.warning("id = %d takes effect when omdiscd starts without guests here or away; until then the id is %d", node, before)
        return before
    if why := _write(file, f"{node}\n"):
        log.warning("cannot note this node's id in %s: %s", file, why)
    return node


def stable(addr: str) -> int:
    """Return this machine's stored node id, or derive one from ``addr`` and store it.

    A stored id is trusted only on the machine that stored it. A disk cloned together with its machine id is handled by :func:`forget`,
    when the two nodes meet.
    """
    derived = from_address(addr)
    try:
        kept = json.loads((paths.STATE / _FILE).read_text())
        if kept["machine"] == _machine() and 0 < int(kept["id"]) <= 0xFFFF:
            if kept["id"] != derived:
                log.info("this node keeps its id %d, which it got at the address %s; it is at %s now", kept["id"], kept["addr"], addr)
            return int(kept["id"])
    except FileNotFoundError:
        pass
    except (OSError, ValueError, KeyError, TypeError) as e:
        log.warning("%s is not readable (%s): the id is made from the address again", paths.STATE / _FILE, e)
    if not ipaddress.ip_address(addr).is_loopback:  # all machines have that one: a node without a key gets its id when it has joined
        _store(derived, addr)
    return derived


def incarnation() -> int:
    """Return a new incarnation number, greater than all earlier ones: the wall time in milliseconds, unless the clock was set back."""
    file = paths.STATE / "incarnation"
    now = time.time_ns() // 1_000_000
    try:
        now = max(now, int(file.read_text()) + 1)
    except (OSError, ValueError):
        pass  # the first start, or the last number could not be stored
    _write(file, f"{now}\n")
    return now


def forget(node: int, addr: str) -> bool:
    """Resolve an id conflict by giving up id ``node``, unless it is the one derived from ``addr``.

    Return whether the id was given up; omdiscd must then restart with the derived id.
    """
    derived = from_address(addr)
    if node == derived:
        return False
    _store(derived, addr)
    return True


def _store(node: int, addr: str) -> None:
    if why := _write(paths.STATE / _FILE, json.dumps({"id": node, "addr": addr, "machine": _machine()}) + "\n"):
        log.warning("cannot keep this node's id in %s: %s; it changes with the address", paths.STATE, why)


def _write(file: Path, text: str) -> str:
    """Replace a state file atomically. Return the error text, or "" on success."""
    try:
        file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        new = file.with_name(f"{file.name}.new")
        new.write_text(text)
        os.replace(new, file)
    except OSError as e:
        return str(e.strerror)
    return ""


def _machine() -> str:
    """Return a keyed hash of the machine id, which must not be exposed in the clear."""
    try:
        return hashlib.blake2s(Path("/etc/machine-id").read_bytes().strip(), key=b"omdiscd", digest_size=8).hexdigest()
    except OSError:
        return ""
