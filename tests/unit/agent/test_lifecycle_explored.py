"""Every order in which events can reach a home agent: its deputy ends once, no caller waits for ever, and no signal is stranded.

The state machine is the product's own.  Around it is a model of the code that executes its instructions, and of keepers, guard, pool and
user, which may do anything at any time.  The only bound is the number of epochs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from mig.agent import lifecycle as lc
from mig.agent.lifecycle import Condition, Life, Move, Root, State
from tests.support.models.explore import Explored, Step, explore

WORDS = {"running", "moving", "in-doubt", "settling", "stopped", "frozen", "stored", "unreachable"}
ENDINGS = (lc.ReportExit, lc.ReportLoss, lc.KillGuest, lc.FollowGuard, lc.ShutDown)
Filter = Callable[[lc.Instruction], bool]


class World(NamedTuple):
    life: Life = Life()
    has_checkpoint: bool = False
    hop: str = ""
    """The agent's wait for a keeper that is the source of a move: ``waits``, or ``answered``."""
    tasks: frozenset[type] = frozenset()
    """The instructions that are being executed."""
    has_queued_signal: bool = False
    is_root_pending: bool = False
    """Whether ``ReportRootExit`` is being executed."""
    has_quit: bool = False
    error: str = ""


def post(w: World, event: lc.Event, executes: Filter) -> World:
    """HomeGuest.post and Agent._execute."""
    life, todo = w.life.handle(event, has_checkpoint=w.has_checkpoint)
    if w.life.is_over and not life.is_over:
        return w._replace(error="a guest that has ended comes back")
    before, w = w.life, w._replace(life=life)
    for instruction in filter(executes, todo):
        match instruction:
            case lc.AnswerMove(failure=failure):
                w = w._replace(hop=w.hop and "answered", error="" if failure or life.epoch > life.source else "a move succeeds unseen")
            case lc.SendSignals():
                w = w._replace(has_queued_signal=False)
            case lc.Restart() if not (w.has_checkpoint and life.may_restart) or life.keepers or lc.DropKeepers() not in todo:
                w = w._replace(error="a restart without a usable checkpoint, or beside the old keeper")
            case lc.Restart() | lc.FollowGuard() | lc.ShutDown() if w.is_root_pending:
                w = w._replace(error="a job whose exit status is on its way runs again")
            case lc.ReportRootExit():
                w = w._replace(is_root_pending=True, error="" if before.root is Root.ALIVE else "the root exits twice")
            case lc.ReportExit(status=status) if (status == 7) == (life.root is Root.ALIVE):
                w = w._replace(error="the exit status is not the root's")
            case lc.ReportLoss(after_restart=False) if w.has_checkpoint and life.may_restart and not w.is_root_pending:
                w = w._replace(error="a job with a checkpoint is given up")
            case lc.CancelRestart():
                w = w._replace(tasks=w.tasks - {lc.Restart})
            case lc.Quit():
                w = w._replace(has_quit=True)
            case lc.Restart() | lc.ReportExit() | lc.ReportLoss() | lc.KillGuest() | lc.FollowGuard() | lc.ShutDown():
                if w.tasks - {lc.FollowGuard} or (w.tasks and before.state is not State.TAKEN_OVER):
                    w = w._replace(error="two procedures decide the guest's fate")
                w = w._replace(tasks=w.tasks | {type(instruction)})
        if w.error:
            break
    return w


def happenings(w: World, epochs: int) -> Iterator[tuple[World, lc.Event | None, bool]]:
    """What may happen next: the world just before the event, the event, and whether it is a mishap."""
    life, e = w.life, w.life.epoch
    is_connected, can_advance = e in life.keepers, e < epochs
    if not life.is_busy and can_advance and (e == 0 or (is_connected and not life.is_over)):
        yield w._replace(hop="waits" if e else ""), lc.MoveAdvanced(Move.RUNNING), False
    if life.is_moving:
        yield from move(w)
    if life.state is State.RESTARTING and lc.Restart in w.tasks and not life.is_moving:
        done = w._replace(tasks=w.tasks - {lc.Restart})
        yield done, lc.RestartFailed("why"), False
        if can_advance and not life.keepers:
            yield w, lc.KeeperConnected(e + 1), False
        if e + 1 in life.keepers:
            yield w, lc.Arrived(e + 1, "", stored=True), False
        if is_connected:
            yield done, lc.Restarted(), False
    if w.is_root_pending and not life.is_moving:
        yield w._replace(is_root_pending=False, has_checkpoint=False), lc.RootReported(Root.REAPED), False
        yield w._replace(is_root_pending=False), lc.RootReported(Root.DEFERRED), False
    waits = (life.is_moving and w.tasks <= {lc.ReportExit, lc.FollowGuard}) or (w.is_root_pending and lc.KillGuest not in w.tasks)
    if w.tasks & {*ENDINGS} and not waits:
        yield w._replace(tasks=frozenset()), lc.Finished(), False
    yield w, lc.OrderAnswered(), False
    for k in life.keepers:
        yield w, lc.KeeperGone(k), k == e and not life.is_over  # other keepers exit by themselves
        yield w, lc.InputHeld(k), False
        yield w, lc.InputReleased(k), life.is_dumping and k == e
        if k >= e and not life.is_stored:
            yield w, lc.Exited(k, 0), False
            yield w, lc.RootExited(k, 7), False
        for condition in (Condition.RUNNING, Condition.STOPPED, Condition.FROZEN):
            yield w, lc.ConditionChanged(k, condition, by_freezer=condition is not Condition.STOPPED), False
    if e:
        yield w._replace(has_checkpoint=w.has_checkpoint or life.can_checkpoint), None, False
        yield w._replace(has_queued_signal=w.has_queued_signal or not life.can_signal), None, False
        for event in (lc.CellLost("why"), lc.CellLost("why", is_final=True), lc.DeputyDied(), lc.HostReported("dead")):
            yield w, event, can_advance or not life.is_stored  # at the bound a stored guest cannot be resumed
        yield w, lc.HostReported("alive"), False
    if w.has_checkpoint:
        yield w, lc.GuardTookOver(), True
        yield w, lc.HomeShutsDown(), True


