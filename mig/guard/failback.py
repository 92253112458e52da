"""Failback: decide whether a guarded job may resume on a home that has returned, or on a guard that has restarted after a takeover."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator, Callable

from mig import timeouts, wire
from mig.checkpoints.disk import About, CheckpointDir
from mig.errors import CannotMove
from mig.guard import state
from mig.guard.client import SILENT, ask
from mig.guard.state import Guarded
from mig.kernel import strictfs
from mig.messages import nodes
from mig.model import NodeInfo

_AGAIN_S = 0.5


class Refused(CannotMove):
    """A refusal to resume a job here.  ``final``: another node has confirmed that it has the job."""

    final = False


async def refused(kept: CheckpointDir, about: About) -> Refused | None:
    """Return why the job must not resume here, or None if it may; the guard then knows that home is back."""
    if about.root:
        return await _refused_at_guard(about)
    if (g := state.of(about)) is None:
        return None
    what, guard = f"{about.comm} ({about.pid})", g.node(g.guard)
    try:
        answer = await _back(kept, g)
    except SILENT:
        why = f"it has a guard, {guard.name}, which does not answer, and may have taken it over"
        hint = f"get {guard.name} back; if it stays switched off: mosctl recover --force {kept.name}"
        return Refused(f"{what} does not resume automatically", reasons=[why], hint=hint)
    if answer.ok:
        return None
    out = Refused(
        f"{what} continues at its guard {guard.name}, which has taken it over",
        hint=f"run mosps -a there; to restart from the earlier checkpoint instead: mosctl recover --force {kept.name}",
    )
    if answer.ended is not None:
        out = Refused(f"{what} has ended at its guard {guard.name}", hint="its results are copied home automatically: mosctl events")
    out.final = answer.taken
    return out


async def _back(kept: CheckpointDir, g: Guarded) -> nodes.Permit:
    """Tell the guard that home is back, and return its reply.  Raises one of :data:`SILENT`."""
    return await ask(g.node(g.guard), nodes.AskPermit(job=g.job, back=max(time.time_ns(), kept.shutdown_number() + 1)), nodes.Permit)


async def _refused_at_guard(about: About) -> Refused | None:
    """Return why a job that this node had taken over must not resume here, or None."""
    what, job = f"{about.comm} ({about.pid})", state.of_tree(about.root)
    g = state.of(state.job(job).about())
    if not state.is_taken(job):
        return Refused(f"{what} does not resume yet", reasons=["its takeover is incomplete, and is retried"], hint="see mosctl events")
    if state.ended(job) is not None:  # its agent died before it had removed the checkpoints
        out = Refused(f"{what} has ended on this node, its guard", hint="its home fetches the results")
        out.final = True
        return out
    if g is None:
        return None
    gone = bool(state.yielded(g.job))
    if not gone:
        with contextlib.suppress(*SILENT):  # as when it was taken over
            gone = not (await ask(g.node(g.home), nodes.AskWanted(job=g.job), nodes.Wanted)).yes
    if not gone:
        return None
    out = Refused(f"{what} continues at its home {g.node(g.home).name}", hint="run mosps -a there")
    out.final = True
    return out


def wanted(job: str) -> bool:
    """Return whether the guard that has taken over this node's ``job`` should keep running it."""
    if any(g.job == job for g in state.over()):
        return False
    kept = CheckpointDir.named(job)
    return not kept.numbers() or bool(kept.about().guarded)


@contextlib.asynccontextmanager
async def insisting(kept: CheckpointDir, about: About, *, heard: Callable[[], bool]) -> AsyncIterator[None]:
    """Bracket a forced restart of the job here.  The job loses its guard if that has taken it over or does not answer.

    The guard's copy is stopped first.  If the restart fails and the checkpoint is still ``kept``, everything is reverted.  ``heard`` tells
    whether the pool sees the guard.  Raises :class:`CannotMove` if it is uncertain that only one copy would run.
    """
    g, elsewhere = state.of(about), kept.elsewhere
    if g is None or not await yields(kept, about, heard=heard):
        kept.clear_takeover()
        yield
        return
    kept.note(dataclasses.replace(about, guarded={}))
    kept.clear_takeover()
    has_resumed = False
    try:
        yield
    except Exception:  # not a cancellation: the agent outlives omdiscd, and may complete the restart
        if kept.numbers():
            kept.note(about)
            if elsewhere:
                kept.record_takeover(elsewhere)
            with contextlib.suppress(*SILENT):
                await ask(g.node(g.guard), nodes.Yield(job=g.job, back=True), nodes.Yielded)
        raise
    else:
        has_resumed = True
    finally:
        if has_resumed or not strictfs.exists(kept.directory):  # or an agent has adopted the job, without a guard
            state.note_over(g)


async def yields(kept: CheckpointDir, about: About, *, heard: Callable[[], bool]) -> bool:
    """Wait until the guard's copy has stopped or the pool no longer sees the guard, and return whether the job has lost its guard.

    Raises like :func:`insisting`.
    """
    if (g := state.of(about)) is None:
        return False
    until = time.monotonic() + timeouts.RECOVERED()  # the pool may be about to notice that the guard is gone, or is back
    runs_it = False  # then its silence may be that of its omdiscd alone
    while True:
        try:
            if not (runs_it := runs_it or await _has_taken_over(kept, about, g)):
                return False
            async with asyncio.timeout(timeouts.SAVED()):
                while not (await ask(g.node(g.guard), nodes.Yield(job=g.job), nodes.Yielded)).done:
                    await asyncio.sleep(_AGAIN_S)
            return True
        except SILENT as e:
            is_up = runs_it or heard()
            if isinstance(e, wire.WireError) or (is_up and time.monotonic() > until):
                raise _unsure(f"{about.comm} ({about.pid})", g.node(g.guard), e) from e
            if not is_up:
                return True
        await asyncio.sleep(_AGAIN_S)


async def _has_taken_over(kept: CheckpointDir, about: About, g: Guarded) -> bool:
    """Return whether the guard has a copy that must be stopped.  Raises :class:`CannotMove`, or one of :data:`SILENT`."""
    answer = await _back(kept, g)
    if answer.ok:
        return False
    guard = g.node(g.guard)
    if answer.ended is not None:
        hint = f"its results are copied home automatically; to discard them: mosctl checkpoints drop {g.job} on {guard.name}"
        raise CannotMove(f"{about.comm} ({about.pid}) has ended at its guard {guard.name}; nothing was done", hint=hint)
    return True


def _unsure(what: str, guard: NodeInfo, e: BaseException) -> CannotMove:
    why = f"{guard.name} is up, but does not answer this node"
    if isinstance(e, wire.WireError):
        why = f"{guard.name} does not stop its copy: {e}"
    hint = f"repair the network, or switch {guard.name} off, and try again"
    return CannotMove(f"{what} cannot resume here: two copies would run", reasons=[why], hint=hint)
