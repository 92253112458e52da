"""Find the registers that CRIU omits from its images. A restore would silently reset them.

XSAVE marks each register set that is not in its initial state, and CRIU copies that mask into the image even for sets that it drops.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mig.cpu.features import APX, TILES

_SAVED = 0b10_1111_1111
"""The sets in CRIU's images: x87, SSE, AVX, two of MPX, three of AVX-512, and PKRU."""
_NAMES = {TILES: "the tile registers of Intel AMX", APX: "the additional registers of Intel APX"}


def reasons(cores: Mapping[int, Any]) -> list[str]:
    """Return a sentence for each register set that a thread in the images ``cores`` uses, and that they lack."""
    users: dict[str, int] = {}
    for tid, core in sorted(cores.items()):
        lost = core.thread_info.fpregs.xsave.xstate_bv & ~_SAVED
        for mask, name in _NAMES.items():
            if lost & mask:
                users.setdefault(name, tid)
            lost &= ~mask
        if lost:
            users.setdefault(f"unknown registers (XSAVE components {lost:#x})", tid)
    return [f"thread {tid} uses {name}, which CRIU does not save" for name, tid in users.items()]
