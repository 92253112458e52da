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

from mig import progress, timeouts
from mig.errors import MigError, MoveFailed
from mig.faults import Fault, reach
from mig.kernel import reserve
from mig.migration import machine as m
from mig.model import MoveResult
from mig.os_errors import explain_exception
from mig.records import record

log = logging.getLogger(__name__)


class Actions(Protocol):
    """What a source does.  ``do`` and ``undo`` raise on failure; ``undo`` must cope with a step that was cut short."""

    async def do(self, step: m.Step) -> None: ...
    async def undo(self, step: m.Step) -> None: ...
    async def write_commit(self) -> None: ...
    async def send_go(self) -> None:
        """Send GO and wait for RUNNING; raises when the answer is lost."""

    async def ask_destination(self) -> str:
        """``running``, ``aborted`` or ``""``."""

    def ahead(self) -> float:
        """A number that grows as long as pre-copy gets on."""


@record()
class Result:
    """What a move came to.  Times in seconds on the monotonic clock; ``spent`` per step."""

    outcome: m.Outcome
    error: str = ""
    cause: BaseException | None = None
    frozen_at: float = 0.0
    ended_at: float = 0.0
    spent: dict[str, float] = field(default_factory=dict)

    def times(self) -> MoveResult:
        """What is reported of them, in milliseconds."""
        steps = {step: round(s * 1e3, 1) for step, s in self.spent.items()}
        return {"pause_ms": round((self.ended_at - self.frozen_at) * 1e3, 1), "steps": steps}


_BEFORE = {m.Step.FREEZE: Fault.BEFORE_FREEZE}
_AFTER = {m.Step.FREEZE: Fault.AFTER_FREEZE, m.Step.DUMP: Fault.AFTER_DUMP, m.Step.VERIFY: Fault.BEFORE_COMMIT}


def describe(e: BaseException) -> str:
    """One line of an exception, for a sentence that says what it has prevented."""
    return e.strerror if isinstance(e, OSError) and e.strerror else explain_exception(e).message


class Runner:
    """One move.  ``progress`` hears the name of each step; ``doubt`` is called once if the outcome becomes unknown."""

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
        """Give the move up if it is not committed yet; it is then rolled back as for any failure."""
        self._cancel = why
        if self._step and not self.machine.committed:
            self._step.cancel()

    async def run(self, timeout: float = 0, *, stretch: bool = False) -> Result:
        """Do the whole move; returns when it has arrived or is rolled back, however long it is in doubt.  Never raises for a failing step.

        ``timeout`` seconds (0: none) bound what comes before the commit.  ``stretch``: pre-copy, in which the process runs, does not count,
        and the process stands still for no longer than on an ordinary machine.
        """
        self._stretch = stretch and timeout > 0
        self._allow(timeout, f"it took longer than {timeout:g} s")
        reserve.hold_back()
        try:
            todo = list(self.machine.handle(m.Begin()))
            while todo:
                todo.extend(await self._execute(todo.pop(0)))
            return self.result
        finally:
            self._allow(0)

    def _allow(self, seconds: float, why: str = "") -> None:
        """Give the move up after so many seconds from now, instead of those that it had; 0: not at all."""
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
                except Exception:
                    log.exception("undo of %s failed; going on with the roll-back", step.value)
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
                except Exception as e:  # whatever it is: GO may have been heard, so only the destination knows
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
                await self._ahead(self._step, limit)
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
                    e = TimeoutError(f"step {step.value} took longer than {limit:g} s")
            self.result.cause = e
            return m.Failed(step, explain_exception(e).message)
        finally:
            self.result.spent[step.value] = time.monotonic() - t
            self._step = None
        return m.Done(step)

    async def _ahead(self, work: asyncio.Task[None], limit: float) -> None:
        """Pre-copy: it ends by itself, and until then it is given up only if it does not get on."""
        timer = self._limit
        left = timer.when() - asyncio.get_running_loop().time() if timer is not None else 0.0
        if self._stretch:
            self._allow(0)
        await progress.of(work, self.actions.ahead, limit, most=math.inf, tell=lambda: self.progress(m.Step.PRECOPY.value))
        if self._stretch:
            left /= timeouts.factor()
            self._allow(left, f"it took longer than {left:.0f} s after its memory had gone ahead")

    async def _with_faults(self, step: m.Step) -> None:
        if step in _BEFORE:
            await reach(_BEFORE[step])
        await self.actions.do(step)
        if step in _AFTER:
            await reach(_AFTER[step])


def as_error(result: Result, what: str, where: str, *, left: str = "running") -> MigError:
    """The error of a move that was rolled back: the refusal itself if it was one, else a :class:`MoveFailed` naming the state left."""
    if isinstance(result.cause, MigError) and result.cause.exit_code in (2, 3, 6):
        return result.cause
    said = explain_exception(result.cause) if result.cause else MigError(result.error)
    return MoveFailed(f"{what}: {result.error}; still {left} on {where}", reasons=said.reasons, hint=said.hint)
