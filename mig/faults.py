"""Named fault injection points, at which tests hang, fail or kill a participant of a move.

A file in ``paths.FAULTS`` arms the point of the same name. It contains ``die`` (SIGKILL this process), ``fail`` (raise) or ``hang``
(block until the file is removed). ``<name>.hit`` is created when the point is reached. Production nodes have ``faults = false`` and
never check.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from enum import StrEnum
from typing import Any

from mig import paths


class Fault(StrEnum):
    """The points at which a move can be made to fail. AFTER_COMMIT and all later ones are past the point of no return."""

    WITHIN_STEP = "within_step"  # source; see :func:`run_step`
    BEFORE_ADOPTED = "before_adopted"  # the agent of a recovery, the checkpoint still untouched
    BEFORE_PREPARE = "before_prepare"  # destination, the request accepted
    BEFORE_CONNECTED = "before_connected"  # pager, with its fd holders started, not yet reported to the keeper
    BEFORE_HELD = "before_held"  # home, which a host has asked to hold the guest's input
    MID_INJECTION = "mid_injection"  # the injector, with a thread's registers modified
    BEFORE_FREEZE = "before_freeze"  # source
    AT_GATE = "at_gate"  # source, new connections wait at home, the process still runs
    BETWEEN_FREEZES = "between_freezes"  # source, thawed to find a better moment
    BEFORE_SURVEY = "before_survey"  # source of a split, asked to inspect the child
    AT_CUT = "at_cut"  # source of a split, the whole guest frozen
    BEFORE_PACKETS_HELD = "before_packets_held"  # source, frozen, its sockets still receive
    AFTER_FREEZE = "after_freeze"  # source, frozen, with its packets queued at home
    AFTER_DUMP = "after_dump"
    MID_TRANSFER = "mid_transfer"  # source, half of the images sent
    BEFORE_LAST_SEARCH = "before_last_search"  # source, for outside holders; the move goes on meanwhile
    BEFORE_TRACING = "before_tracing"  # destination, prepared, about to open the tracepoints beside the restore
    BEFORE_RESTORE = "before_restore"  # destination, all images there
    BEFORE_CRIU = "before_criu"  # destination, about to restore; home has released what it had reserved for a guest that returns
    AT_BARRIER = "at_barrier"  # destination, restored and frozen, not yet ready
    BEFORE_COMMIT = "before_commit"  # source, destination ready
    AFTER_COMMIT = "after_commit"  # source, journal written, GO not sent
    BEFORE_RUNNING = "before_running"  # destination, GO received, not yet accepted
    BEFORE_THAW = "before_thaw"  # destination, accepted, the copy still frozen
    AFTER_GO = "after_go"  # destination, running, not yet reported
    BEFORE_REPLACED = "before_replaced"  # source of a split, the part runs elsewhere, its originals are still frozen
    BEFORE_REVERSE_DEPUTY = "before_reverse_deputy"  # source of a split, the originals of the part's descendants are killed
    BEFORE_PLACED = "before_placed"  # pager, all memory received but not all mapped; the source does not know yet
    MID_POSTCOPY = "mid_postcopy"  # pager (destination) or page source, half of the memory after the resume
    BEFORE_EXIT = "before_exit"  # keeper, home has the exited guest's output, but not its status
    AFTER_EXIT = "after_exit"  # keeper, the guest's exit or loss is sent
    BEFORE_QUIT = "before_quit"  # agent, its life cycle is over, and its socket still open


class InjectedFault(Exception):
    """Raised at a point that is set to ``fail``."""


enabled = False
"""Whether fault points are checked; set once at startup from the configuration."""


def _forget() -> None:
    global enabled
    enabled = False


os.register_at_fork(after_in_child=_forget)  # a helper that has fault points sets it again


async def reach(point: Fault) -> None:
    """Pass a fault point: return at once unless it is armed."""
    if _met(point):
        while (paths.FAULTS / point.value).exists():
            await asyncio.sleep(0.02)


def reach_blocking(point: Fault) -> None:
    """Pass a fault point like :func:`reach`, in code that has no event loop."""
    if _met(point):
        while (paths.FAULTS / point.value).exists():
            time.sleep(0.02)


def run_step(name: str, step: Coroutine[Any, Any, None], cancel: Callable[[str], None]) -> Awaitable[None]:
    """Return ``step``. If WITHIN_STEP contains ``name`` and a number N, call ``cancel`` when the step waits for the Nth time."""
    point = paths.FAULTS / Fault.WITHIN_STEP.value
    try:
        armed, _, count = point.read_text().partition(" ") if enabled and point.exists() else ("", "", "")
    except FileNotFoundError:
        return step

    def hit() -> None:
        point.with_suffix(".hit").touch()
        cancel(f"fault point {point.name}")

    return _count_waits(step, int(count), hit) if armed == name else step


@types.coroutine
def _count_waits(step: Coroutine[Any, Any, None], count: int, hit: Callable[[], None]) -> Generator[Any]:
    error: BaseException | None = None
    while True:
        try:
            awaited = step.throw(error) if error else step.send(None)
        except StopIteration:
            return
        if not (count := count - 1):
            hit()
        try:
            error = yield awaited
        except BaseException as e:
            error = e


def _met(point: Fault) -> bool:
    """Die or raise if the point is armed to; return whether it is armed to hang."""
    if not enabled or not (paths.FAULTS / point.value).exists():  # exists() needs no descriptor, and a test may have exhausted them
        return False
    try:
        action = (paths.FAULTS / point.value).read_text().strip()
    except FileNotFoundError:
        return False
    (paths.FAULTS / f"{point.value}.hit").touch()
    if action == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if action == "fail":
        raise InjectedFault(f"fault point {point.value}")
    return True
