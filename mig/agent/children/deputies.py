"""The child deputies of one guest: creates, updates and ends them so that they match the latest process scan."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import signal
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Protocol

from mig import timeouts
from mig.agent.children import coverage, spawn
from mig.agent.children.group_monitor import GroupMonitor, ScriptMonitor
from mig.agent.children.signal_clock import SignalClock
from mig.agent.deputy_link import DeputyLink
from mig.deputy import link
from mig.deputy.convert import Deputy
from mig.deputy.duplicates import DuplicateFilter
from mig.kernel import procfs
from mig.messages.children import ChildSignal, Origin, Process
from mig.tasks import Tasks

log = logging.getLogger(__name__)

MAX_DEPUTIES = 4096
_BUSY_PID_S = 2.0
"""How long a PID may be occupied at home, by an exiting process for example, before it counts as another's."""
_RETRY_S = 10.0
_COVER_TRIES, _COVER_POLL_S = 10, 0.001


class Owner(Protocol):
    """What the deputies need of their guest."""

    def root(self) -> DeputyLink | None:
        """Return the root's deputy, while there is one."""

    def watch(self, deputy: DeputyLink) -> None:
        """Add a deputy to the signal barrier."""

    def is_scanned(self, pid: int) -> bool:
        """Return whether the latest scan shows the effect of each SIGSTOP and SIGCONT that was sent for the process."""

    def has_unsent_signals(self) -> bool:
        """Return whether a deputy has reported a signal that the keeper has not been sent."""

    def forward(self, m: ChildSignal) -> None:
        """Pass a signal on to the guest."""

    def report(self, problem: str) -> None:
        """Tell the user of a problem."""


class _Child:
    """One child deputy, and the process as it shows it."""

    def __init__(self, process: Process, deputy: DeputyLink) -> None:
        self.process, self.deputy, self.pid = process, deputy, deputy.deputy.pid
        self.created_ns = time.monotonic_ns()
        self.last_report: Process | None = None
        self.covered_group = -1
        """The process group at home in which the deputy is covered (:mod:`mig.agent.children.coverage`)."""
        self.awaits_group = False
        """Whether the process has joined a group that does not exist at home yet."""
        self.is_stopped = False
        """Whether the guest's process is known or was told to be stopped. A deputy that is stopped otherwise has received a SIGSTOP."""


