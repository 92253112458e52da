"""The CPU features that matter to programs, and the compact text in which nodes exchange them.

These are the features that a program can use without asking the kernel. It detects them once, at startup or when it loads a library, and
then executes their instructions wherever it runs. Without them it gets SIGILL or (``lzcnt``, ``tzcnt``) a wrong result. Hints that every
CPU accepts (``erms``, ``prefetchw``, ``hle``) and kernel-only features are omitted.
"""

from __future__ import annotations

import functools
import hashlib
import os
from collections.abc import Iterable
from dataclasses import replace
from typing import Protocol, Self

from mig.cpu import cpuid
from mig.records import record

LACKS = "MIG_CPU_LACKS"
"""The environment variable that lists, with commas, features that omdiscd and its helpers pretend the CPU lacks.

It serves to test a mixed pool on one machine. Programs still see the real CPU.
"""

_FEATURES: tuple[tuple[tuple[int, int, int], dict[int, str]], ...] = (
    ((1, 0, 2), {
        0: "sse3", 1: "pclmulqdq", 9: "ssse3", 12: "fma", 13: "cx16", 19: "sse4_1", 20: "sse4_2", 22: "movbe", 23: "popcnt", 25: "aes",
        27: "xsave", 28: "avx", 29: "f16c", 30: "rdrand",
    }),
    ((7, 0, 1), {
        0: "fsgsbase", 3: "bmi1", 5: "avx2", 8: "bmi2", 11: "rtm", 16: "avx512f", 17: "avx512dq", 18: "rdseed", 19: "adx",
        21: "avx512ifma", 23: "clflushopt", 24: "clwb", 26: "avx512pf", 27: "avx512er", 28: "avx512cd", 29: "sha_ni", 30: "avx512bw",
        31: "avx512vl",
    }),
    ((7, 0, 2), {
        1: "avx512vbmi", 4: "pku", 5: "waitpkg", 6: "avx512_vbmi2", 8: "gfni", 9: "vaes", 10: "vpclmulqdq", 11: "avx512_vnni",
        12: "avx512_bitalg", 14: "avx512_vpopcntdq", 22: "rdpid", 23: "key_locker", 27: "movdiri", 28: "movdir64b", 29: "enqcmd",
    }),
    ((7, 0, 3), {
        2: "avx512_4vnniw", 3: "avx512_4fmaps", 5: "uintr", 8: "avx512_vp2intersect", 14: "serialize", 16: "tsxldtrk", 22: "amx_bf16",
        23: "avx512_fp16", 24: "amx_tile", 25: "amx_int8",
    }),
    ((7, 1, 0), {
        0: "sha512", 1: "sm3", 2: "sm4", 3: "raoint", 4: "avx_vnni", 5: "avx512_bf16", 7: "cmpccxadd", 21: "amx_fp16", 23: "avx_ifma",
        31: "movrs",
    }),
    ((7, 1, 3), {
        4: "avx_vnni_int8", 5: "avx_ne_convert", 8: "amx_complex", 10: "avx_vnni_int16", 15: "user_msr", 19: "avx10", 21: "apx",
    }),
    ((0xD, 1, 0), {0: "xsaveopt", 1: "xsavec", 2: "xgetbv1"}),
    ((0x80000001, 0, 2), {
        0: "lahf_lm", 5: "lzcnt", 6: "sse4a", 7: "misalignsse", 11: "xop", 15: "lwp", 16: "fma4", 21: "tbm", 29: "monitorx",
    }),
    ((0x80000001, 0, 3), {27: "rdtscp", 30: "3dnowext", 31: "3dnow"}),
    ((0x80000008, 0, 1), {0: "clzero", 4: "rdpru"}),
)  # fmt: skip
"""The feature names (mostly the kernel's) by bit, for each CPUID leaf, subleaf and register.

A name's position is its permanent number in the text form, so add new names only at the very end.
"""
_KNOWN = {(7, 1, 0): (6, 8, 10, 11, 12, 17, 18, 19, 20, 22, 26, 27, 30), (7, 1, 3): (13, 14, 17, 18, 23)}
"""The bits of newer leaves that are known to be irrelevant. Any other unnamed bit there may be a new instruction."""
BITS = {r: {bit: name for same, bits in _FEATURES if same == r for bit, name in bits.items()} for r, _ in _FEATURES}
NAMES = tuple(name for _, bits in _FEATURES for name in bits.values())
_NUMBERS = {name: i for i, name in enumerate(NAMES)}

YMM, ZMM, TILES, APX = 1 << 2, 7 << 5, 3 << 17, 1 << 19
"""The XCR0 bits of each register set."""
_IN_YMM = {"fma", "f16c", "vaes", "vpclmulqdq", "xop", "fma4", "sha512", "sm3", "sm4"}
SAVED = 1 << 1 | YMM | 1 << 3 | ZMM | APX
"""The register sets that glibc saves during lazy symbol binding.

glibc sizes the save area at program start, so a CPU with more registers would overrun it.
"""
SETS = {"SSE": 1 << 1, "AVX": YMM, "MPX": 1 << 3, "AVX-512": ZMM, "APX": APX}


