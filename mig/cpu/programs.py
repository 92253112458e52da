"""Track which CPU features running programs may be using: those that they could detect at startup or when they loaded a library.

A program that was restricted to fewer features has them in its environment (:data:`TOLD`, set by ``mosrun --anywhere``). That is trusted
only for dynamically linked programs, whose C library honours it; a static one may have run CPUID itself.
"""

from __future__ import annotations

import functools
import os
import struct
from collections.abc import Iterable, Mapping

from mig.cpu.features import NOTHING, Abilities
from mig.kernel import procfs

TOLD = "MOSRUN_CPU"
"""The environment variable with the text of the :class:`Abilities` to which a program was restricted."""
_AT_BASE = 7
_ADDR_NO_RANDOMIZE = 0x0040000


def started_here(pids: Iterable[int], here: Abilities) -> dict[int, Abilities]:
    """Return the features that each of these processes, all started on this machine, may be using."""
    return {p: _declared(p) or here.started for p in pids}


def together(each: Mapping[int, Abilities]) -> Abilities:
    """Return the combined features of processes that move together."""
    return functools.reduce(Abilities.joined, {id(a): a for a in each.values()}.values(), NOTHING)  # mostly all have the same


class FeatureTracker:
    """Tracks the CPU features that a guest may be using while it runs on this machine.

    Each process keeps the features that it arrived with. One that execs or loads a library here may also use this CPU's features.
    """

    def __init__(self, here: Abilities) -> None:
        self._here = here
        self._known: dict[bytes, tuple[frozenset[int], Abilities]] = {}
        self._all_the_same = False

    def arrived(self, brought: Mapping[int, Abilities]) -> None:
        """Record the features that each restored process ``brought``. Call this before the processes resume."""
        self._all_the_same = all(a == self._here.started for a in brought.values())
        if not self._all_the_same:
            # one that has not begun will find this CPU, wherever it goes on from here
            self._known = {_exec(p): (_code(p), a) for p, a in brought.items() if a != NOTHING}

    def uses(self, pids: Iterable[int]) -> dict[int, Abilities]:
        """Return the features that each of these processes may be using by now."""
        if self._all_the_same:
            return dict.fromkeys(pids, self._here.started)
        found = {}
        for p in pids:
            code, brought = self._known.get(_exec(p), (frozenset(), NOTHING))
            found[p] = brought if code and _code(p) <= code else brought.joined(_declared(p) or self._here.started)
        return found


def _exec(pid: int) -> bytes:
    """Return an identifier of the process's current exec: its auxv, which ASLR makes unique. Forked children share their parent's."""
    try:
        if int(procfs.read(f"/proc/{pid}/personality"), 16) & _ADDR_NO_RANDOMIZE:
            return os.urandom(16)  # nothing tells them apart
        return procfs.read(f"/proc/{pid}/auxv")
    except (FileNotFoundError, ProcessLookupError):
        return b""  # it has ended


def _code(pid: int) -> frozenset[int]:
    """Return the start addresses of the process's executable file mappings."""
    try:
        return frozenset(m.start for m in procfs.maps(pid) if "x" in m.perms and m.path.startswith("/"))
    except ProcessLookupError:
        return frozenset()


def _declared(pid: int) -> Abilities | None:
    try:
        entries = (entry.partition(b"=") for entry in procfs.environment(pid))
        declared = Abilities.from_text(next((text for name, _, text in entries if name == TOLD.encode()), b"").decode(errors="replace"))
        return declared if declared is not None and has_linker(pid) else None
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None


def has_linker(pid: int) -> bool:
    """Return whether the process's program is dynamically linked. Raises ``FileNotFoundError`` or ``ProcessLookupError``."""
    auxv = procfs.read(f"/proc/{procfs.live_thread(pid)}/auxv")
    return any(kind == _AT_BASE and value for kind, value in struct.iter_unpack("@LL", auxv[: len(auxv) // 16 * 16]))
