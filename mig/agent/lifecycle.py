"""The life cycle of a guest at its home agent, as a state machine without I/O: events in, instructions out.

:class:`Life` is the whole state and is immutable.  :meth:`mig.agent.guest.HomeGuest.post` feeds it events, and
:meth:`mig.agent.agent.Agent._execute` carries out the instructions.  Events come from several connections in any order, so an event that
is stale or out of place changes nothing.  docs/internals/checkpoint.md draws the states.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from mig.records import record


class State(Enum):
    """Whether the guest lives, and if not, how it is ending."""

    ACTIVE = auto()  # the process lives: at home before its first move (epoch 0), in a cell, or stored
    RESTARTING = auto()  # its cell is lost, and its last checkpoint is becoming a stored guest
    TAKEN_OVER = auto()  # its guard runs the job; the deputy waits for the result
    SHUTTING_DOWN = auto()  # home shuts down; the job restarts from its checkpoint after the boot
    EXITING = auto()  # the guest has exited, and its last output is being delivered
    LOST = auto()  # its cell is lost, and it cannot be restarted
    KILLED = auto()  # somebody has killed the deputy
    DONE = auto()  # the agent exits


class Move(Enum):
    """The phase of the move in progress.  The values are state words of ``mosps``."""

    NONE = ""
    RUNNING = "moving"
    IN_DOUBT = "in-doubt"  # committed, and the destination does not answer
    SETTLING = "settling"  # the process at home is becoming the deputy: after a first move, or for a job that is recovered


class Condition(Enum):
    """What the guest does between moves.  The values are state words of ``mosps``."""

    RUNNING = "running"
    STOPPED = "stopped"  # by a signal
    FROZEN = "frozen"  # its host has left the pool, and no node has taken the guest
    STORED = "stored"  # as images on home's disk
    UNREACHABLE = "unreachable"  # its host is silent, and it has no checkpoint


class Root(Enum):
    """What has become of the guest's root. The guest itself lives until its last process has exited."""

    ALIVE = auto()
    EXITING = auto()  # it has exited before other processes, and its status is on its way to its parent
    REAPED = auto()  # its parent has the status, and a successor of its deputy stands for the other processes
    DEFERRED = auto()  # its parent gets the status when the last process has exited


# -- events -----------------------------------------------------------------------------------------------------------------------


@record(frozen=True)
class MoveAdvanced:
    """A move has begun, reached another phase, or ended (``Move.NONE``), with whatever outcome."""

    phase: Move


@record(frozen=True)
class OrderAnswered:
    """The caller of a move has got its answer."""


@record(frozen=True)
class InputHeld:
    """The keeper of ``epoch`` is about to freeze the guest.  In a move, a signal would now reach the copy that stays behind."""

    epoch: int


@record(frozen=True)
class InputReleased:
    """The keeper of ``epoch`` has thawed the guest, after a checkpoint or a rollback. Its signals must precede its input."""

    epoch: int


@record(frozen=True)
class Arrived:
    """The guest runs in the cell of ``epoch`` on ``host``, or is ``stored`` by its keeper."""

    epoch: int
    host: str
    stored: bool = False


@record(frozen=True)
class KeeperConnected:
    """The keeper of ``epoch`` has connected."""

    epoch: int


@record(frozen=True)
class KeeperGone:
    """The connection to the keeper of ``epoch`` has ended."""

    epoch: int


@record(frozen=True)
class ConditionChanged:
    """The keeper of ``epoch`` reports that the guest has stopped or continued; ``by_freezer``: that it was frozen or thawed."""

    epoch: int
    condition: Condition
    by_freezer: bool = False


@record(frozen=True)
class HostReported:
    """The pool's view of the guest's host has changed to ``alive``, ``suspect``, ``dead`` or ``left``."""

    state: str


@record(frozen=True)
class CellLost:
    """The guest's present copy is gone or has been declared lost.  ``is_final``: it must not be restarted."""

    why: str
    is_final: bool = False


@record(frozen=True)
class Restarted:
    """The last checkpoint has become a stored guest."""


@record(frozen=True)
class RestartFailed:
    """The guest can never be restarted."""

    why: str


@record(frozen=True)
class Exited:
    """The keeper of ``epoch`` reports the guest's exit.  ``positions``: as in :class:`mig.messages.home.Exit`."""

    epoch: int
    status: int
    positions: tuple[tuple[int, int], ...] = ()


