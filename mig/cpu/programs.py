"""What running programs may use of a CPU: that which they found when they were started, or when they loaded a library.

A program that was told to use less says so in its environment (:data:`TOLD`, set by ``mosrun --anywhere``).  That is believed of those that
have a dynamic linker, whose C library obeys; a static one may have asked the CPU itself.
"""

from __future__ import annotations

import functools
import os
import struct
from collections.abc import Iterable, Mapping
from pathlib import Path

from mig.cpu.features import NOTHING, Abilities
from mig.kernel import procfs

TOLD = "MOSRUN_CPU"
"""In the environment of a program: the text of the :class:`Abilities` that it was told to use."""
_AT_BASE = 7
_ADDR_NO_RANDOMIZE = 0x0040000


def started_here(pids: Iterable[int], here: Abilities) -> dict[int, Abilities]:
    """What each of these processes may use that were started on this machine."""
    return {p: _told(p) or here.started for p in pids}


def together(each: Mapping[int, Abilities]) -> Abilities:
    """What they use as they move together."""
    return functools.reduce(Abilities.joined, {id(a): a for a in each.values()}.values(), NOTHING)  # mostly all have the same


class Stay:
    """A guest on this machine.

    Its processes may use what they came with.  What it starts here, and who loads a library here, may use this machine's CPU as well.
    """

    def __init__(self, here: Abilities) -> None:
        self._here = here
        self._known: dict[bytes, tuple[frozenset[int], Abilities]] = {}
        self._all_the_same = False

    def arrived(self, brought: Mapping[int, Abilities]) -> None:
        """They are in memory as they came and have not run yet; ``brought``: what each of them may use."""
        self._all_the_same = all(a == self._here.started for a in brought.values())
        if not self._all_the_same:
            # one that has not begun will find this CPU, wherever it goes on from here
            self._known = {_exec(p): (_code(p), a) for p, a in brought.items() if a != NOTHING}

    def uses(self, pids: Iterable[int]) -> dict[int, Abilities]:
        """What each may use by now."""
        if self._all_the_same:
            return dict.fromkeys(pids, self._here.started)
        found = {}
        for p in pids:
            code, brought = self._known.get(_exec(p), (frozenset(), NOTHING))
            found[p] = brought if code and _code(p) <= code else brought.joined(_told(p) or self._here.started)
        return found


def _exec(pid: int) -> bytes:
    """Tells one exec from others, as the kernel gives each other addresses; children that have not called exec have their parent's."""
    try:
        if int(Path(f"/proc/{pid}/personality").read_text(), 16) & _ADDR_NO_RANDOMIZE:
            return os.urandom(16)  # nothing tells them apart
        return Path(f"/proc/{pid}/auxv").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return b""  # it has ended


def _code(pid: int) -> frozenset[int]:
    """Where programs and libraries lie in its memory."""
    try:
        return frozenset(m.start for m in procfs.maps(pid) if "x" in m.perms and m.path.startswith("/"))
    except ProcessLookupError:
        return frozenset()


def _told(pid: int) -> Abilities | None:
    try:
        environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        text = next((v for v in environment if v.startswith(TOLD.encode() + b"=")), b"").partition(b"=")[2].decode(errors="replace")
        told = Abilities.from_text(text)
        return told if told is not None and _has_linker(pid) else None
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None


def _has_linker(pid: int) -> bool:
    auxv = Path(f"/proc/{pid}/auxv").read_bytes()
    return any(kind == _AT_BASE and value for kind, value in struct.iter_unpack("@LL", auxv[: len(auxv) // 16 * 16]))
