"""Programs that use the number of their CPU as an index, in a pool whose nodes have different numbers of CPUs."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import GUESTS, Servant, migrate, servant, where

pytestmark = pytest.mark.thorough

PROGRAM, LIBRARY = "/var/tmp/per_cpu", "/var/tmp/per_cpu.so"
ALL = sorted(os.sched_getaffinity(0))
MASK = "sorted(os.sched_getaffinity(0))"
ON_N2 = ["mosrun", "-N", "n2"]
Labs = Callable[..., LabUnderTest]


def pool(own_lab: Labs, small: str = "", *options: str, settings: tuple[str, ...] = ("auto=none",)) -> LabUnderTest:
    """A lab whose node ``small`` seems to have one CPU, with the program built by these options of gcc."""
    lab = own_lab("--cpus", "2", *(word for setting in settings for word in ("--set", setting)))
    assert ALL[0] == 0 < ALL[-1], "this test needs CPU 0 and another"
    if small:  # another file of sysfs that says 0
        lab.run(small, "mount --bind /sys/devices/system/cpu/cpu0/topology/physical_package_id /sys/devices/system/cpu/online", check=True)
    for path, kind in (PROGRAM, options), (LIBRARY, ("-shared", "-fPIC")):
        subprocess.run(["gcc", "-O2", "-pthread", *kind, "-o", lab.path("n1", path), GUESTS / "per_cpu.c"], check=True)
    return lab


def start(home: Servant, *argv: str) -> int:
    pid = home.ask(f"(p := subprocess.Popen({argv!r}, stdin=-1, stdout=-1, stderr=-2, bufsize=0)).pid")
    home.do("p.stdout.readline()")
    return pid


def check_sum(home: Servant) -> None:
    found, total = home.ask("p.stdin.write(b'\\n') and p.stdout.readline().split()")
    assert found == total


@pytest.mark.parametrize(
    ("options", "launcher"),
    [("-pie", []), ("-pie", ON_N2), ("-no-pie", []), ("-static", []), ("-static-pie", ON_N2), ("-DBY_SYSCALL", []), ("-DBY_RDTSCP", ON_N2)],
)
def test_it_stays_on_the_cpus_that_it_has_counted(own_lab: Labs, options: str, launcher: list[str]) -> None:
    with servant(lab := pool(own_lab, "n1", options)) as home:
        pid = start(home, *launcher, PROGRAM)
        if not launcher:
            migrate(lab, pid, "n2")
        check_sum(home)
        migrate(lab, pid, "n3")
        check_sum(home)
        lab.wait_for(lambda: any("uses only the first 1 of" in e["reason"] for e in lab.events("n1", kind="limits")), "an event says so")
        check_sum(home)
        assert home.ask("p.communicate()[0], p.wait()") == (b"", 0)


def test_it_may_have_counted_those_of_a_small_host(own_lab: Labs) -> None:
    with servant(pool(own_lab, "n2")) as s:
        s.do(f"import ctypes; ctypes.CDLL({LIBRARY!r})")
        for node in "n2", "home", "n3":
            s.move(node)
        assert s.ask(MASK) == [0]


def test_threads_that_have_a_cpu_each_keep_it(own_lab: Labs) -> None:
    with servant(lab := pool(own_lab)) as home:
        pid = start(home, PROGRAM, "pinned")
        check_sum(home)
        for node in "n2", "n3", "home":
            migrate(lab, pid, node)
            check_sum(home)


@pytest.mark.parametrize("env", [{}, {"MOSRUN_ALL_CPUS": "1"}], ids=["no such code", "declared"])
def test_other_programs_use_all_cpus(own_lab: Labs, env: dict[str, str]) -> None:
    with servant(lab := pool(own_lab, "n1"), env=env) as s:
        s.do(f"import ctypes; ctypes.CDLL({LIBRARY!r})" if env else "pass")
        for node in "n2", "n3":
            s.move(node)
            lab.wait_for(lambda: s.ask(MASK) == ALL, "it is released")
            assert s.ask(f"os.cpu_count(), {MASK}") == (1, ALL)
        assert (s.end(), s.last_words()) == (0, "")


@pytest.mark.long
def test_a_program_that_is_told_the_count_stays_on_those_cpus(own_lab: Labs) -> None:
    lab = pool(own_lab, "n1")
    lab.run("n1", f"install -m 711 {PROGRAM} {PROGRAM}.unreadable", check=True)
    commands = [PROGRAM, f"--anywhere {PROGRAM}", f"sh -c '{PROGRAM}; true'", f"env {PROGRAM}.unreadable"]
    for command in commands * 2:  # the later ones find the host's caches filled
        r = lab.run("n1", f"echo | CPUS=1 mosrun -N n2 {command}", 1000, check=True)
        assert (r.stdout.split(), r.stderr) == (["12000000"] * 2, ""), command


@pytest.mark.long
def test_a_library_that_is_loaded_after_the_count_never_sees_further_cpus(own_lab: Labs) -> None:
    lab = pool(own_lab, "n1")
    script = f"import ctypes, os; os.cpu_count(); print({MASK}); ctypes.CDLL('{LIBRARY}'); print({MASK})"
    for _ in range(3):
        r = lab.run("n1", [*ON_N2, "sh", "-c", 'for i in 1 2 3 4; do python3 -Sc "$0"; done', script], 1000, check=True)
        assert (r.stdout, r.stderr) == (f"{ALL}\n[0]\n" * 4, "")


def test_a_static_program_is_confined_when_it_loads_such_a_library(own_lab: Labs) -> None:
    lab = pool(own_lab, "n1")
    source = f"""#define _GNU_SOURCE
        #include <dlfcn.h>
        #include <sched.h>
        int main(void) {{ cpu_set_t s; return !dlopen("{LIBRARY}", RTLD_NOW) || sched_getaffinity(0, sizeof s, &s) ? 0 : CPU_COUNT(&s); }}
    """
    lab.run("n1", "gcc -static -xc -o /var/tmp/loads -", input=source, check=True)
    r = lab.run("n1", [*ON_N2, "/var/tmp/loads"], 1000)
    assert (r.returncode, r.stderr) == (1, "")


def test_another_program_with_the_inode_number_of_such_a_file_is_not_confined(own_lab: Labs) -> None:
    lab = pool(own_lab, "n1")
    lab.run("n1", ["chown", "1000", PROGRAM], check=True)
    with servant(lab, wrapper=ON_N2) as s:
        s.do(f"subprocess.run([{PROGRAM!r}], input=b'', stdout=-3); subprocess.run(['cp', '/bin/sleep', {PROGRAM!r}], check=True)")
        s.do(f"other = subprocess.Popen([{PROGRAM!r}, '3']); other.wait()")  # long enough for the periodic check
        assert (s.end(), s.last_words()) == (0, "")


def test_a_process_that_only_reads_such_a_file_or_is_declared_is_not_confined(own_lab: Labs) -> None:
    with servant(lab := pool(own_lab, "n1"), wrapper=ON_N2) as s:
        assert s.ask(f"len(open({LIBRARY!r}, 'rb').read()) and {MASK}") == ALL
        s.do(f"subprocess.run(['env', 'MOSRUN_ALL_CPUS=1', {PROGRAM!r}], input=b'', stdout=-3)")
        assert (s.end(), s.last_words()) == (0, "") and not lab.events("n1", kind="limits")


def test_a_process_that_binds_itself_to_further_cpus_gets_a_warning(own_lab: Labs) -> None:
    with servant(lab := pool(own_lab, "n1"), wrapper=ON_N2) as s:
        s.do(f"import ctypes; ctypes.CDLL({LIBRARY!r}); os.sched_setaffinity(0, {ALL})")
        lab.wait_for(lambda: s.ask(MASK) == [0], "it is confined")
        assert s.end() == 0 and f"{LIBRARY} asks for the number of its CPU, and on n2 may have got one beyond the 1" in s.last_words()


@pytest.mark.parametrize(("options", "mask"), [("narenas:1", ALL), ("percpu_arena:percpu", [0])])
def test_jemalloc_is_exempt_only_without_arenas_for_each_cpu(own_lab: Labs, options: str, mask: list[int]) -> None:
    lab = pool(own_lab, "n1")
    lab.run("n1", ["cp", LIBRARY, renamed := "/var/tmp/libjemalloc.so.2"], check=True)
    with servant(lab, env={"MALLOC_CONF": options}, wrapper=ON_N2) as s:
        s.do(f"import ctypes; ctypes.CDLL({renamed!r})")
        assert s.ask(MASK) == mask


@pytest.mark.long
def test_the_balancer_spreads_jobs_that_crowd_the_lowest_cpus_of_a_host(own_lab: Labs) -> None:
    lab = pool(own_lab, "n1", settings=("auto=mosrun", "hand_hold_s=0"))
    lab.let_move(False)
    loop = f"import ctypes\nctypes.CDLL({LIBRARY!r})\nprint('loaded', flush=True)\nwhile True: pass"
    jobs = [lab.spawn("n1", ["mosrun", "python3", "-Sc", loop], uid=1000) for _ in range(2)]
    for pid in jobs:
        lab.wait_for(lambda pid=pid: "loaded" in lab.output("n1", pid), "it has loaded the library")
        migrate(lab, pid, "n2")
    lab.run("n3", "mosctl block", check=True)
    lab.let_move(True)
    (left,) = lab.wait_for(lambda: [pid for pid in jobs if where(lab, pid) == "n1"], "one has gone home")
    lab.let_move(False)
    lab.run("n3", "mosctl noblock", check=True)

    def is_dearer() -> bool:
        rows = json.loads(lab.run("n1", ["mosctl", "why", "--json", str(left)], check=True).stdout)["nodes"]
        added = {row["node"]: row.get("added") for row in rows}
        return bool(added["n2"] and added["n3"] and added["n2"] > 1.5 * added["n3"])

    lab.wait_for(is_dearer, "the host's idle CPU does not draw it back")
