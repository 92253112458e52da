"""The demo's second part: an unmodified ``make -j`` whose steps the balancer spreads over the pool."""

from __future__ import annotations

import re
import select
import shlex
import time

from omtools.moslab import ready
from omtools.moslab.lab import Lab

from mig.errors import MigError
from omdev.demo import show
from omdev.demo.jobs import HOST_NAME, awk_command, cpu_time
from omdev.demo.pool import Pool
from omdev.demo.shell import Shell
from omdev.demo.story import HOME, USER

STEPS = 6
COMMAND = f"mosrun --children make -s -j{STEPS}"
_WORK_S = 13.0
"""CPU seconds that all steps take for each CPU of the pool."""
_LIMIT_S = 300.0
_PROBE_ROUNDS = 500
_STATUS = re.compile(r"^exit status (\d+)\r$", re.M)


def play(lab: Lab, cpus: float) -> bool:
    """Run make on a pool of ``cpus`` CPUs. Return whether it has spread and its results are right. Raises :class:`MigError`."""
    files = ready.tree(lab, lab.node(HOST_NAME)) / HOME[1:]
    round_s = cpu_time(shlex.split(awk_command(_PROBE_ROUNDS)), files) / _PROBE_ROUNDS
    rounds = int(_WORK_S * cpus / STEPS / round_s)
    targets = [f"part{i}.out" for i in range(1, STEPS + 1)]
    (files / "Makefile").write_text(f"all: {' '.join(targets)}\npart%.out:\n\t{awk_command(rounds)} > $@\n")
    show.title("One parallel program spreads by itself")
    show.paragraph(f"An ordinary Makefile has {STEPS} independent steps. make stays on n1, and the balancer moves its steps.")
    show.paragraph(f"n1$ {COMMAND}", indent=show.INDENT)
    status, nodes = _run(lab)
    wrong = [name for name in targets if not (files / name).exists() or (files / name).read_text() != f"{rounds} 10000\n"]
    if status or wrong:
        show.say(f"WRONG: make: exit status {status}, wrong results: {' '.join(wrong) or 'none'}")
    elif not nodes:
        show.say("WRONG: the balancer has moved no step of make")
    else:
        show.paragraph(f"Steps ran on {', '.join(sorted({HOST_NAME, *nodes}))}. All {STEPS} results are on n1, and are right.")
    return bool(nodes) and not (status or wrong)


def _run(lab: Lab) -> tuple[int, set[str]]:
    """Type the command and report its moves. Return its exit status, and the nodes to which steps have moved."""
    home, nodes, began = lab.node(HOST_NAME), set[str](), time.monotonic()
    pool, shell = Pool(lab, home), Shell(lab, home, user=USER, cwd=HOME)
    try:
        pool.new_moves()  # those of the first part
        mark = shell.type(f"{COMMAND}; echo exit status $?")
        while not (ended := _STATUS.search(shell.text, mark)):
            if time.monotonic() - began > _LIMIT_S:
                raise MigError(f"after {_LIMIT_S:.0f} s make has not ended", reasons=shell.text[mark:].splitlines())
            select.select([shell], [], [], 0.3)
            shell.read()
            for move in pool.new_moves():
                show.move(time.monotonic() - began, f"step {move.pid}", move)
                nodes |= {move.target} if move.arrived else set()
        show.say(f"{show.clock(time.monotonic() - began)} . make has ended with exit status {ended[1]}")
        return int(ended[1]), nodes
    finally:
        shell.close()
        pool.close()
