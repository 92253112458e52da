"""Every way in which a saved job can lose its host or home, in the middle of a move too: at most one copy runs, and one can again.

What is permitted, when a guest is given up and how long home waits is decided by :mod:`mig.checkpoints.lease` itself.  What is around
that is
modelled after the code, a move by no more than what ``test_moves_explored`` proves of it.  Each permission may arrive at any time, never,
or again; the pool may take any host for dead.  The bound: one move, any number of mishaps, until the job is started again on a third cell.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

from mig.checkpoints import lease
from mig.checkpoints.lease import Leases
from tests.support.models.explore import Explored, Step, explore

TICK = 2.0
"""Seconds that pass in one step.  It is always 0 o'clock: times count from now."""
LONG = 6.0
"""No longer silence is told from this."""


class Cell(NamedTuple):
    state: str = ""
    """``barrier``, ``asks`` (it has GO), ``thawed``, ``held`` (by a move), ``dumped`` (for a checkpoint), ``dead``; "": none yet."""
    until: float = 0.0
    sent: frozenset[float] = frozenset()
    """Permissions that may still arrive, and are worth something."""

    @property
    def runs(self) -> bool:
        return self.state == "thawed" and lease.may_run(self.until, 0.0)


class World(NamedTuple):
    cells: tuple[Cell, ...] = (Cell("thawed"), Cell())
    epoch: int = 0
    """The cell that home takes for the guest's."""
    home: str = "serves"
    """Or it is ``off``, ``stores`` the checkpoint, ``waits``, or has the job run ``again``."""
    permits: Leases = Leases()
    silent: float = 0.0
    wait: float = 0.0

    def cell(self, n: int, **changes: Any) -> World:
        fresh = Cell("dead") if changes.get("state") == "dead" else self.cells[n]._replace(**changes)
        return self._replace(cells=(*self.cells[:n], fresh, *self.cells[n + 1 :]))


def steps(w: World) -> Iterator[Step[World]]:
    cells = tuple(c._replace(until=max(0.0, c.until - TICK), sent=frozenset(t - TICK for t in c.sent if t > TICK)) for c in w.cells)
    permits = Leases(tuple((e, t - TICK) for e, t in w.permits.until if t + lease.MARGIN_S > TICK))
    yield Step("time passes", w._replace(cells=cells, permits=permits, silent=min(LONG, w.silent + TICK), wait=max(0.0, w.wait - TICK)))
    yield from _hosts(w)
    yield from _serving(w) if w.home == "serves" else _recovering(w)
    if w.home not in ("off", "again"):
        yield Step("home or its agent dies", _given_up(w, Leases())._replace(home="off", wait=lease.longest_s()), mishap=True)


def _hosts(w: World) -> Iterator[Step[World]]:
    """mig/cell/keeper.py, lease.py"""
    for n, c in enumerate(w.cells):
        for until in c.sent:
            if c.state == "asks":
                yield Step("the copy begins with its permission", w.cell(n, state="thawed", until=begins(until)))
            else:
                yield Step(f"a permission reaches cell {n}", w.cell(n, until=max(c.until, until)))
        if c.state == "thawed":
            yield Step(f"a checkpoint of cell {n} begins", w.cell(n, state="dumped"))
        if c.state == "dumped":
            yield Step(f"that of cell {n} is marked, or given up", w.cell(n, state="thawed"))
        if c.state not in ("", "dead"):
            yield Step(f"cell {n} ends, or its node", w.cell(n, state="dead"), mishap=w.home == "serves")
    match w.cells[0].state, w.cells[1].state:
        case "thawed", "":
            yield Step("a move freezes the guest, and makes a copy", w.cell(0, state="held").cell(1, state="barrier"))
        case "held" | "dead", "barrier":
            yield Step("GO arrives", w.cell(1, state="asks"))
        case "held", "dead":  # its node may stay off, so nobody can count on that
            yield Step("the source hears 'aborted'", w.cell(0, state="thawed"), mishap=True)


