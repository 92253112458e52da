"""Keeps the table of jobs (:mod:`omdiscd.moves.job_table`), and starts them on their nodes."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from mig import paths, timeouts
from mig.deputy.link import MAX_PACKET, exit_packet
from mig.errors import CannotMove, MigError, OutcomeUnknown
from mig.kernel import hierarchies, procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.fullio import write_all
from mig.migration import starter
from mig.migration.tree_lock import Overlap, TreeLock
from mig.model import GuestState, NodeInfo
from mig.tasks import beat
from omdiscd.events import Events
from omdiscd.guests.holder import release
from omdiscd.guests.spawn import Spawner
from omdiscd.load.procscan import runs
from omdiscd.moves import failed_start, job_table
from omdiscd.moves.job_table import Job
from omdiscd.moves.mover import STARTING, Mover

log = logging.getLogger(__name__)

_UNSAVED_S = 2.0
_CHOSEN = "mosrun chose its node"


class Jobs:
    """The job table. It also moves new jobs to their start node before their first instruction."""

    def __init__(self, mover: Mover, spawner: Spawner, events: Events, me: Callable[[], NodeInfo]) -> None:
        self.mover, self.spawner, self.events, self._me = mover, spawner, events, me
        self.added = asyncio.Event()
        """Set for each new job, and cleared by the balancer."""
        self.table: dict[int, Job] = {}
        self._tasks: set[asyncio.Future[Any]] = set()
        self._held = set[int]()
        mover.checkpoints = self._checkpoints
        mover.guests.on_renamed = self._rename

    def _rename(self, old: GuestState, new: GuestState) -> None:
        """Apply a job's options to the processes that have outlived its root."""
        if (job := self.table.get(old.pid)) is not None and job.start == old.start:
            self.register(dataclasses.replace(job, pid=new.pid, start=new.start, guarded={}))

    def _checkpoints(self, pid: int) -> dict[str, Any]:
        job = self.of(pid, self.mover.sampler.table.ancestors(pid))
        return {name: getattr(job, name) or None for name in ("save_s", "strict", "keep", "guarded", "flags")} if job else {}

    @property
    def starting(self) -> int:
        """Count the jobs that are being moved to their start node."""
        return len(self._tasks)

    def load(self) -> None:
        """Load the job table that an earlier omdiscd saved since the last boot."""
        with contextlib.suppress(FileNotFoundError):
            try:
                self.table |= job_table.load()
            except (ValueError, TypeError) as e:
                log.warning("%s is not readable, earlier jobs are forgotten: %s", paths.RUN / job_table.FILE, e)
        self.sweep()

    def sweep(self) -> None:
        """Forget jobs that have ended."""
        gone = [p for p, j in self.table.items() if not runs(j.pid, j.start) and not self.mover.guests.agent(p)]
        for p in gone:
            del self.table[p]
        if gone:
            self._save()

    def _save(self) -> None:
        job_table.save(self.table)

    def register(self, job: Job) -> None:
        """Add or replace a job."""
        self.table[job.pid] = job
        self.added.set()
        self._save()

    def changed(self) -> None:
        """Save the job table after a job's flags were changed."""
        self._save()

    def of(self, pid: int, ancestors: list[int]) -> Job | None:
        """Return the job of process ``pid`` or of its nearest ancestor that is one, or None."""
        return next((self.table[p] for p in (pid, *ancestors) if p in self.table), None)

    def rows(self, known: set[int]) -> list[GuestState]:
        """Return a ``mosps`` row for each local job without an agent. ``known`` has the PIDs that have one."""
        me = self._me().name
        out = []
        for j in self.table.values():
            p = self.mover.sampler.table.processes.get(j.pid)
            if j.pid in known or p is None or p.start != j.start:
                continue
            state = "stopped" if p.state in "tT" else "running"
            out.append(
                GuestState("job", j.pid, me, me, state, 0, j.locked or j.home, [], p.cpu_s, p.rss, j.uid, p.comm, j.start, host_pid=j.pid)
            )
        return out

    async def run(self) -> None:
        """Periodically move jobs that need checkpoints, but failed to start in a cell, into a cell on this node."""
        waited: dict[int, int] = {}
        while True:
            await beat(_UNSAVED_S)
            unsaved = [j for j in self.table.values() if j.save_s and runs(j.pid, j.start) and not self.mover.guests.agent(j.pid)]
            waited = {j.pid: waited.get(j.pid, 0) + 1 for j in unsaved if j.pid not in self._held}
            for pid, looks in waited.items():
                if (looks in (2, 4, 8) or looks % 30 == 0) and pid not in self.mover.active:
                    await self._into_cell(pid, report=looks == 2)

    async def _into_cell(self, pid: int, *, report: bool) -> None:
        try:
            if (s := self.mover.subject(pid)).link is None:
                await self.mover.move(s, self._me(), reason="for its checkpoints")
        except MigError as e:
            if report:
                self.events.add("checkpoint", pid=pid, home=self._me().name, outcome="failed", error=e.message, reason="; ".join(e.reasons))

    # -- starting elsewhere -------------------------------------------------------------------------------------------------------

    async def start(self, job: Job, to: NodeInfo, offer: int = -1) -> None:
        """Start ``job`` on ``to`` in the background, and return when its ``mosrun`` may go on.

        That is a start by exec if ``mosrun`` offers it with the descriptor ``offer``, and else a move before the first instruction.
        Raises :class:`CannotMove`, leaving the job untouched.
        """
        await self.spawner.ready()
        link = starter.take_link(job.pid, offer) if offer >= 0 and to.starts and not job.save_s else None
        if link is not None:
            self._track(self._start_by_exec(job.pid, to, link, _CHOSEN))
            return
        lock = TreeLock()
        try:
            lock.acquire(job.pid, is_held=True)
            work = await self._hold(job, to, lock)
        except BaseException as e:
            lock.release()
            if job.save_s or not isinstance(e, Overlap):  # as a part of its ancestor's guest, it would get no checkpoints
                raise
            self._report_at_home(job.pid, to, e)
        else:
            self._track(work)

    async def start_step(self, pid: int, to: NodeInfo, link: socket.socket, reason: str) -> bool:
        """Start the descendant of a job that offers ``link`` on ``to``, and return whether it has arrived."""
        return bool(await self._track(self._start_by_exec(pid, to, link, reason, auto=True)))

    def _track(self, start: Awaitable[Any]) -> asyncio.Future[Any]:
        self._tasks.add(task := asyncio.ensure_future(start))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _start_by_exec(self, pid: int, to: NodeInfo, link: socket.socket, reason: str, *, auto: bool = False) -> bool:
        with link:
            try:
                await self.mover.move(subject := self.mover.subject(pid), to, reason=reason, auto=auto, starter=link)
                log.info("job %d (%s) started on %s", pid, subject.comm, to.name)
                return True
            except OutcomeUnknown as e:
                log.error("job %d: %s", pid, e)  # its agent resolves that
            except (MigError, OSError) as e:
                if await _release(link, failed_start.message(pid, to.name, _reason(e))):
                    self._report_at_home(pid, to, e)
                else:
                    log.warning("job %d has ended during its start: %s", pid, e)
        return False

    def _report_at_home(self, pid: int, to: NodeInfo, e: MigError | OSError) -> None:
        log.warning("job %d starts at home: %s", pid, e)
        self.events.add("job", pid=pid, home=self._me().name, to=to.name, outcome="starts at home", reason=_reason(e))

    async def _hold(self, job: Job, to: NodeInfo, lock: TreeLock) -> Awaitable[None]:
        """Attach a holder that freezes ``job`` at its exec, and return the work that moves it then, and releases ``lock``."""
        with contextlib.suppress(ProcessLookupError):  # the holder reports that
            if tracer := procfs.status(job.pid).tracer:
                why = f"it is being traced by {procfs.comm(tracer)} ({tracer}): put mosrun before that command, or use mosrun -h"
                raise CannotMove("the job cannot be held at its start, and was not started", reasons=[why])
        group = hierarchies.captured(job.pid)
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        with theirs:
            args = ["--pid", str(job.pid), "--cgroup", str(group), "--fd", str(theirs.fileno())]
            child = self.spawner.start("omdiscd.guests.holder", args, paths.LOGS / f"holder-{job.pid}.log", (theirs.fileno(),))
        reader, writer = await asyncio.open_connection(sock=ours)
        try:
            await _expect(reader, b"R", timeouts.HOLDER())
        except MigError:
            writer.close()
            if child in self.spawner.pids:
                os.kill(child, signal.SIGKILL)  # it has not ended, so the pid is its own; the kernel detaches it from the job
            await asyncio.to_thread(release, Cgroup(group))
            raise
        return self._send_away(job, to, Cgroup(group), child, reader, writer, lock)

    async def _send_away(
        self, job: Job, to: NodeInfo, group: Cgroup, holder: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, lock: TreeLock
    ) -> None:
        given, terminal = False, -1
        self._held.add(job.pid)

        def hand_over() -> None:
            # Until now the holder releases the job if omdiscd dies; from now on the agent's journal decides.
            nonlocal given
            if not given:
                writer.write(b"D")
            given = True

        try:
            await _expect(reader, b"H", timeouts.EXEC())
            if not job.quiet and to.id != self._me().id:  # now, because a short job exits before we hear of its rollback
                terminal = await asyncio.to_thread(failed_start.open_terminal, job.pid)
            frozen = "" if procfs.children(job.pid) else str(group.path)
            if not frozen:  # its children, as of `> >(tee log)`, are running programs, so the tree needs an ordinary move
                given = True
                writer.write_eof()
                try:
                    await asyncio.wait_for(reader.read(), timeouts.HOLDER())
                except TimeoutError:
                    raise CannotMove("the helper that held the job at its start did not release it; it stays at home") from None
                lock.release()

            async def taken_over(step: str, text: str) -> None:
                if step != STARTING:
                    hand_over()

            subject = self.mover.subject(job.pid)
            await self.mover.move(subject, to, reason=_CHOSEN, frozen=frozen, progress=taken_over)
            hand_over()
            log.info("job %d (%s) started on %s", job.pid, subject.comm, to.name)
        except OutcomeUnknown as e:
            hand_over()  # it must stay frozen: its copy may run
            log.error("job %d: %s", job.pid, e)
        except (MigError, OSError) as e:
            self._report_at_home(job.pid, to, e)
            if terminal >= 0:
                with contextlib.suppress(OSError):  # it is full or hung up; the event remains
                    write_all(terminal, failed_start.message(job.pid, to.name, _reason(e)))
            if holder in self.spawner.pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(holder, signal.SIGKILL)
            await asyncio.to_thread(release, group)
        finally:
            lock.release()
            self._held.discard(job.pid)
            writer.close()
            if terminal >= 0:
                os.close(terminal)


def _reason(e: MigError | OSError) -> str:
    return "; ".join(getattr(e, "reasons", [])) or str(e)


async def _release(link: socket.socket, message: bytes) -> bool:
    """Tell the ``mosrun`` behind ``link`` that its start has failed, and return whether it runs the program here instead of dying."""
    try:
        link.send(exit_packet(signal.SIGKILL) + message)  # atomic: a packet; a process that has become the deputy understands it too
        async with asyncio.timeout(timeouts.LOCAL()):
            while (packet := await asyncio.get_running_loop().sock_recv(link, MAX_PACKET)) not in (b"", starter.RUNS_HERE):
                pass  # its arguments, if no agent has read them
        return bool(packet)
    except TimeoutError:
        return True  # it is stopped
    except ConnectionError:
        return False


async def _expect(reader: asyncio.StreamReader, letter: bytes, timeout: float) -> None:
    try:
        line = await asyncio.wait_for(reader.readline(), timeout)
    except TimeoutError:
        raise CannotMove("the job did not call exec in time; it stays at home") from None
    if line[:1] != letter:
        raise CannotMove("the job could not be held at its start; it stays at home", reasons=[line[1:].decode(errors="replace").strip()])