@record(frozen=True)
class RootExited:
    """The keeper of ``epoch`` reports that the guest's root has exited, and that other processes live on."""

    epoch: int
    status: int


@record(frozen=True)
class RootReported:
    """The root's exit has been dealt with. ``may_restart`` is false if the remaining processes get no checkpoints."""

    root: Root
    may_restart: bool = True


@record(frozen=True)
class DeputyDied:
    """The deputy is gone.  Unless the agent has ended it, it got SIGKILL, which was meant for the guest."""


@record(frozen=True)
class GuardTookOver:
    """The job's guard has taken over."""


@record(frozen=True)
class HomeShutsDown:
    """This machine is shutting down, and the job has a checkpoint."""


@record(frozen=True)
class Finished:
    """Nothing is left to do for the guest."""


Event = (
    MoveAdvanced | OrderAnswered | InputHeld | InputReleased | Arrived | KeeperConnected | KeeperGone | ConditionChanged
    | HostReported | CellLost
    | Restarted | RestartFailed | Exited | RootExited | RootReported | DeputyDied | GuardTookOver | HomeShutsDown | Finished
)  # fmt: skip


# -- instructions -----------------------------------------------------------------------------------------------------------------


@record(frozen=True)
class AnswerMove:
    """End the wait for the move's source, which will not report.  ``failure`` completes a sentence about the guest; "": it has arrived."""

    failure: str = ""
    is_lost: bool = False


@record(frozen=True)
class SendSignals:
    """Forward the signals that were held back."""


@record(frozen=True)
class DropKeepers:
    """Disconnect all keepers, and ignore what they still send.  ``kill``: first tell them to kill their copies."""

    kill: bool = False


@record(frozen=True)
class Restart:
    """Once no move is in progress, store the last checkpoint as the guest; answer with :class:`Restarted` or :class:`RestartFailed`."""

    why: str


@record(frozen=True)
class CancelRestart:
    """Abort the restart in progress."""


@record(frozen=True)
class ReportExit:
    """Deliver the last output, and make the deputy exit with ``status``; answer with :class:`Finished`."""

    status: int
    positions: tuple[tuple[int, int], ...] = ()


@record(frozen=True)
class ReportRootExit:
    """Deliver the root's output and ``status``, and keep serving the other processes; answer with :class:`RootReported`."""

    status: int


@record(frozen=True)
class ReportLoss:
    """Tell the user, and kill the deputy; answer with :class:`Finished`.  ``after_restart``: a restart was tried and has failed."""

    why: str
    after_restart: bool = False


@record(frozen=True)
class KillGuest:
    """Drop the checkpoints, and have the keeper kill the guest; answer with :class:`Finished`."""


@record(frozen=True)
class FollowGuard:
    """Wait for the job's end at its guard, and make the deputy exit with that status; answer with :class:`Finished`."""


@record(frozen=True)
class ShutDown:
    """Leave the checkpoint ready for the next boot, and end the deputy; answer with :class:`Finished`."""


@record(frozen=True)
class StayAtHome:
    """The first move has failed, so the process stays an ordinary one: drop what was prepared for its checkpoints."""


@record(frozen=True)
class Quit:
    """Make the agent exit."""


Instruction = (
    AnswerMove | SendSignals | DropKeepers | Restart | CancelRestart | ReportExit | ReportRootExit | ReportLoss | KillGuest | FollowGuard
    | ShutDown | StayAtHome | Quit
)  # fmt: skip

_OVER = (State.EXITING, State.LOST, State.KILLED, State.DONE)