def begins(until: float) -> float:
    """Lease.begin"""
    return until


def _granted(w: World, n: int, silent: float) -> World:
    permits, until = lease.grant(w.permits, n, 0.0, silent_s=silent, guard_s=math.inf)
    w = w._replace(permits=permits)
    return w.cell(n, sent=w.cells[n].sent | {until}) if until and w.cells[n].state != "dead" else w


def _given_up(w: World, permits: Leases) -> World:
    """Supervisor.start_again: no keeper is heard any more."""
    return w._replace(home="stores", wait=lease.remaining_s(permits, 0.0), permits=Leases(), epoch=0, silent=LONG)


def _serving(w: World) -> Iterator[Step[World]]:
    """mig/agent/recovery/lease_server.py, agent.py"""
    here, copy = w.cells[w.epoch], w.cells[1]
    dead = here.state == "dead"
    yield Step("home hears its keeper, perhaps late", w._replace(silent=0.0), mishap=dead)
    yield Step("home renews", _granted(w, w.epoch, w.silent))
    if copy.state == "asks":
        yield Step("home answers the copy", _granted(w, 1, 0.0))
    if copy.state in ("thawed", "dead") and not w.epoch:
        yield Step("home hears of the arrival, perhaps late", w._replace(epoch=1, silent=0.0), mishap=copy.state == "dead")
    if lease.is_lost(dead=True, silent_s=w.silent, doubt_s=0.0):
        yield Step("the pool gives up the host", _given_up(w, w.permits), mishap=not dead)
    if here.state == "held" and lease.is_lost(dead=False, silent_s=w.silent, doubt_s=math.inf):
        yield Step("the move stays in doubt", _given_up(w, w.permits))
    yield Step("home's connection ends", _given_up(w, w.permits), mishap=True)
    if dead:
        yield Step("the host is back with another boot", _given_up(w, lease.ended(w.permits, w.epoch)), mishap=True)


def _recovering(w: World) -> Iterator[Step[World]]:
    """mig/agent/recovery/supervisor.py, checkpoints.py"""
    if w.home == "off":
        yield Step("home is back", w._replace(home="stores"))
    elif w.home == "stores":
        yield Step("files are put back, and the guest is stored", w._replace(home="waits"))
    elif w.home == "waits":
        yield Step("the keeper of the stored guest dies", w._replace(home="stores"), mishap=True)
        if not w.wait:
            yield Step("a node takes it", w._replace(home="again"))


def explored() -> Explored[World]:
    def wrong(w: World) -> str:
        return TWICE if sum(c.runs for c in w.cells) + (w.home == "again") > 1 else ""

    return explore(World(), steps, wrong, lambda w: w.home == "again" or (w.home == "serves" and w.cells[w.epoch].runs), mishaps=99)


TWICE, STUCK = "two copies run", "nothing leads to an end any more"


def test_at_most_one_copy_runs_and_one_can(capsys: pytest.CaptureFixture[str]) -> None:
    found = explored()
    with capsys.disabled():
        print(f"\na recovery: {found}")
    assert not found.wrong, str(found)


SLIPS: dict[str, tuple[Callable[..., object], str]] = {
    "begins": (lambda until: math.inf, TWICE),
    "remaining_s": (lambda *_: 0.0, TWICE),
    "longest_s": (lambda: TICK, TWICE),
    "ended": (lambda *_: Leases(), TWICE),
    "is_lost": (lambda dead, silent_s, doubt_s: dead and silent_s > lease.SILENT_S, STUCK),
}


@pytest.mark.parametrize("name", SLIPS)
def test_what_would_be_wrong_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    slip, consequence = SLIPS[name]
    monkeypatch.setitem(globals() if name in globals() else vars(lease), name, slip)
    found = explored()
    assert found.wrong == consequence, str(found)