class ChildDeputies:
    """The child deputies of one guest. ``processes`` is the latest scan, by PID in the cell; ``root`` describes the root."""

    def __init__(self, owner: Owner, tasks: Tasks) -> None:
        self.clock = SignalClock(self._links, tasks)
        self.processes: dict[int, Process] = {}
        self.root: Process | None = None
        self.joined = 0
        """How often a deputy has become covered."""
        self._owner = owner
        self._children: dict[int, _Child] = {}
        self._ending: set[DeputyLink] = set()
        self._killed: set[int] = set()
        """Processes whose deputy was killed, and which the scan still lists."""
        self._lent: dict[int, tuple[_Child, socket.socket] | None] = {}
        """Processes that are being split off, each with its deputy and a link that nobody reads; None once another agent has those."""
        self._leaving: Collection[int] = ()
        """The processes of the split in progress. Their deputies catch signals even after a scan has stopped listing them."""
        self._blocked_since: dict[int, float] = {}
        self._retry_at: dict[int, float] = {}
        self._root_ids = (0, 0)
        """The process group and session of the root's deputy. After a restart of home they differ from the root's."""
        self._monitor = GroupMonitor(self._on_group_signal)
        self._duplicates = DuplicateFilter()
        self.script_monitor = ScriptMonitor(owner.forward)

    def _links(self) -> list[DeputyLink]:
        monitors = self._monitor.deputy, self.script_monitor.deputy
        everyone = [self._owner.root(), *monitors, *(child.deputy for child in self._children.values())]
        return [d for d in everyone if d is not None and d.deputy.sock.fileno() >= 0]

    def set_root(self, root: Process) -> None:
        self.root = root

    def missing(self) -> set[int]:
        """Return the processes whose PID no deputy occupies."""
        return {pid for pid in self.processes if pid not in self._children or self._children[pid].pid != pid}

    def created_ns(self, pid: int) -> float:
        """Return the monotonic time at which the process got its deputy: infinity if it has none yet, and 0 if that was killed."""
        return self._children[pid].created_ns if pid in self._children else 0 if pid in self._killed else math.inf

    @property
    def has_work(self) -> bool:
        """Whether a process is about to get a deputy."""
        return bool(self.lacking(self.processes))

    def lacking(self, pids: Iterable[int]) -> set[int]:
        """Return those of ``pids`` that are about to get a deputy."""
        return (self.processes.keys() & pids) - self._children.keys() - self._lent.keys() - self._killed - self._retry_at.keys()

    def shown(self) -> list[tuple[int, str]]:
        """Return the PID and name of each deputy. A lent one counts, or omdiscd would kill it if the split's agent died."""
        everyone = [*self._children.values(), *(lent[0] for lent in self._lent.values() if lent is not None)]
        return sorted((child.pid, os.fsdecode(child.process.comm[:15])) for child in everyone)

    def covered(self) -> list[int]:
        """Return the processes whose deputy gets all signals for their process group that the keeper has yet to hear of."""
        return sorted(pid for pid, child in self._children.items() if child.covered_group == self._group_at_home(child.process))

    def _members(self, group: int) -> Iterator[DeputyLink]:
        if group == self.root_group:
            yield from filter(None, (self._owner.root(), self.script_monitor.deputy))
        yield from (child.deputy for child in self._children.values() if child.covered_group == group)

    def _cover(self, child: _Child) -> bool:
        """Cover a deputy if it is in the right group. Return False if that must wait for a signal."""
        with contextlib.suppress(ProcessLookupError):
            if child.covered_group != (group := self._group_at_home(child.process)) and os.getpgid(child.pid) == group:
                if not coverage.may_join(self._members(group), self._owner.has_unsent_signals):
                    return False
                child.covered_group = group
                self.joined += 1
        return True

    def living(self) -> list[DeputyLink]:
        """Return the deputies that have not been killed and are not stopped, those in the root's process group first."""
        everyone = [self._monitor.deputy, *(child.deputy for child in self._children.values())]
        ranked = []
        for deputy in filter(None, everyone):
            with contextlib.suppress(ProcessLookupError):
                if not procfs.is_dying(pid := deputy.deputy.pid) and procfs.state(pid) != "T":
                    ranked.append((os.getpgid(pid) != self.root_group, pid, deputy))
        return [deputy for _, _, deputy in sorted(ranked)]

    @property
    def has_survivor(self) -> bool:
        """Whether the deputy of some child has not been killed."""
        for deputy in filter(None, (child.deputy for child in self._children.values())):
            with contextlib.suppress(ProcessLookupError):
                if not procfs.is_dying(deputy.deputy.pid):
                    return True
        return False

    @property
    def root_group(self) -> int:
        """The process group of the root's deputy."""
        return self._root_ids[0]

    def forget_kills(self) -> None:
        """The guest was restarted or has moved: a process that is listed again is alive."""
        self._killed.clear()

    # -- splits ----------------------------------------------------------------------------------------------------------------

    def link_of(self, pid: int) -> socket.socket | None:
        """Return the link to the deputy of process ``pid``, if it has one with that PID."""
        child = self._children.get(pid)
        return child.deputy.deputy.sock if child is not None and child.pid == pid else None

    def lend(self, pid: int, tree: Collection[int]) -> None:
        """Stop serving a deputy, whose signals then wait in its link. ``tree``: the processes that leave with it."""
        self._leaving = tree
        if (child := self._children.pop(pid, None)) is not None:
            self._lent[pid] = child, child.deputy.deputy.sock.dup()
            child.deputy.close()

    def take_back(self, pid: int) -> None:
        """Undo :meth:`lend`."""
        self._leaving = ()
        if (lent := self._lent.pop(pid, None)) is not None:
            child, sock = lent
            try:
                child.deputy = self._link(Deputy(pid, sock, -1), lambda s: self._on_signal(pid, s), lambda d: self._on_exit(pid, d))
                self._children[pid] = child
            except ProcessLookupError:
                self._killed.add(pid)
                self._owner.forward(ChildSignal(pid=pid, sig=int(signal.SIGKILL)))

    def give_away(self, pid: int) -> None:
        """Leave a lent deputy to another agent. The process with its PID, a reverse deputy, gets no other."""
        self._leaving = ()
        if (lent := self._lent.get(pid)) is not None:
            lent[1].close()
        self._lent[pid] = None

    # -- following the scan ----------------------------------------------------------------------------------------------------

    async def update(self) -> None:
        """Make one pass. What cannot be done now, because a parent is stopped for example, is left to a later one."""
        self._killed &= self.processes.keys()
        self._lent = {pid: lent for pid, lent in self._lent.items() if lent is not None or pid in self.processes}
        self._monitor.poll()
        if self.root is not None and self.root.comm and (deputy := self._owner.root()) is not None:
            deputy.set_title(self.root.comm, self.root.args)
        for waiting in (self._blocked_since, self._retry_at):
            for pid in waiting.keys() - self.processes.keys():
                del waiting[pid]
        for pid in self._children.keys() & self.processes.keys():
            self._follow(self._children[pid], self.processes[pid])
        tried: set[int] = set()
        for pid in list(self.processes):
            for ancestor in self._lineage(pid, tried):
                await self._create(ancestor)
        self.mirror_stops()
        exited = [child.process for pid, child in self._children.items() if pid not in self.processes]
        if self.root is not None and any(map(self._is_in_root_group, exited)):
            await self.script_monitor.on_command_exit(self._owner.root(), self.root.args, self.root_group)
        for pid, child in list(self._children.items()):
            if pid not in self.processes and pid not in self._leaving:
                self._end(self._children.pop(pid).deputy)
            elif not child.deputy.is_watched:  # last: a deputy with an unread order creates no other
                self._owner.watch(child.deputy)
        uncovered = list(self._children.values())
        for _ in range(_COVER_TRIES):  # a witness is often still busy with a creation
            if uncovered := [child for child in uncovered if not self._cover(child)]:
                await asyncio.sleep(_COVER_POLL_S)

    def mirror_stops(self) -> None:
        """Stop or continue each deputy as its process, and forward the SIGSTOPs that deputies have got."""
        for pid, child in list(self._children.items()):
            if pid in self.processes:
                self._mirror_stop(child, self.processes[pid])

    def are_settled(self) -> bool:
        """Return whether each process of the latest scan has a deputy that shows it, and neither is stopped."""
        if self._lent or self._monitor.deputy is not None or self._children.keys() != self.processes.keys():
            return False
        return all(
            child.last_report is child.process is self.processes[pid]
            and not (child.awaits_group or child.is_stopped or child.process.stopped or procfs.state(child.pid) == "T")
            for pid, child in self._children.items()
        )

    def _lineage(self, pid: int, tried: set[int]) -> list[Process]:
        """Return ``pid`` and those of its ancestors that need a deputy and are not in ``tried``, oldest first."""
        line = []
        while pid in self.processes and pid not in self._children and pid not in tried and pid not in self._killed:
            tried.add(pid)
            line.append(self.processes[pid])
            pid = line[-1].ppid
        return line[::-1]

    def _follow(self, child: _Child, now: Process) -> None:
        before, child.process = child.process, now
        if (now.comm, now.args) != (before.comm, before.args):
            child.deputy.rename(link.name_packet(now.comm, now.args))
        group = self._group_at_home(now)
        if now.sid != before.sid:
            child.deputy.join_group(spawn.NEW_SESSION)
        elif now.pgid != before.pgid or (child.awaits_group and _group_exists(group)):
            child.awaits_group = group != child.pid and not _group_exists(group)
            child.deputy.join_group(group)

    def _mirror_stop(self, child: _Child, now: Process) -> None:
        if now.stopped != child.is_stopped:
            child.deputy.drain()
        if is_news := now is not child.last_report and self._owner.is_scanned(now.pid):
            child.last_report = now
        if is_news and now.stopped != child.is_stopped:
            child.is_stopped = now.stopped
            if now.stopped:
                child.deputy.stop(signal.SIGSTOP)
            else:
                child.deputy.wake()
        elif not child.is_stopped and child.deputy.poll_sigstop():
            child.is_stopped = True
            self._owner.forward(ChildSignal(pid=now.pid, sig=int(signal.SIGSTOP)))

    # -- creating --------------------------------------------------------------------------------------------------------------

    async def _create(self, p: Process) -> None:
        now = time.monotonic()
        if p.pid not in self.processes or p.pid in self._lent or now < self._retry_at.get(p.pid, 0) or self._is_waiting_for_parent(p):
            return
        if len(self._children) >= MAX_DEPUTIES:
            self._owner.report(f"only {MAX_DEPUTIES} of its processes are shown at home")
            return
        state = procfs.state(p.pid)
        is_taken = state is not None or _group_exists(p.pid)
        if state == "Z" or (is_taken and now - self._blocked_since.setdefault(p.pid, now) < _BUSY_PID_S * timeouts.factor()):
            return
        try:
            made = await self._spawn(p, 0 if is_taken else p.pid)
        except (TimeoutError, ProcessLookupError):  # the creator is frozen, or has just exited
            return
        except OSError as e:
            self._retry_at[p.pid] = now + _RETRY_S
            log.warning("process %d has no deputy: %s", p.pid, e)
            self._owner.report(f"some of its processes are not shown at home, and cannot be signalled there: {e}")
            return
        if made is None:
            return
        if is_taken:
            self._owner.report(f"another process at home has the PID of its child {p.pid}, which is shown as {made.pid}")
        with contextlib.suppress(ProcessLookupError):
            deputy = self._link(made, lambda s: self._on_signal(p.pid, s), lambda d: self._on_exit(p.pid, d))
            self._children[p.pid] = child = _Child(p, deputy)
            self._cover(child)

    def _is_waiting_for_parent(self, p: Process) -> bool:
        lacks_deputy = p.ppid in self.processes and p.ppid not in self._children
        return lacks_deputy and p.ppid not in self._killed and p.ppid not in self._retry_at

    async def _spawn(self, p: Process, pid: int) -> Deputy | None:
        """Create the deputy of ``p`` with ``pid``; None if the deputy that must create it is stopped."""
        root = self._owner.root()
        if root is not None:
            self._root_ids = os.getpgid(root.deputy.pid), os.getsid(root.deputy.pid)
        parent = self._children[p.ppid].deputy if p.ppid in self._children else root if self.root and p.ppid == self.root.pid else None
        sessions = [(c.deputy, c.process.sid) for c in self._children.values()]
        if root is not None and self.root is not None:
            sessions.insert(0, (root, self.root.sid))
        if not sessions:
            return None
        suitable = [deputy for deputy, sid in sessions if p.sid in (sid, p.pid)]
        creator = parent if parent is not None and parent in suitable else (suitable or [sessions[0][0]])[0]
        owner = procfs.status(sessions[0][0].deputy.pid).uids[0]
        pgid = spawn.NEW_SESSION if p.sid == p.pid else 0 if p.pgid == p.pid else self._group_at_home(p)
        request = spawn.Request(pid, pgid, owner or p.uid, link.name_packet(p.comm, p.args))
        if not spawn.can_fork(creator.deputy.pid):
            if not await self._monitor_group(p):
                return None
            if (detached := next((d for d in suitable if spawn.can_fork(d.deputy.pid)), None)) is None:
                return await spawn.by_agent(creator.deputy.pid, request)
            creator = detached  # so they share a session, and can join each other's groups
        beside = creator.deputy.pid
        if procfs.state(beside) == "T":
            return None
        try:
            async with contextlib.AsyncExitStack() as leaders:
                if not suitable:
                    creator = await self._exited_leader(leaders, creator, request._replace(pid=p.sid, pgid=spawn.NEW_SESSION)) or creator
                if pgid > 0 and not _group_exists(pgid):
                    await self._exited_leader(leaders, creator, request._replace(pid=pgid, pgid=0))
                return await spawn.by_deputy(creator, request, as_child=creator is parent)
        except (TimeoutError, ProcessLookupError):
            raise
        except OSError as e:
            if procfs.is_dying(beside):  # its group was killed
                return None
            log.warning("the deputy %d cannot create one for process %d: %s", beside, p.pid, e)
            await self._monitor_group(p)
            made = await spawn.by_agent(beside, request)
            self._owner.report(f"some of its processes are shown at home without their parent and process group: {e}")
            return made

    async def _monitor_group(self, p: Process) -> bool:
        """Start the group monitor if ``p`` needs it, its deputy being outside of the session. False: the root's deputy is stopped."""
        if (root := self._owner.root()) is not None and self._monitor.deputy is None and self._is_in_root_group(p):
            if procfs.state(root.deputy.pid) == "T":
                return False
            try:
                await self._monitor.start(root, self.root_group)
            except (TimeoutError, ProcessLookupError):
                raise
            except OSError as e:
                if procfs.is_dying(root.deputy.pid):
                    return False
                self._owner.report(f"signals to its process group do not reach its children: {e}; signal each by its PID")
        return True

    def _is_in_root_group(self, p: Process) -> bool:
        return self.root is not None and p.pgid == self.root.pgid

    async def _exited_leader(self, stack: contextlib.AsyncExitStack, creator: DeputyLink, request: spawn.Request) -> DeputyLink | None:
        """Recreate the leader of a session or group until ``stack`` closes: only the process with its ID can found one."""
        if (outdated := self._children.get(request.pid)) is not None:  # it has exited or changed since the previous scan
            outdated.deputy.join_group(request.pgid)
            async with asyncio.timeout(timeouts.DEPUTY()):
                while not _group_exists(outdated.pid) and procfs.stat(outdated.pid).state != "T":
                    await asyncio.sleep(0.001)
            return outdated.deputy
        state = procfs.state(request.pid)
        if state == "Z" or any(deputy.deputy.pid == request.pid for deputy in self._ending):
            raise ProcessLookupError("the leader's previous deputy is exiting")
        if request.pid <= 1 or state is not None or _group_exists(request.pid):
            return None
        leader = self._link(await spawn.by_deputy(creator, request, as_child=False), lambda _: None, self._ending.discard)
        stack.callback(self._end, leader)
        return leader

    def _link(self, made: Deputy, on_signal: Callable[[link.Signal], None], on_exit: Callable[[DeputyLink], None]) -> DeputyLink:
        def exited() -> None:
            deputy.drain()
            deputy.close()
            on_exit(deputy)

        try:
            deputy = DeputyLink(made, on_signal, exited)
        except OSError:
            made.sock.close()
            raise
        return deputy

    def _group_at_home(self, p: Process) -> int:
        if self._is_in_root_group(p):
            return self.root_group
        return self._children[p.pgid].pid if p.pgid in self._children else p.pgid

    # -- signals and exits -----------------------------------------------------------------------------------------------------

    def _on_signal(self, pid: int, s: link.Signal) -> None:
        if (child := self._children.get(pid)) is None or (s.code == link.SI_USER and s.pid == os.getpid()):
            return
        if s.sig == signal.SIGCONT:
            child.is_stopped = False
        # A terminal's signal reaches all deputies of the group, and the root's forwards it to all processes, the youngest included.
        if s.code != link.SI_KERNEL or s.sig == signal.SIGCONT:
            self._forward(pid, s.sig, s.pid, s.origin, is_direct=True)

    def ancestors(self, pid: int) -> list[int]:
        """Return the ancestors of a process below the root, according to the latest scan."""
        line = {pid: None}
        while pid in self.processes and (pid := self.processes[pid].ppid) in self.processes and pid not in line:
            line[pid] = None
        return list(line)[1:]

    def above(self, pids: Collection[int]) -> list[DeputyLink]:
        """Return the deputies of those ancestors of all ``pids``, children before their parents."""
        depths = {p: depth for pid in pids for depth, p in enumerate(reversed(self.ancestors(pid))) if p in self._children}
        return [self._children[p].deputy for p in sorted(depths, key=depths.__getitem__, reverse=True)]

    def _on_group_signal(self, sig: int, sender: int, origin: Origin | None) -> None:
        for pid in self.processes.keys() - self.covered():
            if self._is_in_root_group(self.processes[pid]):
                self._forward(pid, sig, sender, origin, is_direct=False)

    def _forward(self, pid: int, sig: int, sender: int, origin: Origin | None, *, is_direct: bool) -> None:
        if self._monitor.deputy is None or self._duplicates.is_new((pid, sig, sender), self.clock.stamp(), is_direct=is_direct):
            self._owner.forward(ChildSignal(pid=pid, sig=sig, sender=sender, origin=origin))

    def _on_exit(self, pid: int, deputy: DeputyLink) -> None:
        self._ending.discard(deputy)
        if pid in self._children and self._children[pid].deputy is deputy:  # not on our order, so by SIGKILL
            del self._children[pid]
            self._killed.add(pid)
            self._owner.forward(ChildSignal(pid=pid, sig=int(signal.SIGKILL)))

    def _end(self, deputy: DeputyLink) -> None:
        if not deputy.gone.is_set():
            self._ending.add(deputy)
            deputy.end(0)
            if deputy.may_be_stopped():
                deputy.kill(signal.SIGKILL)

    async def end_all(self) -> None:
        """End all deputies, and wait until they have exited."""
        self.processes = {}
        self._monitor.close()
        self.script_monitor.close()
        while self._children:
            self._end(self._children.popitem()[1].deputy)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeouts.DEPUTY()):
                for deputy in list(self._ending):
                    await deputy.gone.wait()
        for deputy in list(self._ending):
            deputy.kill(signal.SIGKILL)


def _group_exists(pgid: int) -> bool:
    try:
        os.killpg(pgid, 0)
    except ProcessLookupError:
        return False
    return True
