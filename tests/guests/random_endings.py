"""``random_endings.py SEED COUNT``: start jobs, move, split, save and stop them at random, end each by a signal or the end of its input,
and print those whose status or output differs from a local process's.
"""

import os
import random
import signal
import subprocess
import sys
import tempfile
import time

SCRIPTS = (
    "exec cat", "cat | cat", "(cat; :); :", "exec flock lock cat", "while read line; do echo $line >> log; echo $line; done",
    "exec python3 -Sc 'import os\nwhile data := os.read(0, 99): os.write(1, data)'",
)  # fmt: skip
OPTIONS = ("-N n2", "-N n3", "-A 1 -N n2", "-A 1 -h", "")
ORDERS = ("move", "begin move", "begin move", "cancelled move", "cancelled move", "split", "checkpoint")
"""Only the first is waited for."""
STEPS = (*ORDERS, "stop", "resize", "sleep")
ENDINGS = (0, 0, signal.SIGHUP, signal.SIGTERM, signal.SIGKILL)
NOTICES = (b"is saved every", b"its input is a pipe", b"too many others were sent at home")
"""The last comes from other tests on the machine, whose signals overrun the record of a guest at home."""


def echo(job):
    job.stdin.write(b"x\n")
    assert job.stdout.read(2) == b"x\n", (job.wait(), job.stderr.read())


def order(rng, step, job):
    """Return the command that begins ``step``, which may be refused."""
    pid, node = str(job.pid), rng.choice(["n1", "n2", "n3"])
    if step == "checkpoint":
        return ["migrate", pid, "--checkpoint"]
    if step == "split":
        with open(f"/proc/{pid}/task/{pid}/children") as f:
            pid = rng.choice(f.read().split() or [pid])
    return ["migrate", *(["--timeout", f"{rng.uniform(0.1, 0.6):.2f}"] if step == "cancelled move" else []), pid, node]


def run(rng, directory):
    argv = ["mosrun", *rng.choice(OPTIONS).split(), "bash", "-c", rng.choice(SCRIPTS)]
    job = subprocess.Popen(argv, stdin=-1, stdout=-1, stderr=-1, cwd=directory, process_group=0, bufsize=0)
    steps, ending, moves = rng.choices(STEPS, k=rng.randrange(4)), rng.choice(ENDINGS), []
    echo(job)
    for step in steps:
        if step in ORDERS:
            moves.append(subprocess.Popen(order(rng, step, job), stdout=-3, stderr=-3))
        elif step != "sleep":
            os.killpg(job.pid, signal.SIGSTOP if step == "stop" else signal.SIGWINCH)
        time.sleep(rng.random() / 2)
        if step == "move":
            moves[-1].wait()
        elif step == "stop":
            os.killpg(job.pid, signal.SIGCONT)
        if step not in ORDERS[1:]:
            echo(job)
    if ending:
        os.killpg(job.pid, ending)
    job.stdin.close()
    got = job.wait(), job.stdout.read(), [line for line in job.stderr if not any(notice in line for notice in NOTICES)]
    if got != (-ending, b"", []):
        print(argv, steps, ending, got, flush=True)
    for move in moves:
        move.wait()


for number in range(int(sys.argv[2])):
    with tempfile.TemporaryDirectory() as scratch:
        run(random.Random(f"{sys.argv[1]} {number}"), scratch)