class CpuidSource(Protocol):
    """The interface of :class:`mig.cpu.cpuid.CpuidReader`, through which :func:`read` queries a CPU."""

    def cpuid(self, leaf: int, subleaf: int = 0) -> cpuid.Registers: ...

    def states(self) -> int: ...


@record(frozen=True)
class Abilities:
    """The features that a CPU has, or that a program may be using.

    * ``states``: the CPU's register sets; for a program, those that it has reserved save space for.
    * ``layout``: a digest of their positions in a signal frame.
    * ``unnamed``: a digest of the features that have no name here, or "" if there are none.
    """

    features: frozenset[str]
    states: int = SAVED
    layout: str = ""
    unnamed: str = ""

    @property
    def text(self) -> str:
        """The wire form, at most 40 characters: the feature mask, the register sets, the layout and the unnamed features."""
        mask = 0
        for name in self.features:
            mask |= 1 << (_NUMBERS[name] if name in _NUMBERS else int(name.rpartition(" ")[2]))
        return f"{mask:x}.{self.states:x}.{self.layout}.{self.unnamed}"

    @classmethod
    @functools.lru_cache(maxsize=100)
    def from_text(cls, text: str) -> Self | None:
        """Parse the wire form. Return None if it is invalid or empty, as from a node that reports no features."""
        parts = text.split(".")
        try:
            mask, states = int(parts[0], 16), int(parts[1], 16)
            layout, unnamed = parts[2:4]
        except (ValueError, IndexError):
            return None
        if not (0 <= mask < 1 << 512 and 0 <= states < 1 << 64):
            return None
        numbers = [i for i in range(mask.bit_length()) if mask >> i & 1]
        return cls(frozenset(NAMES[i] if i < len(NAMES) else f"feature {i}" for i in numbers), states, layout, unnamed)

    def without(self, names: Iterable[str]) -> Self:
        """Return a copy without these features, their register sets, and the other features that need those registers."""
        removed = {*names}
        states = self.states
        for name, registers in (("avx", YMM | ZMM | TILES | APX), ("avx512f", ZMM)):
            if name in removed:
                states &= ~registers
        layout = self.layout if states == self.states else _digest((self.layout, states))
        left = frozenset(f for f in self.features - removed if not _registers(f) & ~states)
        return replace(self, features=left, states=states, layout=layout)

    @property
    def started(self) -> Self:
        """The features that a program may be using if it was started on this CPU."""
        return replace(self, states=self.states & SAVED, layout="")

    def joined(self, other: Self) -> Self:
        """Combine two programs that move together: the union of their features, and the intersection of their register sets."""
        unnamed = self.unnamed or other.unnamed
        if other.unnamed not in ("", unnamed):
            unnamed = "several"  # what no CPU says of itself
        return replace(self, features=self.features | other.features, states=self.states & other.states, unnamed=unnamed)


NOTHING = Abilities(frozenset())
"""The features used by a program that has not started yet: none."""


def in_common(cpus: Iterable[Abilities]) -> Abilities:
    """Return the features that a program may use if it has to run on all of these CPUs."""
    found = list(cpus)
    features = frozenset.intersection(*(c.features for c in found)) if found else frozenset()
    return Abilities(features, functools.reduce(int.__and__, (c.states for c in found), -1) if found else SAVED)


def read(asked: CpuidSource) -> Abilities:
    """Return the features that the CPU reports and whose registers the kernel has enabled."""
    states = asked.states()
    features, rest = set(), []
    for (leaf, subleaf, register), bits in BITS.items():
        value = asked.cpuid(leaf, subleaf)[register]
        features |= {name for bit, name in bits.items() if value >> bit & 1}
        if (leaf, subleaf, register) in _KNOWN:
            rest.append(value & ~sum(1 << bit for bit in (*_KNOWN[leaf, subleaf, register], *bits)))
    if "avx10" in features:
        rest.append(asked.cpuid(0x24)[1])  # its version
    places = [(i, asked.cpuid(0xD, i)[:2]) for i in range(2, 63) if states >> i & 1]
    return Abilities(
        frozenset(f for f in features if not _registers(f) & ~states), states, _digest(places), _digest(rest) if any(rest) else ""
    )


@functools.cache
def here() -> Abilities | None:
    """Return this machine's CPU features, minus those in :data:`LACKS`, or None if CPUID cannot be executed."""
    try:
        found = read(cpuid.CpuidReader())
    except OSError:
        return None
    lacks = [name for name in os.environ.get(LACKS, "").split(",") if name]
    return found.without(lacks) if lacks else found


def _registers(feature: str) -> int:
    """Return the XCR0 mask of the register sets that a feature needs."""
    if feature.startswith("avx512"):
        return YMM | ZMM
    if feature.startswith("amx"):
        return TILES
    if feature == "apx":
        return APX
    return YMM if feature.startswith("avx") or feature in _IN_YMM else 0


def _digest(what: object) -> str:
    return hashlib.blake2s(repr(what).encode(), digest_size=3).hexdigest()
