"""The workloads of :mod:`omdev.bench.away`, and the program that times them inside node n1 as an ordinary user.

``python -m omdev.bench.away_work kinds|delayed|farm|crowd|growth full|quick ADDRESS...`` prints, as JSON, seconds by workload and place.
The addresses are those of the other nodes, which run sshd and have :data:`DATA` mounted by sshfs.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import resource
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from mig import standby

DATA = Path("/var/tmp/away")
PLACES = HOME, FIRST, GUEST, SSH = "at home", "first guest", "guest", "ssh + sshfs"
"""The first guest starts its helpers and has empty caches. The next one finds them standing by."""
FARMS = ONE_NODE, BEST, AGAIN, BALANCED, PARALLEL = "one node", "mosrun -b", "mosrun -b again", "mosrun make", "parallel --sshlogin"
"""BEST and BALANCED find no helpers on standby, and so no caches. AGAIN follows BEST at once."""
CROWDS = PLAIN, POOLED = "without the pool", "under mosrun"
CROWD = 6
"""The number of jobs of one kind that run at once."""
Times = dict[str, dict[str, list[float]]]
"""Seconds by workload and place."""
ROUND_TRIP = "round trip"
"""The workload and place under which the part ``delayed`` reports the link's own delay."""
GROWTH = "time, s", "tenfold, s", "helpers, MiB", "tenfold, MiB"
"""The time of a first guest and the peak memory of its helpers on both nodes, for the usual amount of work and ten times that."""
_PEAKS = "for pid in $(pgrep -x 'mig-(standby|agent|keeper|fileserver|relay)'); do grep VmHWM /proc/$pid/status; done; true"
JOBS_PER_NODE = 2
_IDLE_PIPES = 10
_PROBED = 8  # extra functions in the compile that measures their cost
_UNSIZED = 4  # the first workloads, which do not grow with a Size
_SETTLE_S = 0.3  # a guest's helpers clean up after it, and would compete with the next run


class Size(NamedTuple):
    """The amount of work. ``tree`` is the directory below /usr/include that is untarred, and ``mib`` the size of the copied file."""

    rounds: int
    sources: int
    tree: str
    lines: int
    commits: int
    mib: int
    files: int
    idle: int
    trees: int = 1
    compile_s: float = 1.0


SIZES = {
    "full": Size(3, 24, "linux", 20_000, 200, 256, 1000, 300),
    "quick": Size(1, 3, "linux/netfilter", 200, 5, 4, 20, 3, compile_s=0),
}

_CXX = """#include <algorithm>
#include <iostream>
#include <map>
#include <vector>
int main() { std::map<int, std::vector<int>> m; m[1].push_back(2); std::cout << m.size(); }
"""
_FUNCTION = """struct TNAME { int x; bool operator<(TNAME other) const { return x < other.x; } };
int NAME(std::vector<TNAME> v) { std::sort(v.begin(), v.end()); std::map<TNAME, int> m; for (auto t : v) m[t]++; return m.size(); }
"""
_C = """#include <math.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
int NAME(int x) { char b[32]; sprintf(b, "%f", sqrt(x)); return strlen(b); }
"""
_IMPORTS = "import asyncio, json, decimal, email.message, http.client, xml.dom.minidom, unittest, sqlite3, ssl, argparse, logging, numpy"
_SQLITE = """import sqlite3, sys
c = sqlite3.connect("db")
c.execute("create table t(x)")
for i in range(int(sys.argv[1])):
    c.execute("insert into t values(?)", (i,))
    c.commit()
"""
_GIT = "git init -q .; git add .; git -c user.name=a -c user.email=a@example.org commit -qm x; git status -s"


