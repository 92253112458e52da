"""Home and two guests act at random on one directory, and each sees everything that was done before it was told to act."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, migrate, where

CASES = [pytest.param(0, 100, marks=pytest.mark.thorough), *(pytest.param(seed, 300, marks=pytest.mark.long) for seed in range(1, 9))]


@pytest.mark.parametrize(("seed", "turns"), CASES)
def test_all_agree_with_the_model(lab: Any, seed: int, turns: int) -> None:
    top = f"/tmp/file-order-{seed}"
    first = lab.spawn("n1", ["/usr/bin/python3", str(GUESTS / "file_order.py"), top, str(seed), str(turns)], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", first), "the PIDs of the guests")
    guests = [int(pid) for pid in lab.output("n1", first).split()]
    for pid, host in zip(guests, ("n2", "n3"), strict=True):
        migrate(lab, pid, host)
    lab.run("n1", ["touch", f"{top}/go"], 1000, check=True)
    for actor in range(3):
        done = lab.path("n1", f"{top}/done{actor}")
        lab.wait_for(lambda done=done: done.exists() or lab.output("n1", first).count("\n") > 1, "the last turn")
    hosts = [where(lab, pid) for pid in guests]
    lab.run("n1", ["touch", f"{top}/end"], 1000, check=True)
    assert (said := lab.output("n1", first).partition("\n")[2]) in ("", "statuses 0 0\n"), said
    lab.wait_for(lambda: not lab.alive("n1", first), "the end")
    assert (lab.output("n1", first).splitlines()[1:], hosts) == (["statuses 0 0"], ["n2", "n3"])
    lab.run("n1", ["rm", "-r", top], check=True)


_TRUNCATES = """
import os, subprocess, sys
WRITER = '''
import os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
for _ in range(200):
    for at in range(3): os.pwrite(fd, b"x", at); os.pread(fd, 9, 0)
    os.write(1, b"w"); os.read(0, 1); os.write(1, b"%d" % len(os.pread(fd, 9, 0)))
'''
name, sizes = f"/var/tmp/truncated-{os.getpid()}", set()
with subprocess.Popen(["mosrun", "-N", "n2", "python3", "-c", WRITER, name], 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as guest:
    while guest.stdout.read(1):
        os.truncate(name, 1)
        guest.stdin.write(b"t")
        sizes.add(int(guest.stdout.read(1)))
os.unlink(name)
print(sizes, guest.returncode)
"""


@pytest.mark.thorough
def test_a_guest_that_reads_its_own_writes_sees_a_truncation_by_name(lab: Any) -> None:
    assert lab.run("n1", ["/usr/bin/python3", "-c", _TRUNCATES], 1000, check=True).stdout == "{1} 0\n"


_INSTALLS = """
d=/usr/local/quiet-$$; mkdir -m 755 $d /var/tmp/gone-$$; touch -d 2020-01-01 $d
job() { setpriv --reuid 1000 --regid 1000 --clear-groups mosrun -N n2 sh -c "$1" </dev/null | cat; }
look="ls /var/tmp/gone-$$ 2>/dev/null; for i in 1 2 3 4; do test -e $d/new; done; echo \\$?"
job "$look"; sleep 0.5
[ $1 = lingering ] || { rmdir /var/tmp/gone-$$; mkdir /var/tmp/gone-$$; }
touch $d/new; job "$look"
rm -r $d /var/tmp/gone-$$
"""


@pytest.mark.thorough
@pytest.mark.parametrize("directory", ["lingering", "parked"])
def test_the_next_job_finds_what_root_has_installed(lab: Any, directory: str) -> None:
    assert lab.run("n1", ["sh", "-c", _INSTALLS, "sh", directory], check=True).stdout == "1\n0\n"


_SCANS = """
import os, random, subprocess, sys, tempfile
READER = '''
import sys
for name in sys.stdin:
    with open(name.strip()) as f: print(f.read(), flush=True)
'''
with tempfile.TemporaryDirectory(dir="/var/tmp") as d:
    names, chance, wrong = [f"{d}/{i:03}" for i in range(200)], random.Random(1), 0
    def put(name, text, by):
        with open(by or name, "w") as f: f.write(text)
        if by: os.rename(by, name)
        expected[name] = text
    expected = {}
    for name in names: put(name, "first", "")
    command = ["mosrun", "-q", "-N", "n2", "python3", "-c", READER]
    with subprocess.Popen(command, 1, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as guest:
        for node in ("n3", "n2", "home", "n3"):
            for at, name in enumerate(names):
                if at % 23 == 22: put(name, f"{chance.random():.3f}", f"{d}.new" if node == "n2" else "")
                print(name, file=guest.stdin)
                wrong += guest.stdout.readline() != expected[name] + "\\n"
                if at == 130: move = subprocess.Popen(["migrate", str(guest.pid), node], stdout=subprocess.DEVNULL)
            assert move.wait() == 0
print(wrong, guest.returncode)
"""


@pytest.mark.thorough
def test_a_guest_that_is_moved_while_it_scans_a_directory_sees_each_change(lab: Any) -> None:
    assert lab.run("n1", ["/usr/bin/python3", "-c", _SCANS], 1000, check=True).stdout == "0 0\n"