def move(w: World) -> Iterator[tuple[World, lc.Event | None, bool]]:
    """MoveCoordinator, and the keepers of a move.  Only a source that is still connected answers."""
    life, target = w.life, w.life.source + 1
    if life.state is State.ACTIVE and life.epoch < target:
        yield w, lc.KeeperConnected(target), False
    if target in life.keepers or not life.source:
        yield w, lc.Arrived(target, ""), False
        yield w, lc.Arrived(target, "", stored=True), False
    yield w, lc.MoveAdvanced(Move.IN_DOUBT), True
    if not life.source:
        yield w, lc.MoveAdvanced(Move.SETTLING), False
    if w.hop == "waits" and life.source in life.keepers:
        yield w._replace(hop="answered"), None, False
    if w.hop != "waits":
        yield w._replace(hop=""), lc.MoveAdvanced(Move.NONE), False


def wrong(w: World) -> str:
    life = w.life
    if life.word not in WORDS:
        return f"mosps would show {life.word!r}"
    if w.has_queued_signal and life.can_signal:
        return "a signal stays queued"
    if lc.Restart in w.tasks and life.state is not State.RESTARTING:
        return "a restart continues although the job has ended or runs elsewhere"
    if life.state is State.ACTIVE and life.epoch and not life.is_moving and life.epoch not in life.keepers:
        return "the guest has no keeper, and nobody notices"
    if w.hop == "waits" and not life.keepers and life.state not in (State.KILLED, State.SHUTTING_DOWN, State.DONE):
        return "a move waits for an answer that nobody will give"
    return w.error


def explored(executes: Filter = lambda instruction: True, mishaps: int = 99, epochs: int = 2) -> Explored[World]:
    def steps(w: World) -> Iterator[Step[World]]:
        if not w.has_quit:
            for before, event, is_mishap in happenings(w, epochs):
                yield Step(type(event).__name__, before if event is None else post(before, event, executes), is_mishap)

    return explore(World(), steps, wrong, lambda w: w.has_quit, mishaps)


@pytest.mark.parametrize("epochs", [pytest.param(2, marks=pytest.mark.thorough), pytest.param(3, marks=pytest.mark.long)])
def test_every_order_of_events_ends_the_guest_once(epochs: int) -> None:
    found = explored(epochs=epochs)
    assert not found.wrong, str(found)
    assert found.ends


@pytest.mark.parametrize(
    ("ignored", "consequence"),
    [
        (lc.AnswerMove, "a move waits for an answer that nobody will give"),
        (lc.SendSignals, "a signal stays queued"),
        (lc.CancelRestart, "a restart continues although the job has ended or runs elsewhere"),
    ],
)
def test_the_exploration_finds_an_instruction_that_is_not_executed(ignored: type, consequence: str) -> None:
    assert explored(lambda instruction: not isinstance(instruction, ignored), mishaps=2).wrong == consequence


def test_a_guest_whose_source_dies_lives_if_the_next_cell_reports_it() -> None:
    life = Life(epoch=1, host="n2", keepers=frozenset({1}))
    for event in (lc.MoveAdvanced(Move.RUNNING), lc.KeeperConnected(2), lc.KeeperGone(1)):
        life, todo = life.handle(event, has_checkpoint=False)
        assert not todo
    assert life.handle(lc.Arrived(2, "n3"), has_checkpoint=False)[1] == [lc.AnswerMove(), lc.SendSignals()]
    assert life.handle(lc.KeeperGone(2), has_checkpoint=False)[1][-1] == lc.ReportLoss("its keeper on n2 exited unexpectedly")


def test_a_loss_after_an_outage_is_not_blamed_on_the_keeper() -> None:
    life, _ = Life(epoch=1, host="n2", keepers=frozenset({1})).handle(lc.HostReported("dead"), has_checkpoint=False)
    assert life.handle(lc.KeeperGone(1), has_checkpoint=False)[1][-1] == lc.ReportLoss("its host n2 is down or unreachable")