def kinds(size: Size) -> dict[str, str]:
    """Return the bash script of each workload by its title."""
    return {
        "start and end of a job": ":",
        "Python with numpy's imports": f"/usr/bin/python3 -c '{_IMPORTS}'",
        "one C++ file": "g++ -O2 -c one.cc -o one.o",
        "link it statically": "g++ -static linked.o -o linked",
        f"make, {size.sources + 1} C files": "rm -f src/*.o; make -s -C src CFLAGS=-O2",
        "untar and remove": "mkdir t$$; tar -C t$$ -xf tree.tar; rm -r t$$",
        "git commit": f"mkdir g$$; cd g$$; tar -xf ../tree.tar linux/netfilter; {_GIT}; cd ..; rm -rf g$$",
        f"{size.lines:,} lines to a log": f'for i in $(seq {size.lines}); do echo "step $i"; done > log',
        f"{size.commits} commits of SQLite": f"rm -f db; /usr/bin/python3 -c '{_SQLITE}' {size.commits}",
        f"copy {size.mib} MiB": "cat large > large2; rm large2",
        f"{2 * size.mib} MiB into a pipe": f"head -c {2 * size.mib}M /dev/zero",
        f"read {size.files:,} small files": "cksum samples/* > sums",
        f"gzip {size.files:,} small files": "gzip -kf samples/*; rm samples/*.gz",
        f"read {size.mib} MiB": "cksum large",
        f"write {size.mib} MiB": f"dd if=/dev/zero of=written bs=1M count={size.mib} status=none; rm written",
        f"append to a log {size.files:,} times": f'rm -f steps; for i in $(seq {size.files}); do echo "step $i" >> steps; done',
        f"find among {10 * size.files:,} files": "find frames -name '*.tmp'",
        f"{size.commits // 2} runs of a script": f"for i in $(seq {size.commits // 2}); do ./step.sh; done",
        f"{size.commits // 2} globs among {size.files:,} files": f"for i in $(seq {size.commits // 2}); do echo samples/*$i.dat; done",
        f"du of {10 * size.files:,} files": "du -s frames",
    }


def _time(argv: list[str]) -> float:
    """Run a command, discard its output, and return its wall time in seconds. Raises ``CalledProcessError``."""
    began = time.perf_counter()
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as run:
        assert run.stdout is not None
        while os.read(run.stdout.fileno(), 1 << 20):
            pass
    took = time.perf_counter() - began
    if run.returncode:
        raise subprocess.CalledProcessError(run.returncode, argv)
    time.sleep(_SETTLE_S)
    return took


def _end_standby(hosts: tuple[str, ...] = ("n2",)) -> None:
    """Make this user's idle agents for ``hosts`` exit, by giving each a job and killing that."""
    turns = itertools.cycle(hosts)
    while subprocess.run(["pgrep", "-x", standby.NAME], stdout=subprocess.DEVNULL, check=False).returncode == 0:
        argv = ["mosrun", "-N", next(turns), "sh", "-c", "echo; exec sleep 60"]
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as job:
            assert job.stdout is not None
            job.stdout.readline()
            job.kill()
        time.sleep(3 * _SETTLE_S)


def _prepare_kinds(size: Size) -> None:
    Path("one.cc").write_text(_CXX)
    subprocess.run(["g++", "-g", "-c", "one.cc", "-o", "linked.o"], check=True)
    Path("settings.sh").write_text("PATTERN=include\n")
    Path("step.sh").write_text("#!/bin/sh\n. ./settings.sh\ngrep -c $PATTERN one.cc\n")
    Path("step.sh").chmod(0o755)
    Path("src").mkdir()
    for i in range(size.sources):
        Path(f"src/f{i}.c").write_text(_C.replace("NAME", f"f{i}"))
    Path("src/main.c").write_text("int main(void) { return 0; }\n")
    Path("src/Makefile").write_text("all: $(patsubst %.c,%.o,$(wildcard *.c))\n\tcc -o prog $^ -lm\n")
    subprocess.run(["tar", "-C", "/usr/include", "-cf", "tree.tar", size.tree], check=True)
    for n in range(1, size.trees):
        subprocess.run(["tar", "-C", "/usr/include", "-rf", "tree.tar", f"--transform=s/[.]h$/{n}.h/", size.tree], check=True)
    Path("samples").mkdir()
    for i in range(size.files):
        Path(f"samples/{i:05}.dat").write_bytes(os.urandom(8000))
    for i in range(10 * size.files):
        Path(f"frames/{i // 100}").mkdir(parents=True, exist_ok=True)
        Path(f"frames/{i // 100}/{i}.exr").touch()
    subprocess.run(f"head -c {size.mib}M /dev/urandom > large", shell=True, check=True)


