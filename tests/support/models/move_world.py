"""One move as it stands at one instant on all of its nodes, and its source, which is the product's own state machine.

:mod:`tests.support.models.move_partners` has the others.  Rules name the files and functions that they stand for.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from mig.agent.move import home_source
from mig.migration import machine as m
from tests.support.models.explore import Step


class Leg(Enum):
    """From where to where.  Of a first move the source is the home agent, of the others a keeper."""

    FIRST, ON, HOME = "from home to a host", "from there to another", "back home"


PLANS = {Leg.FIRST: tuple(home_source.PLAN), Leg.ON: m.PLAN, Leg.HOME: m.PLAN}


class Slip(Enum):
    """What somebody could program wrongly.  Each breaks one rule."""

    TOMBSTONE_FIRST = auto()
    """The destination writes ABORTED before its copy is dead."""
    ABORTED_WHILE_PENDING = auto()
    """It says ``aborted`` of a copy that still waits for GO."""
    GO_FIRST = auto()
    """GO is sent before the commit is in the journal."""
    THAW_IN_DOUBT = auto()
    """A lost answer is taken for a no."""
    COMMIT_OVERLOOKED = auto()
    """Who resolves what a dead agent left does not look for COMMIT."""
    TWO_HELPERS = auto()
    """omdiscd starts another recovery when it has forgotten the first; so does the next order."""
    OUTCOME_LEFT = auto()
    """Nobody clears away the journal of an agent that died when it had noted the outcome."""
    ORIGINAL_LEFT = auto()
    """Nor the frozen process in whose place no deputy could be made."""
    HOME_UNTOLD = auto()
    """What home has heard of the copy does not count when the destination has lost its journal with its power."""
    SAME_NUMBER = auto()
    """A keeper of a move that was given up can take the place of the next one's: their cells have the same number."""


class Rules(NamedTuple):
    """Which move it is, and what is done wrongly."""

    leg: Leg = Leg.FIRST
    slip: Slip | None = None


class Source(NamedTuple):
    """The state of :class:`mig.migration.machine.Source`, and what it wants done."""

    state: str
    begun: int
    wants: str
    """``do STEP``, ``undo STEP``, ``commit``, ``go``, ``ask``, ``arrived`` or ``rolled back``; then what the runner's caller does."""


class Helper(NamedTuple):
    """Who resolves what a dead agent left."""

    does: str
    known: bool
    """The present omdiscd has started it."""
    late: bool = False
    """Its move has been resolved, and the next one has begun."""


class World(NamedTuple):
    """Everything that matters of a move."""

    here: str = "runs"
    """The process where the move finds it: ``runs``, ``frozen`` or "" (it is no more)."""
    home: str = "process"
    """What has its pid at home: the ``process``, a ``deputy`` or "" (its parent knows that it has ended)."""
    source: Source | None = None
    """None: the process that was the source is no more."""
    log: str = ""
    """The last record of the source's journal: BEGIN, COMMIT, HEARD, ARRIVED, ROLLED-BACK; "": there is none."""
    near: bool = False
    """The source has its end of their connection,"""
    far: bool = False
    """the destination has the other,"""
    cut: bool = False
    """and nothing gets through it any more."""
    out: tuple[str, ...] = ()
    """What is on its way to the destination,"""
    back: tuple[str, ...] = ()
    """and from there."""
    answer: str = ""
    """What the destination's omdiscd has said, on its way to the source."""
    keeper: str = ""
    """The destination's: ``prepares``, ``cell``, ``barrier``, ``accepted``, ``thawed``, ``answered``, ``keeps``; ``gives up``,
    ``has given up``; ``dead``."""
    there: str = ""
    """Its copy: ``frozen``, ``runs`` or ""."""
    notes: str = ""
    """Its journal."""
    power: bool = True
    """The destination has power."""
    agent: bool = True
    """The home agent lives."""
    heard: str = ""
    """The keeper's word to the home agent that the copy runs: ``sent``, ``heard``."""
    said: str = ""
    """The source's word to the home agent of how the move ended: ``arrived``, ``rolled back``; ``heard …`` when it has it."""
    helpers: tuple[Helper, ...] = ()
    late: str = ""
    """A keeper of the move before, which was given up: ``prepares``, ``linked`` in place of ours, ``gone`` and home without a link."""
    ran: bool = False
    """The copy has run."""
    pardoned: bool = False
    """Somebody has died with whom the guest may be lost (docs/internals/states.md)."""


