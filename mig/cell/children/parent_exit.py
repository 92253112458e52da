"""Lets a guest see that its parent at home has exited. Its parent in the cell is a placeholder, which knows nothing of that.

The placeholder exits too. The cell's init adopts the guest, and reports its stops and exit from then on. While that would have other
effects than at home, a guest that asks for its parent gets a warning instead.

A job that was resumed without its parent keeps the placeholder for good, because a watchdog would end it at once. It gets a warning too.
"""

from __future__ import annotations

import logging

from mig.cell.children.parent_death import DeathSignals
from mig.cell.guest import Guest
from mig.cell.resources import local_calls
from mig.cell.resources.call_warnings import CallWarnings
from mig.kernel import procfs
from mig.messages.migration import HomesPart
from mig.pids.ranges import singles
from mig.shells import is_shell

log = logging.getLogger(__name__)

_START_UP_NS = 1_000_000_000
"""How long after an exec a call of getppid(2) counts only if the program turns out to be no shell."""


class _Questions:
    """The guest's questions about its parent from now on: getppid(2) in its root, and kill(2) in any process."""

    def __init__(self, guest: Guest, on_failure: local_calls.OnFailure) -> None:
        cgroup, self._root = guest.cell.guest_cgroup.path, guest.pid
        was_shell = _may_be_shell(self._root)
        self._execs = local_calls.record_execs(guest.pid, on_failure)
        self._queries = local_calls.record_parent_queries(cgroup, on_failure)
        self._probes = local_calls.record_signals_to(cgroup, guest.cell.spec.facts.ppid, on_failure)
        self._began_as_shell = was_shell or _may_be_shell(self._root)
        self._exec_ns: int | None = None
        self._has_asked_early = self._is_other_program = False  # both about the program of the latest exec

    def has_asked(self) -> bool:
        """Return whether there has been one, or one may have been overwritten. One at a program's start is found by the second call."""
        queries, is_overrun = self._queries.take() if self._queries is not None else ([], False)
        execs = self._execs.take()[0] if self._execs is not None else []
        calls = [(call.time_ns, False) for call in queries if call.pid == self._root] + [(call.time_ns, True) for call in execs]
        for at, is_exec in sorted(calls):
            if is_exec:
                self._exec_ns, self._has_asked_early, self._is_other_program = at, False, False
            elif self._exec_ns is not None and at - self._exec_ns < _START_UP_NS:
                self._has_asked_early = True
            elif self._exec_ns is not None or not self._began_as_shell:
                return True
        # /proc shows the next program before its exec is recorded, so what it shows counts only if the next call finds no exec.
        has_queried, self._is_other_program = self._is_other_program, self._has_asked_early and not _may_be_shell(self._root)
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
        self._warning = ""
        """What the user is told if the guest asks; empty while the placeholder's answers are right."""
        self._due: list[str] = []

    def prepare(self, guest: Guest, request: HomesPart) -> None:
        """Before the guest runs, detect its questions if home will never report the parent's exit. May block briefly."""
        parent = guest.cell.spec.facts.ppid
        if parent <= 1 or request.root_group is not None:
            return
        if request.lost_parent:
            what = f"it was resumed without its parent {parent}, which seemed to be alive when it checked, and never exits for it"
            self._watch(guest, f"{what}; if it waits for that exit or must not outlive its parent, kill it")
        elif not request.children:
            what = f"it has checked on its parent {parent}, and will not see its exit"
            self._watch(guest, f"{what}: its home {request.home.name} runs an older version; update it")

    def _watch(self, guest: Guest, warning: str) -> None:
        self._warning, self._questions = warning, _Questions(guest, self._calls.note_failure)
        self._calls.remove_own([guest.cell.spec.facts.ppid])  # a lookup in /proc counts as a search

    def apply(self, guest: Guest, death_signals: DeathSignals | None, *, is_settled: bool) -> None:
        """Act on the parent's exit. Call it repeatedly; ``is_settled`` is false during a move, freeze or stop. May block briefly."""
        if not guest.has_parent:
            return
        parent = guest.cell.spec.facts.ppid
        if is_settled and _may_orphan(guest) and not (death_signals and death_signals.latest(guest)) and _orphan(guest):
            self._check()
            self.close()
            self._calls.add_own(singles([parent]))
        elif not self._warning:
            what = f"its parent {parent} has exited, which it did not see when it checked"
            self._watch(guest, f"{what}; if it must end with its parent, kill it, and run it without moves or checkpoints")

    def _check(self) -> None:
        if self._questions is not None and self._questions.has_asked():
            self._due.append(self._warning)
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


def _may_be_shell(pid: int) -> bool:
    """Shells call getppid(2) when they start, whether or not they use ``$PPID``."""
    return (name := procfs.program(pid)) is None or is_shell(name)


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