class Life(NamedTuple):
    """The state of one guest."""

    state: State = State.ACTIVE
    move: Move = Move.NONE
    condition: Condition = Condition.RUNNING
    epoch: int = 0
    """The number of the guest's present cell; 0 before its first move."""
    host: str = ""
    """The name of the node on which that cell is."""
    source: int = 0
    """The epoch in which the move in progress began."""
    keepers: frozenset[int] = frozenset()
    """The epochs whose keepers are connected."""
    is_input_held: bool = False
    is_dumping: bool = False
    """Whether the guest is frozen for a checkpoint.  A signal might or might not be in the images, and a stop signal makes CRIU fail."""
    is_host_dead: bool = False
    """Whether the pool has declared the guest's host dead."""
    may_restart: bool = True
    """False once the job's checkpoints must not be used any more."""
    root: Root = Root.ALIVE
    root_status: int = 0
    """The root's wait status, once it has exited."""

    @property
    def word(self) -> str:
        """The state as ``mosps`` and JSON show it."""
        return Move.SETTLING.value if self.state is State.RESTARTING else self.move.value or self.condition.value

    @property
    def is_moving(self) -> bool:
        return self.move is not Move.NONE

    @property
    def is_busy(self) -> bool:
        """Whether a move, a restart or the report of the root's exit is in progress, so that no move can begin."""
        return self.is_moving or self.state is State.RESTARTING or self.root is Root.EXITING

    @property
    def is_over(self) -> bool:
        """Whether the job has ended for good, in whatever way."""
        return self.state in _OVER

    @property
    def is_stored(self) -> bool:
        return self.condition is Condition.STORED

    @property
    def trusts_checkpoints(self) -> bool:
        """Whether a checkpoint may be used. One from before the root's exit must not be, once its parent may have the status."""
        return self.may_restart and self.root is not Root.EXITING

    @property
    def can_checkpoint(self) -> bool:
        """Whether a checkpoint of the guest can be taken now. None is taken that would lack a deferred exit status."""
        is_resting = self.state is State.ACTIVE and not self.is_moving and self.condition in (Condition.RUNNING, Condition.STOPPED)
        return is_resting and self.trusts_checkpoints and self.root is not Root.DEFERRED

    @property
    def can_signal(self) -> bool:
        """Whether signals are forwarded now, and not queued."""
        return self.is_reachable and not self.is_dumping

    @property
    def is_reachable(self) -> bool:
        """Whether a signal that is forwarded now reaches the copy that counts."""
        return self.state is State.ACTIVE and self.epoch in self.keepers and not self.is_stored and not self.is_input_held

    @property
    def awaits_next_keeper(self) -> bool:
        """Whether the source of a move has died while the next cell may already run the guest: its keeper will report that, or exit."""
        has_no_keeper = self.epoch > 0 and self.epoch not in self.keepers
        return self.state is State.ACTIVE and has_no_keeper and self.is_moving and self.epoch + 1 in self.keepers

    def handle(self, event: Event, *, has_checkpoint: bool) -> tuple[Life, list[Instruction]]:
        """Return the next state and the instructions to execute, in order.  ``has_checkpoint``: home or the guard has one now."""
        life, todo = self._step(event, has_checkpoint)
        if life.is_moving and life.epoch > life.source > 0 and life.source not in life.keepers and life != self:
            todo.append(AnswerMove())  # the source died after the guest had arrived
        if life.state is State.ACTIVE and life.epoch and life.epoch not in life.keepers and not life.awaits_next_keeper:
            how = "died right after its arrival" if isinstance(event, Arrived) else "exited unexpectedly"
            why = f"its host {life.host} is down or unreachable" if life.is_host_dead else f"its keeper on {life.host} {how}"
            life, more = life._lose(why, has_checkpoint)
            todo += more
        if life.can_signal and not (self.can_signal and self.epoch == life.epoch):
            todo.append(SendSignals())
        return life, todo

    def _step(self, event: Event, has_checkpoint: bool) -> tuple[Life, list[Instruction]]:
        cancel: list[Instruction] = [CancelRestart()] if self.state is State.RESTARTING else []
        match self.state, event:
            case State.ACTIVE, OrderAnswered() if self.epoch == 0 and not self.is_moving:
                return self._replace(state=State.DONE), [StayAtHome(), Quit()]
            case State.ACTIVE, CellLost(why=why, is_final=is_final):
                return self._replace(may_restart=self.may_restart and not is_final)._lose(why, has_checkpoint)
            case State.RESTARTING, CellLost(is_final=True):
                return self._replace(may_restart=False), []
            case State.RESTARTING, Restarted():
                return self._replace(state=State.ACTIVE), []
            case State.RESTARTING, RestartFailed(why=why):
                return self._replace(state=State.LOST), [ReportLoss(why, after_restart=True)]
            case State.ACTIVE, Exited(epoch=epoch, status=status, positions=positions) if epoch == self.epoch:
                unmoved = self._fail_move(f"ended on {self.host} before it was moved") if self.source == epoch else []
                status = status if self.root is Root.ALIVE else self.root_status
                return self._replace(state=State.EXITING), [*unmoved, ReportExit(status, positions)]
            case State.ACTIVE, RootExited(epoch=epoch, status=status) if epoch == self.epoch and self.root is Root.ALIVE:
                return self._replace(root=Root.EXITING, root_status=status), [ReportRootExit(status)]
            case _, GuardTookOver() | HomeShutsDown() if self.root is Root.EXITING:
                return self, []  # the job must not run a second time
            case State.ACTIVE | State.RESTARTING | State.TAKEN_OVER, DeputyDied():
                return self._replace(state=State.KILLED), [*cancel, KillGuest()]
            case State.ACTIVE | State.RESTARTING, GuardTookOver():
                life = self._replace(state=State.TAKEN_OVER, condition=Condition.RUNNING, keepers=frozenset(), may_restart=False)
                return life, [*cancel, *self._fail_move("was taken over by its guard"), DropKeepers(kill=True), FollowGuard()]
            case State.ACTIVE | State.RESTARTING | State.TAKEN_OVER, HomeShutsDown():
                return self._replace(state=State.SHUTTING_DOWN, keepers=frozenset()), [*cancel, DropKeepers(kill=True), ShutDown()]
            case state, Finished() if state is not State.DONE:
                killed = self._fail_move("was killed while it was being moved") if state is State.KILLED else []
                return self._replace(state=State.DONE), [*cancel, *killed, Quit()]
        return self._note(event, has_checkpoint), []

    def _note(self, event: Event, has_checkpoint: bool) -> Life:
        """Apply an event that needs no instruction of its own."""
        match event:
            case MoveAdvanced(phase=phase):
                return self._advance(phase)
            case RootReported(root=root, may_restart=may_restart) if self.root is Root.EXITING:
                return self._replace(root=root, may_restart=self.may_restart and may_restart)
            case KeeperConnected(epoch=epoch):
                return self._replace(keepers=self.keepers | {epoch})
            case KeeperGone(epoch=epoch):
                return self._replace(keepers=self.keepers - {epoch})
            case InputHeld(epoch=epoch) if epoch == self.epoch and not self.is_moving:
                return self._replace(is_dumping=True)
            case InputReleased(epoch=epoch) if epoch == self.epoch:
                return self._replace(is_dumping=False, is_input_held=False)
            case InputHeld(epoch=epoch):
                return self._replace(is_input_held=self.is_moving and epoch == self.source == self.epoch)
            case Arrived(epoch=epoch, host=host, stored=stored) if epoch > self.epoch:
                condition = Condition.STORED if stored else Condition.STOPPED if self.condition is Condition.STOPPED else Condition.RUNNING
                return self._replace(epoch=epoch, host=host, condition=condition, is_input_held=False, is_dumping=False, is_host_dead=False)
            case ConditionChanged(epoch=epoch, condition=condition, by_freezer=by_freezer) if epoch == self.epoch:
                if not self.is_stored and (by_freezer or self.condition is not Condition.FROZEN):
                    return self._replace(condition=condition)
            case HostReported(state=state):
                life = self._replace(is_host_dead=state == "dead")
                if self.epoch and state == "dead" and self.word == "running" and not (has_checkpoint and self.trusts_checkpoints):
                    return life._replace(condition=Condition.UNREACHABLE)  # with a checkpoint, the lease decides: lease_server.py
                if state == "alive" and self.condition is Condition.UNREACHABLE:
                    return life._replace(condition=Condition.RUNNING)
                return life
        return self

    def _advance(self, phase: Move) -> Life:
        if not self.is_moving:
            if phase in (Move.NONE, Move.IN_DOUBT) or self.is_busy:
                return self
            return self._replace(move=phase, source=self.epoch, condition=self._resting())
        if phase is not Move.NONE:
            return self._replace(move=phase)
        return self._replace(move=phase, source=0, is_input_held=False)

    def _lose(self, why: str, has_checkpoint: bool) -> tuple[Life, list[Instruction]]:
        if has_checkpoint and self.trusts_checkpoints:
            failed = self._fail_move(f"was lost: {why}; it is restarted from its last checkpoint")
            life = self._replace(state=State.RESTARTING, condition=self._resting(), keepers=frozenset())
            return life, [*failed, DropKeepers(), Restart(why)]
        return self._replace(state=State.LOST), [*self._fail_move(f"is lost: {why}", is_lost=True), ReportLoss(why)]

    def _fail_move(self, failure: str, *, is_lost: bool = False) -> list[Instruction]:
        return [AnswerMove(failure, is_lost)] if self.is_moving else []

    def _resting(self) -> Condition:
        """Return the condition without what a move or restart makes obsolete."""
        return self.condition if self.condition in (Condition.FROZEN, Condition.STORED) else Condition.RUNNING