def begun(rules: Rules) -> World:
    """A move that has just been ordered."""
    source = _told(PLANS[rules.leg], Source("IDLE", 0, ""), m.Begin())
    return World(source=source, home="process" if rules.leg is Leg.FIRST else "deputy")


@functools.cache
def _told(plan: tuple[m.Step, ...], s: Source, event: m.Event) -> Source:
    """The product's machine takes an event."""
    machine = m.Source(plan)
    machine.state, machine.begun = m.State[s.state], list(plan[: s.begun])
    [instruction] = machine.handle(event)
    match instruction:
        case m.Do(step=step):
            wants = f"do {step.value}"
        case m.Undo(step=step):
            wants = f"undo {step.value}"
        case m.WriteCommit():
            wants = "commit"
        case m.SendGo():
            wants = "go"
        case m.AskDestination():
            wants = "ask"
        case m.Finish(outcome=outcome):
            wants = "arrived" if outcome is m.Outcome.ARRIVED else "rolled back"
    assert machine.begun == list(plan[: len(machine.begun)])
    return Source(machine.state.name, len(machine.begun), wants)


def to_destination(w: World, word: str) -> World:
    """A word of the source; it is lost where nothing gets through, and the source does not know."""
    return w._replace(out=(*w.out, word)) if w.near and w.far and not w.cut else w


def source_steps(rules: Rules, w: World) -> Iterator[Step[World]]:
    """What the source does next: :class:`mig.migration.runner.Runner` with the actions of home_source.py or host_source.py."""
    s = w.source
    if s is None:
        return

    def after(event: m.Event, w: World = w) -> World:
        return w._replace(source=_told(PLANS[rules.leg], s, event))

    def unanswered() -> World:  # peer.py: Destination.go closes the connection, so that who has not heard GO sees its end
        return after(m.AnswerLost(""))._replace(near=False, back=(), answer="aborted" if rules.slip is Slip.THAW_IN_DOUBT else "")

    match s.wants.split(" ", 1):
        case ["do", name]:
            step = m.Step(name)
            yield Step(f"{name} fails, is cancelled or takes too long", after(m.Failed(step, "")), mishap=True)
            yield from _do(step, w, after(m.Done(step)).source, after(m.Failed(step, "")).source)
        case ["undo", name]:
            step = m.Step(name)
            yield Step(f"{name} is undone", after(m.Done(step, undo=True), _undone(step, w)))
        case ["commit"] if rules.slip is Slip.GO_FIRST:
            yield Step("GO is sent", to_destination(w, "go")._replace(source=s._replace(wants="commit late")))
        case ["commit", *_]:
            yield Step("the commit is written", after(m.CommitWritten(), w._replace(log="COMMIT")))
            yield Step("the commit cannot be written, or the move is cancelled", after(m.CommitFailed("")), mishap=True)
        case ["go"]:
            waits = w._replace(source=s._replace(wants="answer"))
            if rules.slip is Slip.GO_FIRST:
                yield Step("the source waits for the answer", waits)
            else:
                yield Step("GO is sent", to_destination(waits, "go"))
            yield Step("GO cannot be sent", unanswered(), mishap=True)
        case ["answer"]:
            if w.back[:1] == ("running",):
                yield Step("the source hears RUNNING", after(m.Running(), w._replace(back=w.back[1:])))
            elif w.back or not w.far or w.cut:
                yield Step("the source sees the end of the connection after GO", unanswered())
            yield Step("the source waits no longer for the answer to GO", unanswered(), mishap=True)
        case ["ask"] if w.answer:  # one that is lost leads to the next question, which is where we are now
            yield Step(f"the source hears: {w.answer}", after(m.Answer(w.answer), w._replace(answer="")))
        case _:
            yield from _settle(rules, w, s)


