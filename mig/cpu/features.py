"""The features of a CPU that matter to programs, and the short text in which nodes tell each other of them.

Counted are the features that a program can use without asking the kernel: it looks for them once, at its start or when it loads a library,
and then executes their instructions, wherever it is.  Without them it is ended by SIGILL, or (``lzcnt``, ``tzcnt``) it computes something
else.  Hints that every CPU takes (``erms``, ``prefetchw``, ``hle``) and what is the kernel's business are left out.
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
"""Environment of an omdiscd: features, with commas, that it and its helpers take its CPU not to have.  For trials of a mixed pool on one
machine: the programs see the CPU as it is."""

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
"""By leaf, subleaf and register of CPUID: bits with their names, mostly the kernel's.  The place of a name in here is its number in the
text, for ever: new ones go to the end of the last entry, or into a new one."""
_KNOWN = {(7, 1, 0): (6, 8, 10, 11, 12, 17, 18, 19, 20, 22, 26, 27, 30), (7, 1, 3): (13, 14, 17, 18, 23)}
"""Bits of newer leaves that are known not to matter.  All others there may be instructions that have no name here yet."""
BITS = {r: {bit: name for same, bits in _FEATURES if same == r for bit, name in bits.items()} for r, _ in _FEATURES}
NAMES = tuple(name for _, bits in _FEATURES for name in bits.values())
_NUMBERS = {name: i for i, name in enumerate(NAMES)}

YMM, ZMM, TILES, APX = 1 << 2, 7 << 5, 3 << 17, 1 << 19
"""Sets of registers, as bits of XCR0."""
_IN_YMM = {"fma", "f16c", "vaes", "vpclmulqdq", "xop", "fma4", "sha512", "sm3", "sm4"}
SAVED = 1 << 1 | YMM | 1 << 3 | ZMM | APX
"""What glibc saves each time when it looks up a function for its first call.  It keeps as much room for that as the CPU said at the start
of the program, and a CPU with more registers writes beyond it."""
SETS = {"SSE": 1 << 1, "AVX": YMM, "MPX": 1 << 3, "AVX-512": ZMM, "APX": APX}


class Asked(Protocol):
    """See :class:`mig.cpu.cpuid.Asker`."""

    def cpuid(self, leaf: int, subleaf: int = 0) -> cpuid.Registers: ...

    def states(self) -> int: ...


@record(frozen=True)
class Abilities:
    """What a CPU can do; or what a program may use of one.

    ``states``: sets of registers that there are; of a program: those that it keeps room for.  ``layout``: where they lie in a signal frame.
    ``unnamed``: stands for features that have no name here; "" where there are none.
    """

    features: frozenset[str]
    states: int = SAVED
    layout: str = ""
    unnamed: str = ""

    @property
    def text(self) -> str:
        """As it travels: features by number, sets of registers, layout, digest of the rest; 40 characters or less."""
        mask = 0
        for name in self.features:
            mask |= 1 << (_NUMBERS[name] if name in _NUMBERS else int(name.rpartition(" ")[2]))
        return f"{mask:x}.{self.states:x}.{self.layout}.{self.unnamed}"

    @classmethod
    @functools.lru_cache(maxsize=100)
    def from_text(cls, text: str) -> Self | None:
        """None for what is no such text, as that of a node that does not tell."""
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
        """Without these features, those that need the same registers, and these registers."""
        gone = {*names}
        states = self.states
        for name, registers in (("avx", YMM | ZMM | TILES | APX), ("avx512f", ZMM)):
            if name in gone:
                states &= ~registers
        layout = self.layout if states == self.states else _digest((self.layout, states))
        left = frozenset(f for f in self.features - gone if not _registers(f) & ~states)
        return replace(self, features=left, states=states, layout=layout)

    @property
    def started(self) -> Self:
        """What a program may use that was started on this CPU."""
        return replace(self, states=self.states & SAVED, layout="")

    def joined(self, other: Self) -> Self:
        """What two programs use that move together: the features of both, and only the room that both keep."""
        unnamed = self.unnamed or other.unnamed
        if other.unnamed not in ("", unnamed):
            unnamed = "several"  # what no CPU says of itself
        return replace(self, features=self.features | other.features, states=self.states & other.states, unnamed=unnamed)


NOTHING = Abilities(frozenset())
"""What a program uses that has not begun."""


def in_common(cpus: Iterable[Abilities]) -> Abilities:
    """What a program may use that is to run on all of these."""
    found = list(cpus)
    features = frozenset.intersection(*(c.features for c in found)) if found else frozenset()
    return Abilities(features, functools.reduce(int.__and__, (c.states for c in found), -1) if found else SAVED)


def read(asked: Asked) -> Abilities:
    """What this CPU says, and the kernel allows."""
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
    """Those of this machine, without what :data:`LACKS` names; None where programs cannot be asked to find out."""
    try:
        found = read(cpuid.Asker())
    except OSError:
        return None
    lacks = [name for name in os.environ.get(LACKS, "").split(",") if name]
    return found.without(lacks) if lacks else found


def _registers(feature: str) -> int:
    """The sets of registers that it works with."""
    if feature.startswith("avx512"):
        return YMM | ZMM
    if feature.startswith("amx"):
        return TILES
    if feature == "apx":
        return APX
    return YMM if feature.startswith("avx") or feature in _IN_YMM else 0


def _digest(what: object) -> str:
    return hashlib.blake2s(repr(what).encode(), digest_size=3).hexdigest()