def measure_kinds(size: Size, host: str) -> Times:
    """Time each workload at home, as a guest of n2, and by ssh to ``host``, in interleaved rounds."""
    _prepare_kinds(size)
    found = {title: _time_places(script, host, size.rounds) for title, script in kinds(size).items()}
    with _idle_processes(size.idle):
        found[f"start and end, beside {size.idle} idle processes"] = _time_places(":", host, size.rounds)
    return found


def _time_places(script: str, host: str, rounds: int) -> dict[str, list[float]]:
    bash = ["bash", "-ec", script]
    away = ["mosrun", "-N", "n2", *bash]
    commands = {HOME: bash, FIRST: away, GUEST: away, SSH: ["ssh", host, f"cd {DATA} && exec {shlex.join(bash)}"]}
    found: dict[str, list[float]] = {place: [] for place in PLACES}
    for place, argv in [*commands.items()] * rounds:
        if place == FIRST:
            _end_standby()
        found[place].append(_time(argv))
    return found


@contextlib.contextmanager
def _idle_processes(count: int) -> Iterator[None]:
    """Fill this node with sleeping processes that have open files, as a desktop has."""
    with contextlib.ExitStack() as stack:
        fds = [fd for _ in range(_IDLE_PIPES) for fd in os.pipe()]
        for fd in fds:
            stack.callback(os.close, fd)
        for _ in range(count):
            stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=fds, start_new_session=True))
        yield


def measure_round_trip(host: str) -> Times:
    """Time connections to a closed port of ``host``, which its kernel refuses in one round trip."""
    found = []
    for _ in range(100):
        with socket.socket() as s:
            began = time.perf_counter()
            s.connect_ex((host, 1))
            found.append(time.perf_counter() - began)
    return {ROUND_TRIP: {ROUND_TRIP: found}}


def measure_crowd(size: Size) -> Times:
    """Time :data:`CROWD` simultaneous jobs of each workload, each in its own directory, without and with the balancer."""
    Path("inputs").mkdir()
    with contextlib.chdir("inputs"):
        _prepare_kinds(size)
    for n in range(CROWD):
        subprocess.run(["cp", "-al", "inputs", f"job{n}"], check=True)
    each = f'set -o pipefail; seq 0 {CROWD - 1} | xargs -P{CROWD} -I%% env -C job%% "$@"'
    found: Times = {}
    for title, script in kinds(size).items():
        found[title] = {way: [] for way in CROWDS}
        for way in CROWDS * size.rounds:
            found[title][way].append(_time(["bash", "-c", each, way, *(["mosrun"] if way == POOLED else []), "bash", "-ec", script]))
    return found


def measure_growth(size: Size, host: str) -> Times:
    """Measure :data:`GROWTH` for each workload that has a size. ``host`` is the address of n2."""
    scaled = ("sources", "lines", "commits", "mib", "files", "trees")
    tenfold = Size(**size._asdict() | {name: 10 * getattr(size, name) for name in scaled})
    found: Times = {title: {} for title in list(kinds(size))[_UNSIZED:]}
    for amount, (seconds, memory) in ((size, GROWTH[::2]), (tenfold, GROWTH[1::2])):
        with tempfile.TemporaryDirectory(dir=DATA) as directory, contextlib.chdir(directory):
            _prepare_kinds(amount)
            for row, script in zip(found.values(), list(kinds(amount).values())[_UNSIZED:], strict=True):
                _end_standby()
                row[seconds] = [_time(["mosrun", "-N", "n2", "bash", "-ec", script])]
                peaks = b"".join(subprocess.check_output([*shell, _PEAKS]) for shell in (["sh", "-c"], ["ssh", "-n", host]))
                row[memory] = [sum(map(int, peaks.split()[1::3])) / 1024]
    _check_started_away()
    return found


