"""CLOCK_MONOTONIC and CLOCK_BOOTTIME, the two clocks that a time namespace offsets.  All values are nanoseconds."""

from __future__ import annotations

import functools
import os
import time
from pathlib import Path

from mig.kernel import libc

Pair = tuple[int, int]
"""A value for CLOCK_MONOTONIC and one for CLOCK_BOOTTIME."""

_NAMES = ("monotonic", "boottime")
_OFFSETS = Path("/proc/self/timens_offsets")


def now(ahead: Pair = (0, 0)) -> Pair:
    """Return this process's monotonic and boot times, plus the offsets ``ahead``."""
    return time.monotonic_ns() + ahead[0], time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ahead[1]


def has_namespaces() -> bool:
    """Return whether this kernel has time namespaces, without which a guest's clocks jump."""
    return _OFFSETS.exists()


@functools.cache
def monotonic_offset() -> int:
    """Return by how much our monotonic clock is ahead of the tracepoints'. Not valid after :func:`offset_children`."""
    return _offsets()["monotonic"] if has_namespaces() else 0


os.register_at_fork(after_in_child=monotonic_offset.cache_clear)


def offsets_of(pid: int) -> Pair:
    """Return by how much the clocks of process ``pid`` are ahead of ours. Not valid after :func:`offset_children`. Raises ``OSError``."""
    if not has_namespaces():
        return 0, 0
    theirs, ours = _offsets(Path(f"/proc/{pid}/timens_offsets")), _offsets()
    return theirs["monotonic"] - ours["monotonic"], theirs["boottime"] - ours["boottime"]


def _offsets(path: Path = _OFFSETS) -> dict[str, int]:
    return {name: int(s) * 10**9 + int(ns) for name, s, ns in map(str.split, path.read_text().splitlines())}


def offset_children(ahead: Pair) -> None:
    """Put future children into a new time namespace whose clocks are ``ahead`` of ours; nothing on a kernel without time namespaces."""
    if text := offsets_text(ahead):
        libc.unshare(libc.CLONE_NEWTIME)
        _OFFSETS.write_text(text)


def offsets_text(ahead: Pair) -> str:
    """Return the ``timens_offsets`` of a time namespace whose clocks are ``ahead`` of ours; "" on a kernel without time namespaces."""
    if not has_namespaces():
        return ""
    # Offsets count from the initial namespace, and a new one starts with those of its creator.
    ours = _offsets()
    totals = {name: ours[name] + ns for name, ns in zip(_NAMES, ahead, strict=True)}
    return "".join(f"{name} {ns // 10**9} {ns % 10**9}\n" for name, ns in totals.items())
