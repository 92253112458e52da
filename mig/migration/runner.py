"""Executes the instructions of :class:`mig.migration.machine.Source` and feeds back what happened.

``Actions`` is what a source must be able to do; the home agent and a host's keeper each implement it for their own kind of process.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import field
from typing import Protocol

from mig import losses, progress, timeouts
from mig.errors import MigError, MoveFailed
from mig.faults import Fault, reach, run_step
from mig.kernel import reserve
from mig.migration import machine as m
from mig.model import MoveResult
from mig.os_errors import explain_exception
from mig.records import record

log = logging.getLogger(__name__)


class Actions(Protocol):
    """The operations that a move's source implements. ``do`` and ``undo`` raise on failure; ``undo`` must cope with an unfinished step."""

    async def do(self, step: m.Step) -> None: ...
    async def undo(self, step: m.Step) -> None: ...
    async def write_commit(self) -> None: ...
    async def send_go(self) -> None:
        """Send GO and wait for RUNNING; raises when the answer is lost."""

    async def ask_destination(self) -> str:
        """Query the destination for the outcome: ``running``, ``aborted`` or ``""``."""

    def ahead(self) -> float:
        """Return a progress counter that increases as long as the pre-copy or the locks step advances."""


@record()
class Result:
    """The outcome of a move. Times are monotonic seconds, and ``spent`` is the duration of each step."""

    outcome: m.Outcome
    error: str = ""
    cause: BaseException | None = None
    frozen_at: float = 0.0
    ended_at: float = 0.0
    spent: dict[str, float] = field(default_factory=dict)

    def times(self) -> MoveResult:
        """Return the pause and the step durations in milliseconds, for the report of the move."""
        steps = {step: round(s * 1e3, 1) for step, s in self.spent.items()}
        return {"pause_ms": round((self.ended_at - self.frozen_at) * 1e3, 1) if self.frozen_at else 0.0, "steps": steps}


_BEFORE = {m.Step.FREEZE: Fault.BEFORE_FREEZE}
_AFTER = {m.Step.FREEZE: Fault.AFTER_FREEZE, m.Step.DUMP: Fault.AFTER_DUMP, m.Step.VERIFY: Fault.BEFORE_COMMIT}
_TAKES = {
    m.Step.HOLD: "its input", m.Step.FREEZE: "its interrupted system calls and its network", m.Step.DUMP: "its unread datagrams",
    m.Step.DRAIN: "its unread input", m.Step.LOCKS: "its file locks", m.Step.SHIP: "the names of its sockets",
}  # fmt: skip
"""What a step takes from the process, which lacks it if the undo fails."""
_ENDED = (ProcessLookupError, EOFError, ConnectionError)
"""The errors of an undo whose guest has exited, or is lost with its helpers."""


def describe(e: BaseException) -> str:
    """Return a one-line description of an exception, for use inside an error message."""
    return e.strerror if isinstance(e, OSError) and e.strerror else explain_exception(e).message