def _check_started_away() -> None:
    """Exit if a job started at home because its move failed: its time would pass for a guest's."""
    events = subprocess.run(["mosctl", "events", "--json"], stdout=subprocess.PIPE, text=True, check=True).stdout
    if "starts at home" in events:
        sys.exit("a job could not be moved to n2 and ran at home")


def _source(functions: int) -> str:
    return _CXX + "".join(_FUNCTION.replace("NAME", f"f{i}") for i in range(functions))


def _compile_s(functions: int) -> float:
    """Return the CPU seconds of the fastest of three compiles of a file with that many extra functions."""
    Path("probe.cc").write_text(_source(functions))
    used = [sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])]
    for _ in range(3):
        subprocess.run(["g++", "-O2", "-c", "probe.cc"], check=True)
        used.append(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]))
    return min(after - before for before, after in itertools.pairwise(used))


def measure_farms(size: Size, hosts: list[str]) -> Times:
    """Time the build with files that take a CPU second each on this machine, and with the smallest file if that takes less."""
    least = _compile_s(0)
    each = (_compile_s(_PROBED) - least) / _PROBED
    amounts = dict.fromkeys((max(0, round((size.compile_s - least) / each)), 0))
    return {f"{size.sources} compiles of {_compile_s(n):.2f} s": _time_farm(size, hosts, _source(n)) for n in amounts}


def _time_farm(size: Size, hosts: list[str], source: str) -> dict[str, list[float]]:
    """Time a build of independent C++ files on this node alone and spread over it and ``hosts`` in each way, in interleaved rounds."""
    names = [f"f{i}" for i in range(size.sources)]
    for name in names:
        Path(f"{name}.cc").write_text(source)
    Path("Makefile").write_text(f"CXXFLAGS = -O2\nall: {' '.join(f'{name}.o' for name in names)}\n")
    make = ["make", "-s", f"-j{JOBS_PER_NODE * (len(hosts) + 1)}"]
    logins = ["--will-cite", f"-j{JOBS_PER_NODE}", "--sshlogin", ",".join([":", *hosts]), "--workdir", str(DATA)]
    commands = {
        ONE_NODE: ["make", "-s", f"-j{JOBS_PER_NODE}"],  # more jobs would slow it down, and inflate the speedups
        BEST: [*make, "CXX=mosrun -b g++"],
        AGAIN: [*make, "CXX=mosrun -b g++"],
        BALANCED: ["mosrun", *make],
        PARALLEL: ["parallel", *logins, "g++ -O2 -c -o {}.o {}.cc", ":::", *names],
    }
    found: dict[str, list[float]] = {way: [] for way in commands}
    for way, argv in [*commands.items()] * size.rounds:
        for built in Path().glob("*.o"):
            built.unlink()
        if way in (BEST, BALANCED):
            _end_standby(("n2", "n3"))
        found[way].append(_time(argv))
        if len({Path(f"{name}.o").stat().st_size for name in names}) > 2:  # the size depends only on the length of the name
            sys.exit(f"{way}: the object files differ in size")
    return found


def main() -> None:
    """Measure the part that the command line names, and print the times as JSON."""
    part, size, *hosts = sys.argv[1:]
    os.chdir(DATA)
    if part == "farm":
        found = measure_farms(SIZES[size], hosts)
    elif part == "growth":
        found = measure_growth(SIZES[size], hosts[0])
    elif part == "crowd":
        found = measure_crowd(SIZES[size])
    else:
        found = measure_kinds(SIZES[size], hosts[0]) | (measure_round_trip(hosts[0]) if part == "delayed" else {})
        _check_started_away()
    print(json.dumps(found))


if __name__ == "__main__":
    main()
