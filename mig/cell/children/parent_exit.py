"""Lets a guest see that its parent at home has exited. Its parent in the cell is a placeholder, which knows nothing of that.

The placeholder exits too. The cell's init adopts the guest, and reports its stops and exit from then on. While that would have other
effects than at home, a guest that asks for its parent gets a warning instead.
"""

from __future__ import annotations

import logging

from mig.cell.children.parent_death import DeathSignals
from mig.cell.guest import Guest
from mig.cell.resources import local_calls
from mig.cell.resources.call_warnings import CallWarnings
from mig.kernel import clocks, procfs
from mig.pids.ranges import singles

log = logging.getLogger(__name__)

_START_UP_NS = 1_000_000_000
"""How long after an exec a call of getppid(2) does not count. Shells make it when they start, whether or not they use ``$PPID``."""


class _Questions:
    """The guest's questions about its parent from now on: getppid(2) in its root, and kill(2) in any process."""

    def __init__(self, guest: Guest, on_failure: local_calls.OnFailure) -> None:
        cgroup, spec = guest.cell.guest_cgroup.path, guest.cell.spec
        self._root, self.parent = guest.pid, spec.facts.ppid
        self._execs = local_calls.record_execs(guest.pid, on_failure)
        self._queries = local_calls.record_parent_queries(cgroup, on_failure)
        self._probes = local_calls.record_signals_to(cgroup, self.parent, on_failure)
        self._started_ns = [guest.resumed_ns - clocks.monotonic_offset()] if spec.starts else []

    def has_asked(self) -> bool:
        """Return whether there has been one since the last call, or one may have been overwritten."""
        queries, is_overrun = self._queries.take() if self._queries is not None else ([], False)
        starts = self._started_ns + [call.time_ns for call in (self._execs.take()[0] if self._execs is not None else ())]
        self._started_ns = starts[-1:]
        own = [call.time_ns for call in queries if call.pid == self._root]
        has_queried = any(all(not 0 <= at - start < _START_UP_NS for start in starts) for at in own)
        return has_queried or is_overrun or (self._probes is not None and self._probes.has_news)

    def close(self) -> None:
        for recorder in (self._execs, self._queries, self._probes):
            if recorder is not None:
                recorder.close()


class ParentExit:
    """Ends the placeholder after the parent's exit, and detects the stale answers that it gives until then."""

    def __init__(self, calls: CallWarnings) -> None:
        self._calls = calls
        self._questions: _Questions | None = None
        self._is_stale = False
        self._due: list[str] = []

    def apply(self, guest: Guest, death_signals: DeathSignals | None, *, is_settled: bool) -> None:
        """Act on the parent's exit. Call it repeatedly; ``is_settled`` is false during a move, freeze or stop. May block briefly."""
        if not guest.has_parent:
            return
        parent = guest.cell.spec.facts.ppid
        if is_settled and _may_orphan(guest) and not (death_signals and death_signals.latest(guest)) and _orphan(guest):
            self._check()
            self.close()
            self._calls.add_own(singles([parent]))
        elif not self._is_stale:
            self._is_stale, self._questions = True, _Questions(guest, self._calls.note_failure)
            self._calls.remove_own([parent])  # a lookup in /proc counts as a search

    def _check(self) -> None:
        if self._questions is not None and self._questions.has_asked():
            what = f"its parent {self._questions.parent} has exited, which it did not see when it checked"
            self._due.append(f"{what}; if it must end with its parent, kill it, and run it without moves or checkpoints")
            self.close()

    def take(self) -> list[str]:
        """Return the warning, once, if it has become due."""
        self._check()
        due, self._due = self._due, []
        return due

    def close(self) -> None:
        """Stop recording. Idempotent."""
        if self._questions is not None:
            self._questions.close()
        self._questions = None


def _may_orphan(guest: Guest) -> bool:
    """Return whether the placeholder has no other duty, and its exit would cause no SIGHUP."""
    is_stopped = any(procfs.state(pid) in ("T", "t") for pid in guest.pids())  # a group that is orphaned so gets SIGHUP
    return guest.cell.spec.can_lose_parent and not is_stopped


def _orphan(guest: Guest) -> bool:
    """End the placeholder, and return whether it has exited."""
    try:
        guest.cell.senders.dismiss(guest.cell.spec.facts.ppid)
    except ProcessLookupError:
        log.info("the placeholder for its parent has been killed")
    except OSError as e:
        log.warning("the placeholder for its parent stays: %s", e)
        return False
    guest.has_parent = False
    return True