class Runner:
    """The driver of one move. ``progress`` is called with each step's name, and ``doubt`` once if the outcome becomes unknown."""

    def __init__(
        self,
        actions: Actions,
        plan: list[m.Step],
        *,
        progress: Callable[[str], None] = lambda step: None,
        doubt: Callable[[str], None] = lambda error: None,
        set_mark: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """With ``set_mark`` the plan is a checkpoint, and that function takes the place of the commit."""
        self._set_mark = set_mark
        self.actions = actions
        self.machine = m.Source(plan, commits=set_mark is None)
        self.progress = progress
        self.doubt = doubt
        self.result = Result(m.Outcome.ROLLED_BACK)
        self._step: asyncio.Task[None] | None = None
        self._cancel = ""
        self._limit: asyncio.TimerHandle | None = None
        self._stretch = False

    def cancel(self, why: str) -> None:
        """Abort the move unless it is committed. It is then rolled back as after any failure."""
        self._cancel = why
        if self._step and not self.machine.committed:
            self._step.cancel()

    async def run(self, timeout: float = 0, *, stretch: bool = False) -> Result:
        """Run the move until it has arrived or is rolled back, however long it stays in doubt. A failing step never raises.

        ``timeout`` (seconds; 0: none) limits the time before the commit. With ``stretch`` the pre-copy does not count, and the remaining
        time is not scaled for slow machines, because the process is frozen then.
        """
        self._stretch = stretch and timeout > 0
        self._set_deadline(timeout, f"it took longer than {timeout:g} s")
        reserve.hold_back()
        try:
            todo = list(self.machine.handle(m.Begin()))
            while todo:
                todo.extend(await self._execute(todo.pop(0)))
            return self.result
        finally:
            self._set_deadline(0)

    def _set_deadline(self, seconds: float, why: str = "") -> None:
        """Replace the move's deadline with one ``seconds`` from now, or remove it if 0."""
        if self._limit is not None:
            self._limit.cancel()
        self._limit = asyncio.get_running_loop().call_later(seconds, self.cancel, why) if seconds > 0 else None

    async def _execute(self, instruction: m.Instruction) -> list[m.Instruction]:
        if not isinstance(instruction, m.Do):
            reserve.release()
        match instruction:
            case m.Do(step=step):
                return self.machine.handle(await self._do(step))
            case m.Undo(step=step):
                try:
                    await self.actions.undo(step)
                except Exception as e:
                    log.exception("undo of %s failed; continuing the rollback", step.value)
                    if step in _TAKES and not isinstance(e, _ENDED):
                        losses.report(f"a rollback could not give it back {_TAKES[step]} ({describe(e)})")
                return self.machine.handle(m.Done(step, undo=True))
            case m.WriteCommit():
                if self._cancel:
                    return self.machine.handle(m.CommitFailed(self._cancel))
                try:
                    await self.actions.write_commit()
                except OSError as e:
                    return self.machine.handle(m.CommitFailed(f"the journal could not be written: {e}"))
                except MigError as e:  # what was found in the last moment
                    self.result.cause = e
                    return self.machine.handle(m.CommitFailed(e.message))
                return self.machine.handle(m.CommitWritten())
            case m.SetMark():
                assert self._set_mark is not None
                try:
                    await self._set_mark()
                except (OSError, MigError) as e:
                    self.result.cause = e
                    return self.machine.handle(m.MarkSet(describe(e) or type(e).__name__))
                return self.machine.handle(m.MarkSet())
            case m.SendGo():
                self.progress("go")
                began = time.monotonic()
                try:
                    await asyncio.wait_for(self.actions.send_go(), timeouts.GO())
                    self.result.spent["go"] = time.monotonic() - began
                except Exception as e:  # GO may have arrived, so only the destination knows the outcome
                    if not isinstance(e, (OSError, EOFError, MigError)):
                        log.exception("GO could not be sent")
                    self.doubt(describe(e))
                    return self.machine.handle(m.AnswerLost(describe(e)))
                return self.machine.handle(m.Running())
            case m.AskDestination(delay=delay):
                await asyncio.sleep(delay)
                try:
                    answer = await self.actions.ask_destination()
                except Exception as e:  # whatever it is, we still do not know
                    log.info("the destination could not be asked: %s", describe(e))
                    answer = ""
                return self.machine.handle(m.Answer(answer))
            case m.Finish(outcome=outcome, error=error):
                self.result.outcome, self.result.error = outcome, error
                self.result.ended_at = time.monotonic()
                return []

    async def _do(self, step: m.Step) -> m.Event:
        if self._cancel:
            return m.Failed(step, self._cancel)
        self.progress(step.value)
        t = time.monotonic()
        if step is m.Step.FREEZE:
            self.result.frozen_at = t
        limit = timeouts.STEPS[step.value]()
        self._step = asyncio.ensure_future(self._with_faults(step))
        try:
            if step is m.Step.PRECOPY:
                await self._await_precopy(self._step, limit)
            elif step is m.Step.LOCKS:
                await self._await_locks(self._step, limit)
            else:
                await asyncio.wait_for(self._step, limit)
        except asyncio.CancelledError:
            if not self._cancel:
                raise
            return m.Failed(step, self._cancel)
        except Exception as e:
            if not isinstance(e, MigError):
                log.info("step %s failed", step.value, exc_info=True)
                if isinstance(e, TimeoutError) and not str(e):
                    what = f"took longer than {limit:g} s" if self._step.cancelled() else "got no answer in time"
                    e = TimeoutError(f"step {step.value} {what}")
            self.result.cause = e
            return m.Failed(step, explain_exception(e).message)
        finally:
            self.result.spent[step.value] = time.monotonic() - t
            self._step = None
        return m.Done(step)

    async def _await_locks(self, work: asyncio.Task[None], limit: float) -> None:
        """Wait for the locks step, whose timeout restarts with each locked file."""
        try:
            await progress.of(work, self.actions.ahead, limit, most=math.inf)
        except TimeoutError as e:
            if not work.cancelled():
                raise
            raise TimeoutError from e  # the caller names the step

    async def _await_precopy(self, work: asyncio.Task[None], limit: float) -> None:
        """Wait for the pre-copy, which has no fixed timeout and is aborted only if it makes no progress for ``limit`` seconds."""
        timer = self._limit
        left = timer.when() - asyncio.get_running_loop().time() if timer is not None else 0.0
        if self._stretch:
            self._set_deadline(0)
        await progress.of(work, self.actions.ahead, limit, most=math.inf, tell=lambda: self.progress(m.Step.PRECOPY.value))
        if self._stretch:
            left /= timeouts.factor()
            self._set_deadline(left, f"it took longer than {left:.0f} s after its memory had gone ahead")

    async def _with_faults(self, step: m.Step) -> None:
        if step in _BEFORE:
            await reach(_BEFORE[step])
        await run_step(step.value, self.actions.do(step), self.cancel)
        if step in _AFTER:
            await reach(_AFTER[step])


def as_error(result: Result, what: str, where: str, *, left: str = "running") -> MigError:
    """Return the error for a rolled-back move: the original refusal, or a :class:`MoveFailed` that says where the process was left."""
    if isinstance(result.cause, MigError) and result.cause.exit_code in (2, 3, 6):
        return result.cause
    cause = explain_exception(result.cause) if result.cause else MigError(result.error)
    return MoveFailed(f"{what}: {result.error}; still {left} on {where}", reasons=cause.reasons, hint=cause.hint)
