"""How a program is started that is to run on several kinds of CPU: by an environment that keeps it from what not all of them have.

It holds for what the program starts, too, wherever that is.  The C library obeys it when it chooses its own functions, OpenSSL when it
chooses its ciphers.  A program that asks the CPU itself (a static one, a just-in-time compiler, numerical libraries) does not.
"""

from __future__ import annotations

from collections.abc import Collection

from mig.cpu.features import BITS, SAVED, Abilities, in_common
from mig.cpu.programs import TOLD

TUNABLES, HWCAPS = "GLIBC_TUNABLES", "glibc.cpu.hwcaps"
_GLIBC = (
    "avx", "avx2", "avx512bw", "avx512cd", "avx512dq", "avx512er", "avx512f", "avx512pf", "avx512vl", "bmi1", "bmi2", "fma", "fma4",
    "lzcnt", "movbe", "popcnt", "rtm", "sse4_1", "sse4_2", "ssse3", "xsavec",
)  # fmt: skip
"""Features that glibc can be kept from, since 2.33; it calls them by the same names in capitals."""
_OPENSSL = (((1, 0, 3), (1, 0, 2)), ((7, 0, 1), (7, 0, 2)))
"""Registers of CPUID in the vectors of OPENSSL_ia32cap(3), the low half first."""


def environment(cpus: Collection[Abilities]) -> dict[str, str]:
    """Variables for a program that may run on all of ``cpus``."""
    common = in_common(cpus)
    out = {}
    if off := [f"-{name.upper()}" for name in _GLIBC if name not in common.features]:
        out[TUNABLES] = f"{HWCAPS}={','.join(off)}"
    vectors = [sum(_missing(r, common) << 32 * i for i, r in enumerate(pair)) for pair in _OPENSSL]
    if any(vectors):
        out["OPENSSL_ia32cap"] = ":".join(f"~{v:#x}" for v in vectors)
    room = common.states & SAVED
    if any(c.states & SAVED != room for c in cpus):
        # functions are looked up at the start: later each look would save registers for which there may be no room
        out["LD_BIND_NOW"] = "1"
        room = SAVED
    return out | {TOLD: Abilities(common.features, room).text}


def merged(mine: str, ours: str) -> str:
    """The user's GLIBC_TUNABLES with ours: of two lists of the same name only one would count."""
    kept = [t for t in mine.split(":") if t and not t.startswith(f"{HWCAPS}=")]
    lists = [t.partition("=")[2] for t in mine.split(":") if t.startswith(f"{HWCAPS}=")]
    return ":".join([*kept, ",".join([ours, *(v for v in lists if v)])])


def _missing(register: tuple[int, int, int], common: Abilities) -> int:
    return sum(1 << bit for bit, name in BITS.get(register, {}).items() if name not in common.features)
