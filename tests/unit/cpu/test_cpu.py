"""Which machines a program can go on with, by what their CPUs can do."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from mig.cpu import compatibility, frames, masks, programs
from mig.cpu.cpuid import CpuidReader, Registers
from mig.cpu.features import BITS, NAMES, NOTHING, SAVED, ZMM, Abilities, here, in_common, read
from mig.kernel import procfs
from mig.model import NodeInfo, ProcessFacts
from mig.pool import wire

HASWELL = Abilities(
    frozenset(
        [
            "sse3",
            "ssse3",
            "sse4_1",
            "sse4_2",
            "popcnt",
            "movbe",
            "aes",
            "avx",
            "fma",
            "avx2",
            "bmi1",
            "bmi2",
            "lzcnt",
            "rtm",
            "xsave",
            "xsaveopt",
        ]
    ),
    7,
    "a",
)
SKYLAKE = Abilities(HASWELL.features | {"adx", "rdseed", "clflushopt", "xsavec", "xgetbv1"}, 7, "a")
SERVER = Abilities(SKYLAKE.features | {"avx512f", "avx512dq", "avx512bw", "avx512vl", "avx512cd"}, 7 | ZMM, "b")


def node(i: int, cpu: Abilities | None, digest: str = "") -> NodeInfo:
    return NodeInfo(i, f"n{i}", f"10.0.0.{i}", 7230, incarnation=1, can=cpu.text if cpu else "", cpu=digest)


N1, N2, N3 = node(1, HASWELL), node(2, SKYLAKE), node(3, SERVER)


def test_the_cpu_is_read_as_the_kernel_reads_it() -> None:
    found = here()
    assert found is not None
    flags = next(line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("flags")).split()
    renamed = {"pni": "sse3", "abm": "lzcnt", "ospke": "pku"}
    known = {renamed.get(f, f) for f in flags if f != "pku"} & {*NAMES}
    assert known <= found.features
    assert {"sse3", "ssse3"} & known


def test_what_a_node_tells_is_short_and_complete() -> None:
    everything = Abilities(frozenset(NAMES), 0xE02E7, "0123ab", "cdef01")
    for a in (everything, HASWELL, SERVER, NOTHING):
        assert Abilities.from_text(a.text) == a
        assert len(a.text) <= 50
    newer = Abilities.from_text(f"{1 << len(NAMES):x}.7.a.")
    assert newer is not None and newer.features == {f"feature {len(NAMES)}"} and Abilities.from_text(newer.text) == newer
    for nonsense in ("", "x", "1", "1.2", "-1.2.a.", "1..a.", "f" * 200 + ".1.a."):
        assert Abilities.from_text(nonsense) is None


def test_it_goes_along_in_a_record_that_older_nodes_can_read() -> None:
    assert [name for name, _ in wire.RECORD].index("can") == 18  # behind all that the first release knew


class Fake:
    """A CPU with these bits of AVX-512 and AVX, whose kernel saves these registers."""

    def __init__(self, states: int, leaf_7_1: int = 0) -> None:
        self._states, self._new = states, leaf_7_1

    def cpuid(self, leaf: int, subleaf: int = 0) -> Registers:
        answers = {(1, 0): (0, 0, 1 << 28 | 1 << 12 | 1, 0), (7, 0): (0, 1 << 16 | 1 << 5 | 1 << 3, 0, 0), (7, 1): (self._new, 0, 0, 0)}
        return answers.get((leaf, subleaf), (0, 0, 0, 0))

    def states(self) -> int:
        return self._states


def test_what_the_kernel_does_not_save_nobody_can_use() -> None:
    assert read(Fake(7 | ZMM)).features == {"sse3", "fma", "avx", "avx2", "avx512f", "bmi1"}
    assert read(Fake(7)).features == {"sse3", "fma", "avx", "avx2", "bmi1"}
    assert read(Fake(3)).features == {"sse3", "bmi1"}
    assert read(Fake(7 | ZMM)).without(["avx"]).features == {"sse3", "bmi1"}


def test_instructions_without_a_name_count_and_known_bits_do_not() -> None:
    assert not read(Fake(7, 1 << 26)).unnamed  # lam is the kernel's business
    new, old = read(Fake(7, 1 << 29)), read(Fake(7))
    assert new.unnamed
    there, away = node(1, new), node(2, old)
    assert "newer than this version" in compatibility.against(new.started, away, there, "x (1)", there)
    assert not compatibility.against(old.started, there, away, "x (1)", away)


@pytest.mark.parametrize(
    ("uses", "to", "why"),
    [
        (HASWELL, N1, ""),
        (HASWELL, N2, ""),  # more features of the same registers
        (SKYLAKE, N1, "n1's CPU lacks adx, clflushopt, rdseed and 2 more, which awk (17) may use since it was started on n2"),
        (HASWELL, N3, "n3's CPU has more registers (AVX-512) than awk (17) keeps room for since it was started on n2"),
        (SERVER, N3, ""),
        (SERVER, N2, "n2's CPU lacks avx512bw, avx512cd, avx512dq and 2 more, which awk (17) may use since it has run on another node"),
        (NOTHING, N1, ""),
    ],
)
def test_a_program_goes_where_all_is_that_it_may_use(uses: Abilities, to: NodeInfo, why: str) -> None:
    assert compatibility.against(uses.started if uses != NOTHING else uses, to, N2, "awk (17)", N2) == why


def test_registers_that_one_cpu_has_saved_another_must_be_able_to_restore() -> None:
    old = NodeInfo(1, "old", "10.0.0.1", 7230, can=HASWELL.without(("xsave", "avx", "avx2")).text)
    new = NodeInfo(2, "new", "10.0.0.2", 7230, can=HASWELL.text)
    for there, me in ((old, new), (new, old)):
        assert compatibility.against(NOTHING, there, me).startswith("old's CPU is from before 2011 (no XSAVE)")
        assert not compatibility.against(NOTHING, me, me)


def test_an_older_node_is_one_of_the_same_cpu_or_unknown() -> None:
    me, same, other = node(1, HASWELL, "x86_64-1-2"), node(2, None, "x86_64-1-2"), node(3, None, "x86_64-9-2")
    assert not compatibility.against(HASWELL.started, same, me)
    assert "older version" in compatibility.against(HASWELL.started, other, me)
    facts = ProcessFacts.from_map(dict.fromkeys(("start", "uid", "gid", "ppid", "pgid", "sid", "tty_nr", "tpgid"), 0) | {
        "pid": 17, "boot": "", "comm": "awk", "tree": [17], "tids": [17],
    })  # fmt: skip
    assert not compatibility.refusal(facts, same, me, [])
    assert "another CPU" in compatibility.refusal(facts, other, me, [])[0]
    assert not compatibility.refusal(facts, me, me, [])  # home takes back what an older host has had


def test_a_refusal_names_the_nodes_that_would_do() -> None:
    facts = ProcessFacts(17, 0, "", "awk", 0, 0, 0, 0, 0, 0, 0, [17], [17], uses=SKYLAKE.started.text)
    assert compatibility.refusal(facts, N2, N1, [N2, N3, node(4, SKYLAKE)])[0].endswith("; n2 and n4 would do")
    assert compatibility.refusal(facts, N2, N1, [])[0].endswith(f"; no other node would do now; {compatibility.ANYWHERE}")


def test_what_moves_together_uses_what_each_uses() -> None:
    both = SERVER.started.joined(HASWELL.started)
    assert both.features == SERVER.features
    assert both.states == HASWELL.started.states
    assert NOTHING.joined(HASWELL.started) == HASWELL.started


def test_a_job_for_all_nodes_is_kept_from_what_one_lacks() -> None:
    env = masks.environment([HASWELL, SKYLAKE, SERVER])
    off = env["GLIBC_TUNABLES"].removeprefix("glibc.cpu.hwcaps=").split(",")
    assert "-AVX512F" in off and "-XSAVEC" in off and "-AVX2" not in off
    assert env["LD_BIND_NOW"] == "1"
    low, high = (int(v[1:], 16) for v in env["OPENSSL_ia32cap"].split(":"))
    assert high >> 16 & 1 and not high >> 5 & 1  # avx512f, avx2
    assert high >> 29 & 1  # sha_ni
    assert not low >> 32 + 28 & 1  # avx
    told = Abilities.from_text(env[programs.TOLD])
    assert told is not None
    for n in (N1, N2, N3):
        assert not compatibility.against(told, n, N1)
    assert "LD_BIND_NOW" not in masks.environment([HASWELL, SKYLAKE])
    assert in_common([HASWELL]).features == HASWELL.features


def test_the_users_own_tunables_stay() -> None:
    ours = "glibc.cpu.hwcaps=-AVX2"
    assert masks.merged("", ours) == ours
    assert masks.merged("glibc.malloc.check=1:glibc.cpu.hwcaps=-ERMS", ours) == "glibc.malloc.check=1:glibc.cpu.hwcaps=-AVX2,-ERMS"


def test_all_names_have_one_place_each() -> None:
    assert len({*NAMES}) == len(NAMES) == sum(len(b) for b in BITS.values())
    assert NAMES[:3] == ("sse3", "pclmulqdq", "ssse3") and NAMES[90] == "rdpru"  # what is told between versions


def test_glibc_obeys_and_the_process_says_so() -> None:
    cpu = here()
    assert cpu is not None
    less = cpu.without(["avx2", "avx"])
    env = os.environ | masks.environment([cpu, less])
    said = subprocess.run(["/lib64/ld-linux-x86-64.so.2", "--list-diagnostics"], env=env, capture_output=True, text=True, check=True)
    found = re.search(r"x86\.cpu_features\.features\[0x1\]\.active\[0x1\]=(\w+)", said.stdout)  # leaf 7, ebx
    assert found and not int(found[1], 16) >> 5 & 1  # avx2
    with subprocess.Popen(
        [sys.executable, "-c", "print(flush=True); input()"], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as p:
        assert p.stdout is not None and p.stdout.readline()
        uses = programs.together(programs.started_here([p.pid, os.getpid()], cpu))
        told = programs.started_here([p.pid], cpu)[p.pid]
        p.communicate(b"\n")
    assert told.features == less.features and told.states == SAVED
    assert uses.features == cpu.features


def test_what_is_started_or_loaded_on_a_host_has_seen_its_cpu() -> None:
    cpu = here()
    assert cpu is not None
    brought = cpu.without(["avx2"]).started
    script = "print(flush=True); input(); import ctypes; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as p:
        assert p.stdin is not None and p.stdout is not None and p.stdout.readline()
        stay = programs.FeatureTracker(cpu)
        stay.arrived({p.pid: brought})
        assert stay.uses([p.pid]) == {p.pid: brought}
        assert stay.uses([os.getpid()]) == {os.getpid(): cpu.started}  # an exec that it did not bring
        p.stdin.write(b"\n")
        p.stdin.flush()
        assert p.stdout.readline()
        assert stay.uses([p.pid])[p.pid].features == cpu.features  # a library
        stay.arrived({p.pid: programs.NOTHING})  # stood before its first instruction, and has begun
        assert stay.uses([p.pid])[p.pid] == cpu.started
        p.communicate(b"\n")


def test_an_asker_asks() -> None:
    a = CpuidReader()
    assert a.cpuid(1)[3] & 1 and a.cpuid(0x7FFFFFFF) == (0, 0, 0, 0)
    assert a.states() & 3 == 3


HANDLER = """
import ctypes
c = ctypes.CDLL(None)
@ctypes.CFUNCTYPE(None, ctypes.c_int)
def handler(signal):
    print("in it", flush=True)
    c.read(0, ctypes.create_string_buffer(1), 1)
c.signal(10, handler)
print("before", flush=True)
c.read(0, ctypes.create_string_buffer(1), 1)
c.raise_ = c["raise"]
c.raise_(10)
print("after", flush=True)
c.read(0, ctypes.create_string_buffer(1), 1)
"""


def test_a_signal_handler_is_seen_until_it_has_returned() -> None:
    seen = {}
    with subprocess.Popen([sys.executable, "-c", HANDLER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as p:
        assert p.stdin is not None and p.stdout is not None
        for _ in range(3):
            where = p.stdout.readline().decode().strip()
            while (call := procfs.syscall(p.pid, p.pid)) is None or call.nr != 0:
                time.sleep(0.001)
            seen[where] = frames.any_in_handler([p.pid])
            p.stdin.write(b"\n")
            p.stdin.flush()
        assert seen == {"before": 0, "in it": p.pid, "after": 0}


def test_another_layout_of_registers_is_noticed() -> None:
    assert compatibility.other_layout(N3, N1) and not compatibility.other_layout(N2, N1)
    assert not compatibility.other_layout(node(4, None, "x"), N1)
