"""The source's side of a migration as a state machine without I/O: events in, instructions out.

A move is a plan of steps, each with an undo. Before the commit any doubt aborts the move: the steps begun are undone in reverse order
and the process resumes where it was. The commit is one instruction (:class:`WriteCommit`). After it the source never thaws the process
on its own: if the reply is lost, it polls the destination's node until that knows the outcome (docs/internals/states.md).

The runner (:mod:`mig.migration.runner`) executes the instructions and feeds the results back. Nothing here reads a clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto

from mig.records import record


class Step(Enum):
    """The steps of a move before its commit, in the order in which they are done."""

    ASK = "ask"
    """The destination agrees and prepares a cell; undo: tell it to drop the cell."""
    CAPTURE = "capture"
    """Move the tree into its own cgroup and start the dump worker; undo: return it to the old cgroup."""
    PRECOPY = "pre-copy"
    """Send memory while the process runs; undo: discard it."""
    HOLD = "hold"
    """Pause input from home at a known position; undo: resume the input."""
    FREEZE = "freeze"
    """Freeze the process; undo: thaw it."""
    DUMP = "dump"
    """CRIU writes the images, the process stays frozen; undo: nothing, the images are dropped with the work directory."""
    DRAIN = "drain"
    """Flush the process's output to home, and take its unread input out to send along; undo: put the input back."""
    LOCKS = "locks"
    """File locks are handed over; undo: taken again (before the thaw)."""
    SHIP = "ship"
    """Send the images to the destination, which starts the restore; undo: it drops its copy, and socket names are restored."""
    RESTORE = "restore"
    """Wait until the destination has restored the copy up to its barrier; undo: as for SHIP."""
    FILL = "fill"
    """Have the destination fetch all remaining memory, if none may stay on this node; undo: nothing."""
    VERIFY = "verify"
    """Check one last time that the process and the destination are still alive."""


PLAN: tuple[Step, ...] = tuple(Step)


class State(Enum):
    """The phase of a move, as the source sees it."""

    IDLE = auto()
    WORKING = auto()  # a step before the commit is being done
    UNDOING = auto()  # rolling back
    MARKING = auto()  # a checkpoint: its mark is being set, in place of a commit
    COMMITTING = auto()  # the commit record is being written
    COMMITTED = auto()  # GO sent, the answer awaited
    IN_DOUBT = auto()  # no answer: asking the destination's node
    DONE = auto()


class Outcome(Enum):
    """How a move ends."""

    ARRIVED = "arrived"
    ROLLED_BACK = "rolled-back"
    CHECKPOINTED = "checkpointed"
    """A plan without a commit has done all its steps, and has undone them: the process continues where it was."""


# -- events -----------------------------------------------------------------------------------------------------------------------


@record(frozen=True)
class Begin:
    """Event: start the move."""


@record(frozen=True)
class Done:
    """Event: a step, or its undo, has completed."""

    step: Step
    undo: bool = False


@record(frozen=True)
class Failed:
    """Event: the current step failed or timed out."""

    step: Step
    error: str


@record(frozen=True)
class CommitWritten:
    """The commit is in the journal."""


@record(frozen=True)
class CommitFailed:
    """The journal could not be written: nothing is committed."""

    error: str


@record(frozen=True)
class MarkSet:
    """The checkpoint mark is set, or could not be set because of ``error``."""

    error: str = ""


@record(frozen=True)
class Running:
    """Event: the destination reports that its copy runs, in reply to GO or to a later query."""


@record(frozen=True)
class AnswerLost:
    """Event: GO was or may have been sent, but the connection closed before the reply."""

    error: str


@record(frozen=True)
class Answer:
    """Event: the result of querying the destination's node: ``running``, ``aborted``, or ``""`` if it is unreachable or undecided."""

    state: str


Event = Begin | Done | Failed | CommitWritten | CommitFailed | MarkSet | Running | AnswerLost | Answer


# -- instructions -----------------------------------------------------------------------------------------------------------------


@record(frozen=True)
class Do:
    """Do a step; answer with :class:`Done` or :class:`Failed`."""

    step: Step


@record(frozen=True)
class Undo:
    """Undo a step; answer with ``Done(step, undo=True)`` whatever happens: a failing undo is logged, never a reason to stop."""

    step: Step


@record(frozen=True)
class WriteCommit:
    """Write the commit record to the journal, durably. This is the commit point of the move."""


