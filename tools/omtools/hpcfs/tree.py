"""The files of /proc/hpc, in openMosix's units. Each read or write is one request to omdiscd, which checks the rights of its sender."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from mig.errors import BadInput

SPEED = 10000
"""openMosix's speed of the standard CPU."""
_EVICTION_S = 3600.0
_DEFINED, _UP, _STAY, _LSTAY, _BLOCK, _QUIET = (1 << bit for bit in range(6))
_SWITCHES = {"stay": _STAY, "lstay": _LSTAY, "quiet": _QUIET}

Tree = dict[str, "Tree | int"]
"""A directory; a file's contents are one number."""


def build(status: Mapping[str, Any]) -> Tree:
    """Return the whole tree, given omdiscd's answer to ``status``."""
    me = next(n for n in status["nodes"] if n["name"] == status["self"] and n["state"] == "alive")
    switches = {name: int(name in status["switches"]) for name in _SWITCHES}
    own_bits = sum(_SWITCHES[name] for name, is_on in switches.items() if is_on)
    admin: Tree = {**switches, "block": int(not me["accepting"]), "bring": 0, "expel": 0, "mospe": me["id"], "speed": _speed(me)}
    return {"admin": admin, "nodes": {str(n["id"]): _node(n, own_bits if n is me else 0) for n in status["nodes"]}}


def _speed(n: Mapping[str, Any]) -> int:
    return round(float(n["speed"]) * SPEED)


def _node(n: Mapping[str, Any], bits: int) -> Tree:
    return {
        "load": round(100 * n["load"]), "speed": _speed(n), "cpus": max(1, round(n["cpus"])), "mem": n["mem_free"],
        "rmem": n["mem_unused"], "tmem": n["mem_total"], "util": round(100 - max(0.0, n["psi_mem"])),
        "status": _DEFINED | _UP * (n["state"] in ("alive", "suspect")) | _BLOCK * (not n["accepting"]) | bits,
    }  # fmt: skip


def is_writable(path: tuple[str, ...]) -> bool:
    """Return whether the file at ``path`` takes orders."""
    return len(path) == 2 and path[0] == "admin" and path[1] != "mospe"


def write(name: str, data: bytes, call: Callable[..., Any]) -> None:
    """Carry out a write of ``data`` to ``admin/NAME``; ``call`` sends a request. Raises :class:`mig.errors.MigError`."""
    text = data.strip()
    if not (text.isdigit() and len(text) < 10) or (name != "speed" and int(text) > 1):
        raise BadInput(f"admin/{name} takes {'a number' if name == 'speed' else '0 or 1'}")
    value = int(text)
    if name == "speed":
        call("setspeed", speed=value / SPEED)
    elif name in _SWITCHES:
        call("switch", name=name, on=bool(value))
    elif name == "block":
        call("block" if value else "noblock")
    elif value:
        call(name, wait=_EVICTION_S)
