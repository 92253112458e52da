"""Build the environment that restricts a new program to the features that several CPUs have in common.

Child processes inherit it, on any node. glibc honours it when it selects its function variants, and OpenSSL when it selects ciphers. A
program that runs CPUID itself (a static binary, a JIT compiler, numerical libraries) does not.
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
"""The features that glibc 2.33 and later can be told to avoid. It uses the same names in capitals."""
_OPENSSL = (((1, 0, 3), (1, 0, 2)), ((7, 0, 1), (7, 0, 2)))
"""Registers of CPUID in the vectors of OPENSSL_ia32cap(3), the low half first."""


def environment(cpus: Collection[Abilities]) -> dict[str, str]:
    """Return the environment variables that let a program run on all of ``cpus``."""
    common = in_common(cpus)
    out = {}
    if off := [f"-{name.upper()}" for name in _GLIBC if name not in common.features]:
        out[TUNABLES] = f"{HWCAPS}={','.join(off)}"
    vectors = [sum(_missing(r, common) << 32 * i for i, r in enumerate(pair)) for pair in _OPENSSL]
    if any(vectors):
        out["OPENSSL_ia32cap"] = ":".join(f"~{v:#x}" for v in vectors)
    saved_sets = common.states & SAVED
    if any(c.states & SAVED != saved_sets for c in cpus):
        # Bind symbols at startup: lazy binding could save more registers than there is space for.
        out["LD_BIND_NOW"] = "1"
        saved_sets = SAVED
    return out | {TOLD: Abilities(common.features, saved_sets).text}


def merged(mine: str, ours: str) -> str:
    """Merge the user's GLIBC_TUNABLES ``mine`` with our hwcaps setting, because glibc would use only one of two hwcaps lists."""
    kept = [t for t in mine.split(":") if t and not t.startswith(f"{HWCAPS}=")]
    lists = [t.partition("=")[2] for t in mine.split(":") if t.startswith(f"{HWCAPS}=")]
    return ":".join([*kept, ",".join([ours, *(v for v in lists if v)])])


def _missing(register: tuple[int, int, int], common: Abilities) -> int:
    return sum(1 << bit for bit, name in BITS.get(register, {}).items() if name not in common.features)