@record(frozen=True)
class SetMark:
    """End a plan without a commit: have home set the checkpoint mark while the process is frozen; answer with :class:`MarkSet`."""


@record(frozen=True)
class SendGo:
    """Tell the destination to run its copy; answer with :class:`Running` or :class:`AnswerLost`."""


@record(frozen=True)
class AskDestination:
    """Ask the destination's node what became of its copy, after ``delay`` seconds; answer with :class:`Answer`."""

    delay: float


@record(frozen=True)
class Finish:
    """The move is over."""

    outcome: Outcome
    error: str = ""


Instruction = Do | Undo | WriteCommit | SetMark | SendGo | AskDestination | Finish


class InvalidTransition(Exception):
    """An event arrived in a state that does not allow it, which is a bug in the runner. The message lists all events so far."""


class Source:
    """The state machine of one move. ``handle(event)`` returns the instructions to execute, in order.

    ``plan`` may omit steps that this move does not need (a first move has no input to hold). ``ask_every`` is the number of seconds
    between queries while the outcome is in doubt.
    """

    def __init__(self, plan: Iterable[Step] = PLAN, *, ask_every: float = 0.5, commits: bool = True) -> None:
        """Without ``commits`` the plan is a checkpoint: it ends with :class:`SetMark`, and is then undone."""
        self.plan = list(plan)
        self.commits = commits
        self.is_marked = False
        self.ask_every = ask_every
        self.state = State.IDLE
        self.begun: list[Step] = []
        self.error = ""
        self.story: list[Event] = []

    @property
    def committed(self) -> bool:
        """Whether the commit has been written and the outcome is still open, so that the process may be running elsewhere."""
        return self.state in (State.COMMITTED, State.IN_DOUBT)

    @property
    def has_arrived(self) -> bool:
        """Whether the move is over, and the process runs at its destination."""
        return self.state is State.DONE and bool(self.begun)

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event and return the resulting instructions. Raises :class:`InvalidTransition` if the state does not allow it."""
        self.story.append(event)
        match self.state, event:
            case State.IDLE, Begin():
                self.state = State.WORKING
                return self._next()
            case State.WORKING, Done(step=step, undo=False) if self.begun and step is self.begun[-1]:
                return self._next()
            case State.WORKING, Failed(step=step, error=error) if self.begun and step is self.begun[-1]:
                return self._roll_back(error)
            case State.UNDOING, Done(step=step, undo=True) if self.begun and step is self.begun[-1]:
                self.begun.pop()
                return self._undo_next()
            case State.MARKING, MarkSet(error=error):
                self.is_marked = not error
                return self._roll_back(error)
            case State.COMMITTING, CommitWritten():
                self.state = State.COMMITTED
                return [SendGo()]
            case State.COMMITTING, CommitFailed(error=error):
                return self._roll_back(error)
            case (State.COMMITTED | State.IN_DOUBT, Running()) | (State.IN_DOUBT, Answer(state="running")):
                self.state = State.DONE
                return [Finish(Outcome.ARRIVED)]
            case State.COMMITTED, AnswerLost(error=error):
                self.state = State.IN_DOUBT
                self.error = error
                return [AskDestination(0.0)]
            case State.IN_DOUBT, Answer(state="aborted"):
                # The destination confirms that its copy never ran and never will: the only way back after a commit.
                return self._roll_back(self.error or "the destination aborted")
            case State.IN_DOUBT, Answer():
                return [AskDestination(self.ask_every)]
        raise InvalidTransition(f"{event} in {self.state.name}; story: {self.story}")

    def _next(self) -> list[Instruction]:
        if len(self.begun) == len(self.plan):
            if not self.commits:
                self.state = State.MARKING
                return [SetMark()]
            self.state = State.COMMITTING
            return [WriteCommit()]  # <=== the commit
        step = self.plan[len(self.begun)]
        self.begun.append(step)
        return [Do(step)]

    def _roll_back(self, error: str) -> list[Instruction]:
        self.state = State.UNDOING
        self.error = error
        return self._undo_next()

    def _undo_next(self) -> list[Instruction]:
        if self.begun:
            return [Undo(self.begun[-1])]
        self.state = State.DONE
        return [Finish(Outcome.CHECKPOINTED if self.is_marked else Outcome.ROLLED_BACK, self.error)]
