"""Real programs work side by side in one directory while the balancer moves them and their hosts die.

Each job repeats one computation and logs a checksum per round.  Every round must have the checksum of an unmoved run, and none may be
missing or repeated.  ``DEATHS`` in the environment makes the run longer, ``SEED`` repeats one.
"""

from __future__ import annotations

import os
import random
import time

import pytest

from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import checkpoints

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

USER = 1000
BASE = "/var/tmp/company"
INPUTS = r"""
seq 60000 | awk '{ print $1 * 7919 % 100003, $1 }' > numbers
awk 'BEGIN { print ">genome"; x = 1; for (l = 0; l < 1500; l++) { s = ""
    for (i = 0; i < 70; i++) { x = x * 16807 % 2147483647; s = s substr("ACGT", int(x / 7) % 4 + 1, 1) }; print s } }' > genome.fa
mkdir src; for i in 1 2; do echo "int f$i(int x) { return x * $i; }" > src/f$i.c; done
printf '%s\n' 'units lj' 'atom_style atomic' 'lattice fcc 0.84' 'region b block 0 5 0 5 0 5' 'create_box 1 b' 'create_atoms 1 box' \
    'mass 1 1.0' 'velocity all create 1.5 4242' 'pair_style lj/cut 2.5' 'pair_coeff 1 1 1.0 1.0' 'fix 1 all nve' \
    'dump 1 all atom 500 out/melt.dump' 'run 1000' > melt.in
"""
PROGRAMS = {
    "sort": "sort -n -S 1M numbers | xz -3 > out/sorted.xz; xz -t out/sorted.xz; cat out/sorted.xz",
    "shm": 'd=$(mktemp -d -p /dev/shm); split -l 20000 numbers "$d/"; gzip -n "$d"/*; zcat "$d"/*; rm -r "$d"',
    "prodigal": "prodigal -q -i genome.fa -f gff -o out/genes.gff; cat out/genes.gff",
    "lammps": "lmp -in melt.in -log none -screen none; cat out/melt.dump",
    "sqlite": """sqlite3 out/rows.db 'create table if not exists rounds(n); drop table if exists t; create table t(a, b)' \
        '.separator " "' '.import numbers t' 'create index i on t(a)' 'insert into rounds values (1)' \
        "select sum(a * b), (select count(*) from rounds) - $round from t" 'pragma integrity_check'""",
    "git": """git init -q out/repo; cp src/* out/repo; cd out/repo; for f in *.c; do gcc -O2 -c "$f"; done; git add -A
        git -c user.name=test -c user.email=test@localhost -c gc.auto=0 commit -q --allow-empty -m round; git fsck --no-progress
        git rev-parse 'HEAD^{tree}'; echo $(($(git rev-list --count HEAD) - round))""",
}
JOB = """set -euo pipefail
mkdir -p out
for ((round = 1; ; round++)); do
    sum=$( ({program}) | md5sum)
    echo "$round $sum"
    [ ! -e stop ] || break
done
"""


def prepare(lab, directory):
    lab.run(HOME, ["mkdir", "-p", directory], USER, check=True)
    lab.run(HOME, INPUTS, USER, cwd=directory, check=True)
    for name, program in PROGRAMS.items():
        lab.run(HOME, f"cat > {name}.sh", USER, cwd=directory, input=JOB.format(program=program), check=True)


def unmoved(lab):
    """The checksum of each program."""
    prepare(lab, directory := f"{BASE}/unmoved")
    lab.run(HOME, "touch stop", USER, cwd=directory, check=True)
    env = {"HOME": directory}
    return {name: lab.run(HOME, ["bash", f"{name}.sh"], USER, cwd=directory, env=env, check=True).stdout.split()[1] for name in PROGRAMS}


def test_programs_in_one_directory_outlive_their_hosts(own_lab):
    seed = int(os.environ.get("SEED") or random.randrange(1 << 30))
    print(f"\nseed {seed}")
    chance = random.Random(seed)
    lab = own_lab("--cpus", "1")
    expected = unmoved(lab)
    prepare(lab, directory := f"{BASE}/pool")
    for name in PROGRAMS:
        lab.spawn(HOME, f"mosrun -q -A 20s bash {name}.sh > {name}.log 2> {name}.err; echo $? > {name}.status", USER, cwd=directory)

    def text(file):
        path = lab.path(HOME, f"{directory}/{file}")
        return path.read_text() if path.exists() else ""

    def all_run():
        ended = {name: text(f"{name}.err") for name in PROGRAMS if text(f"{name}.status")}
        assert not ended, (ended, lab.events(HOME, kind="lost"), lab.events(HOME, kind="recover"))
        return True

    def each_does_another_round():
        seen = {name: text(f"{name}.log").count("\n") for name in PROGRAMS}
        for name in PROGRAMS:
            lab.wait_for(lambda n=name: all_run() and text(f"{n}.log").count("\n") > seen[n] + 1, f"{name} goes on", timeout=600)

    def hosts():
        return sorted({g["where"] for g in lab.guests(HOME) if g["state"] == "running"} - {HOME})

    lab.wait_for(lambda: all_run() and len({e["pid"] for e in lab.events(HOME, kind="checkpoint", outcome="saved")}) == len(PROGRAMS))
    for _ in range(int(os.environ.get("DEATHS", 3))):
        each_does_another_round()
        host = chance.choice(lab.wait_for(hosts, "the balancer has moved a job", timeout=600))
        time.sleep(chance.uniform(0, 20))  # any moment between two checkpoints
        lab.kill(host)
        each_does_another_round()
        lab.start(host)
    lab.run(HOME, "touch stop", USER, cwd=directory, check=True)
    for name in PROGRAMS:
        status = lab.wait_for(lambda n=name: text(f"{n}.status"), f"{name} ends", timeout=600)
        assert (name, status, text(f"{name}.err")) == (name, "0\n", "")
        lines = text(f"{name}.log").splitlines()
        assert lines == [f"{n} {expected[name]}  -" for n in range(1, len(lines) + 1)], name
    assert lab.events(HOME, kind="recover", outcome="stored")
    nothing_left(lab)
    lab.wait_for(lambda: not checkpoints(lab), "their checkpoints go")