def _do(step: m.Step, w: World, done: Source | None, failed: Source | None) -> Iterator[Step[World]]:
    """One step before the commit; what is of no concern to others is simply done."""
    match step:
        case m.Step.ASK if not w.log:
            yield Step("the source begins its journal", w._replace(log="BEGIN"))
        case m.Step.ASK if w.power and not w.near and w.keeper == "":  # peers.py: PeerServer._prepare
            yield Step("the destination starts a keeper", w._replace(near=True, far=True, keeper="prepares", notes="PREPARED"))
        case m.Step.ASK if w.back[:1] == ("prepared",):
            yield Step("the source hears of the cell", w._replace(back=w.back[1:], source=done))
        case m.Step.RESTORE if w.back[:1] == ("ready",):
            yield Step("the source hears that the copy is ready", w._replace(back=w.back[1:], source=done))
        case m.Step.ASK | m.Step.RESTORE:
            if w.back or not w.far or w.cut:
                yield Step(f"the source sees the end of the connection in {step.value}", w._replace(source=failed))
        case m.Step.FREEZE:
            yield Step("the process is frozen", w._replace(here=w.here and "frozen", source=done))
        case m.Step.SHIP:
            yield Step("the images are sent", to_destination(w, "images")._replace(source=done))
        case m.Step.VERIFY if w.here != "frozen" or w.back or not (w.far or w.cut):  # source.py: SourceBase.verify
            yield Step("the last look finds something wrong", w._replace(source=failed))
        case _:
            yield Step(step.value, w._replace(source=done))


def _undone(step: m.Step, w: World) -> World:
    if step is m.Step.FREEZE and w.here == "frozen":
        return w._replace(here="runs")
    if step in (m.Step.SHIP, m.Step.ASK) and w.near:  # peer.py: Destination.abort
        return to_destination(w, "abort")._replace(near=False, back=())
    return w


def _settle(rules: Rules, w: World, s: Source) -> Iterator[Step[World]]:
    """The outcome is known.  agent.py: Agent._left_home; keeper.py: Keeper._move; source.py: SourceBase.settled."""
    first = rules.leg is Leg.FIRST

    def wants(what: str, w: World = w) -> World:
        return w._replace(source=s._replace(wants=what))

    match s.wants:
        case "arrived" if first:
            yield Step("the original becomes the deputy", wants("note", w._replace(here="", home=w.home and "deputy")))
            yield Step("no deputy can be made, and the original stays frozen", wants("note"), mishap=True)
        case "arrived" | "note":
            yield Step("ARRIVED is written", wants("tell", w._replace(log="ARRIVED")))
        case "tell":
            yield Step("the destination is told that its answer is known", wants("forget", _known(w)))
            yield Step("the destination does not hear that its answer is known", wants("forget"), mishap=True)
        case "forget" if first:
            yield Step("the source forgets its journal", wants("guest away", w._replace(log="")))
        case "forget":
            yield Step("the source forgets its journal and says: arrived", wants("hold", w._replace(log="", said="arrived")))
        case "hold":
            yield Step("the keeper that was the source ends", w._replace(source=None, here="", near=False, back=()))
        case "rolled back":
            yield Step("ROLLED-BACK is written", wants("give up", w._replace(log="ROLLED-BACK")))
        case "give up" if first:
            yield Step("the source forgets its journal and ends", w._replace(source=None, log="", agent=False))
        case "give up":
            yield Step("the source forgets its journal and says: rolled back", wants("keep", w._replace(log="", said="rolled back")))


def _known(w: World) -> World:
    """By the move's connection, or on a fresh one after a doubt (peer.py: Destination.known; peers.py: PeerServer._answer)."""
    return to_destination(w, "known") if w.near else w._replace(notes="") if w.power else w
