"""A keeper's watch over its running guest: stops, exit, survivors and the loss of home's files."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import signal
import socket
import threading
import time
from functools import partial

from mig import job_stderr, timeouts
from mig.agent.termination.exit_report import STDERR_LINGER_S
from mig.cell import agent_link, late_stops, older_home, survivors
from mig.cell.children.direct_signals import DirectSignals
from mig.cell.criu_crash import CriuCrash
from mig.cell.namespaces.cell import Exited, Stopped
from mig.cell.reporting import ReportingKeeper
from mig.cell.signal_confirmations import SignalConfirmations
from mig.cell.survivors import Survivors
from mig.deputy import short_writes
from mig.errors import MoveFailed
from mig.faults import Fault, reach
from mig.homefs.client import mount, pending
from mig.kernel import priority, procfs, reserve
from mig.messages import cell_setup, departure, home
from mig.messages.children import Origin
from mig.messages.migration import HomesPart, KeepersRequest
from mig.migration import workdir
from mig.migration.machine import Source, State
from mig.model import NodeInfo
from mig.os_errors import failure
from mig.tasks import lasting

log = logging.getLogger(__name__)

_STOPS = (signal.SIGSTOP, signal.SIGTSTP)


class RunningKeeper(ReportingKeeper):
    """The part of a keeper that follows its running guest."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        super().__init__(conn, request, node)
        self._departure: Source | None = None
        """The state machine of the present or last move of the whole guest."""
        self._without_files = False
        self._kept, self._has_arrived = threading.Event(), asyncio.Event()
        self._has_exited = self._is_stop_held = self._has_parent_exited = False
        self._stop_signal, self._has_sigcont = 0, False
        """The signal of the root's reported stop, until that ends; and whether home has sent a SIGCONT since the last such stop."""
        self._expects_stop = False
        """Whether the next stop is not the root's own doing: home has sent it, or the root has arrived stopped."""
        self._unwatch = os.eventfd(0, os.EFD_CLOEXEC)
        self.parked: mount.FuseMount | None = None
        """The mount of home's files, if the guest has exited and the next one may use it (:mod:`mig.standby`)."""
        self._survivors: Survivors | None = None
        self._direct_signals = DirectSignals(lambda warning: self.guest.warnings.append(warning))
        self._confirmations = SignalConfirmations(lambda: agent_link.connect(self.home, self.request, kind="signals"))
        self.criu_crash = CriuCrash(lambda: self._lease.given, lambda: self.prepared.cell.begin_kill())

    async def _receive_guest(self) -> None:
        if self.prepared.files is not None:  # now, when a node that can start no thread may still refuse the guest
            threading.Thread(target=self._watch_files, args=(self.prepared.files, asyncio.get_running_loop()), daemon=True).start()
        if self.home.id == self.node.id:
            self._tasks.spawn(self._record_direct_signals())
        await super()._receive_guest()
        if self.late_signals:
            late_stops.deliver(self.late_signals, self.guest.numbers())
        self._has_arrived.set()

    async def _record_direct_signals(self) -> None:
        await asyncio.to_thread(self._direct_signals.start)
        await self._has_arrived.wait()
        await self._direct_signals.follow_root(self.guest.pid)

    async def _read_agent(self) -> None:
        """Handle the home agent's messages until it is gone."""
        raise NotImplementedError

    def _on_stderr_closed(self) -> None:
        if self.older_home is not None:
            self._tasks.spawn(self._close_stderr(self.older_home))

    async def _close_stderr(self, older: older_home.OlderHome) -> None:
        """Print the warnings so far after a moment, and end the pipe. GNU programs close their standard error just before they exit."""
        await asyncio.sleep(STDERR_LINGER_S)
        if older.stderr.is_closing and not self.guest.ends():
            await older.print_early()
            older.stderr.end_pipe()

    async def _supervise(self) -> None:
        self.guest.on_resume()
        self._expects_stop = procfs.state(self.guest.pid) == "T"
        self.row.state, self.row.host_pid, self.row.since = "running", self.guest.pid, time.time()
        if self.request.root_group is not None:
            self._survivors = Survivors(self.guest, self.proxies, self.request.root_group, self.facts.uid)
        self.row.hold_until, self.row.is_checkpointed = self.row.since + self.request.hold_s, bool(self.request.saves)
        if self.positions is not None:
            self._tasks.spawn(asyncio.to_thread(self.positions.park))
        away = self.mode == "remote"  # home's questions about mapped memory, and its orders about its sockets
        proxied = sorted(self.proxies.proxied)
        await self._ping()
        runs = home.Running(
            host_pid=self.guest.pid, proxied=proxied, answers=away, offers=away, saves=away or None, origins=True,
            no_network=self._no_network or None, orders_output=True, rescans=True, keeps_datagrams=True, prints=True, holds_opens=True,
            confirms_signals=True,
        )  # fmt: skip
        await self.tell_agent(runs)
        for notice in self.notices:
            await self.tell_agent(notice)
        await self._report_skew(self.agent.wall_skew_ns)
        self._tasks.supervise(self._lease.watch)
        if self.request.start is None:
            self._tasks.spawn(self.tracers.on_resumed(self.guest))
        self._tasks.spawn(self.tracers.cpu_clocks.watch(self.prepared.cell.restored, self.guest.earlier_cpu_s))
        self._tasks.spawn(lasting(partial(self.tracers.cpus.run, self.guest.pids)))
        self._tasks.supervise(self.tracers.native_builds.run)
        self.network.begin(self.tell_agent, self.tracers.binds, self.guest.pids, has_sockets=self.facts.connected)
        self.children.on_root_name = self._rename
        self.children.start(self.guest, self.tell_agent, lambda: self.held or self.holding, self.proxies.order)
        self._tasks.spawn(lasting(self.children.run, 1.0))
        self._tasks.spawn(lasting(self.relatives.run, 1.0))
        self._tasks.spawn(self._read_agent())
        self._tasks.spawn(self.semaphores.run())
        self.memory.news()  # what was fetched before it ran
        self.watchers.start()
        self._tasks.spawn(self._guest_events())
        self._kept.set()
        self._tasks.spawn(self._await_source_ack())
        self._tasks.spawn(self._finish_arrival())
        self._tasks.spawn(lasting(self._report, 1.0))
        self._tasks.supervise(self._home_cgroups.sentinel.watch)
        if self.host_cgroups is not None:
            self._tasks.spawn(lasting(self._enforce_limits, 1.0))
        self._tasks.spawn(self.network.watch())
        self._tasks.supervise(self._confirmations.run)
        self._tasks.supervise(partial(self.tracers.restored_mappings.run, self.guest.pids, self.guest.warnings.append))
        self._tasks.spawn(lasting(self.buffers.run, 1.0))
        if away:
            self._tasks.spawn(lasting(self._report_ipc, 1.0))
        if self.tracers.probes is not None:
            self._tasks.supervise(self.tracers.probes.run)
        if self.tracers.parent_death is not None and self.guest.has_root:
            self._tasks.supervise(partial(self.tracers.parent_death.report, self.guest, self.tell_agent))
        if self.tracers.directory_locks is not None:
            self._tasks.supervise(self.tracers.directory_locks.run)
        if self.tracers.watches is not None:
            self._tasks.spawn(lasting(partial(self.tracers.watches.run, self.guest)))
        await self.over.wait()
        self._direct_signals.close()
        self.guest.held_pipes.release()
        self.services.close()
        self.semaphores.close()
        if self._has_exited and self.request.mount is not None and not (self._no_network or self.guest.is_killed):
            os.eventfd_write(self._unwatch, 1)
            self.parked = self.prepared.park()
        else:
            self.prepared.end()

    async def _finish_arrival(self) -> None:
        """Once the guest has all its memory, return the helpers to normal priority and delete the images, which take as much again."""
        await self.memory.wait(0)
        self.tracers.cores.close()
        with contextlib.suppress(OSError):  # the cell has ended
            priority.group_ordinary(self.prepared.cell.own_cgroup.procs())
        if self.request.start is None:
            await asyncio.to_thread(workdir.delete_images, self.work)

    async def _guest_events(self) -> None:
        try:
            await self._follow_guest()
        except Exception as e:  # otherwise home would never learn of its exit
            log.exception("the guest cannot be followed any more")
            error = failure(f"{self.node.name} cannot report its output or its end", e)
            if not (self.over.is_set() or self.holding):
                await self._report_lost("; ".join([error.message, *error.reasons]))

    async def _follow_guest(self) -> None:
        """Report the guest's end to home: its exit when its last process has exited, or its loss."""
        status = await self._follow_root() if self._survivors is None else 0
        if status is not None and self._survivors is not None:
            await self._survivors.follow(self._report_survivors)
            if self.prepared.cell.is_dying() or await self.criu_crash.explains(signal.SIGSEGV):  # their statuses are not known
                status = None
        if self.over.is_set() or self.holding:
            return  # the guest has moved on; only the frozen original has exited
        if status is not None:
            await self.relatives.flush()
            if self.network.bindings is not None:
                self.network.bindings.look()  # for its warnings
            self.buffers.shrink()  # likewise
            if not os.WIFSIGNALED(status):  # else its last access may be waiting for the reader of a pipe
                await self.semaphores.drain()
            await self.services.finish()
            if self.older_home is None:
                await self.proxies.finish()
            if self.proxies.order is not None:
                await self.proxies.order.wait_for_killed_parts()
            if self.mode == "remote" and not self.proxies.has_channels:  # else home has to acknowledge their end
                await self.agent.sync()  # the timeouts below must not expire in an outage
            at = await self._last_positions(closes=self.older_home is None)
            if self.mode == "remote" and not pending.munmap_waits():
                await self._wait_for_write_back()
            await self.tracers.size_limits.check()
            if self.tracers.watches is not None:
                await self.tracers.watches.finish()
            if left := self.ipc.created():
                await self.tell_agent(home.IpcObjects(objects=left, final=True))
            await self.network.drain(self.proxies.order, is_killed=os.WIFSIGNALED(status))
            await short_writes.wait_for_background()  # for its warnings
            await self._send_stats()
            if self.older_home is not None:
                status = await self.older_home.print_at_exit(status)
                await self.proxies.finish()
                at = await self._last_positions(closes=True)  # after the warnings in a file
            await reach(Fault.BEFORE_EXIT)
            self._has_exited = True  # first: home may close its connections before this task runs again
            await self.tell_agent(home.Exit(status=status, positions=at, unaware=self.proxies.unaware(), aware=self.proxies.aware()))
            if self.mode == "remote":  # a closed connection is not resumed, and a reset discards what is still unsent
                await self.agent.sync()
            self.over.set()
        elif not self._without_files:
            name, crashed = self.node.name, self.criu_crash.possible
            why = f"CRIU died on {name} while dumping it" if crashed else f"its cell on {name} was killed"
            await self._report_lost(self.criu_crash.injector_killed() or why)

    async def _last_positions(self, *, closes: bool) -> dict[int, int]:
        return await asyncio.to_thread(self.positions.read, closes=closes) if self.positions is not None else {}

    async def _follow_root(self) -> int | None:
        """Report the root's stops until it exits, and return its wait status; None if it was lost or has moved on."""
        async for e in self.prepared.cell.events():
            match e:
                case Exited(status=status):
                    if self.over.is_set() or self.holding or await self.criu_crash.explains(status):
                        break
                    await reserve.wait_for_descriptors(timeouts.OUTPUT())
                    if await survivors.any_left(self.guest):
                        if self.prepared.cell.is_dying():
                            break
                        await self._report_root_exit(status)
                    return status
                case Stopped(sig=sig):
                    is_own = self.row.state == "running" and sig in _STOPS and not self._expects_stop
                    self.row.state, self._expects_stop = "stopped", False
                    if is_own:
                        await self._deliver_output()
                    await self._report_stop(sig)
                case _:
                    self.row.state, self._stop_signal = "running", 0
                    await self.tell_agent(home.Continued(serial=self.children.serial))
        return None

    async def _report_stop(self, sig: int) -> None:
        """Report the root's stop, as outdated if home's SIGCONT has overtaken the cell's event. During a dump its state tells nothing."""
        is_over = self._has_sigcont and not self.held and procfs.state(procfs.live_thread(self.guest.pid)) in ("R", "S", "D")
        if not is_over:
            self._stop_signal, self._has_sigcont = sig, False
        await self.tell_agent(home.Stopped(sig=sig, serial=-1 if is_over else self.children.serial))

    def _must_hurry(self) -> bool:
        is_stopped = self.row.state == "stopped" and not self._is_stop_held
        return self.held or is_stopped or self.row.state == "moving" or self.prepared.cell.guest_cgroup.is_freeze_requested()

    async def _deliver_output(self) -> None:
        """Wait until the output of a root that has stopped itself is in the shared pipes: its parent may take the stop for its turn."""
        if self.proxies.order is not None and (barrier := self.proxies.order.barrier()) is not None:
            self._is_stop_held = True
            await asyncio.wait([barrier])
            self._is_stop_held = False

    async def _report_root_exit(self, status: int) -> None:
        """Tell home that the root has exited before other processes, after the root's output."""
        if not self.request.survivors:
            why = f"its first process has exited, and its others are killed because its home {self.home.name} runs an older version"
            await self.watchers.event(
                t=time.time(), kind="lost", pid=self.row.pid, comm=self.facts.comm, home=self.home.name, outcome="lost", reason=why
            )
            if self.older_home is not None:
                self.older_home.keep(home.Notice(kind="lost", text=f"{why}; update it", prints=True))
            return
        self._survivors = Survivors(self.guest, self.proxies, None, self.facts.uid)
        self._survivors.elect()
        if self._moving is not None:
            self._moving.cancel("its first process has exited")
        if self.row.state == "stopped":  # it was killed while it was stopped
            self.row.state = "running"
            await self.tell_agent(home.Continued())
        await self.proxies.sync()
        await self.children.flush()
        await self.relatives.flush()
        await self.tracers.size_limits.check()
        await self.send_warnings()
        await self.tell_agent(home.RootExit(status=status))

    def _rename(self, comm: str) -> None:
        if comm != self.row.comm:
            self.row.comm = comm
            self._tasks.spawn(self.watchers.changed())

    async def _report_survivors(self, m: home.Survivors) -> None:
        if not self.holding:
            self.row.host_pid, self.row.comm = self.guest.pid, m.comm
            await self.watchers.changed()
            await self.tell_agent(m)

    async def _print(self, m: home.Print) -> None:
        done = await asyncio.to_thread(job_stderr.warn_through_writer, self.guest.pids(), os.fsdecode(m.path), m.what, m.lines)
        await self.tell_agent(home.Printed(done=done))

    def _take_successor(self, m: home.Successor) -> None:
        """Continue under the PID that the guest has at home after its root's exit."""
        if self._survivors is not None:
            self._survivors.set_root_group(m.root_group)
            self.proxies.report_closes()
            self.row.pid = m.pid
            self.watchers.rename(self.socket_path(m.pid))
            self._tasks.spawn(self.watchers.changed())

    def _signal(self, sig: int, sender: int, origin: Origin | None, *, group: bool) -> None:
        if sig in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            self.network.interrupt_drain()
        if sig in _STOPS:
            self._expects_stop, self._is_stop_held = True, False
        elif sig == signal.SIGCONT:
            self._stop_signal, self._has_sigcont = 0, True
            self._expects_stop &= self.row.state != "stopped"
        if self._survivors is None:
            self.children.signal_root(self.guest, sig, sender, origin, group=group)
        else:
            self._survivors.signal(sig, sender, origin, group=group, may_wait=self._moving is None)

    def _prepare_dump(self, order: departure.Move | departure.Save) -> None:
        """Deliver the signals that are held back. Raises :class:`MoveFailed` if home gave the order before it learnt of the root's exit."""
        self._home_cgroups.sentinel.flush()
        self._direct_signals.flush()
        if self._survivors is not None:
            self._survivors.flush()
        self.guest.held_pipes.release()
        if self._survivors is not None and HomesPart.from_map(order.request).root_group is None:
            raise MoveFailed("its first process has just exited", hint="mosps shows the PID under which the others continue")

    def _check_parent(self, exited: int | None = None) -> None:
        """Let the guest see its parent's exit, if home has reported that now (``exited`` is its PID) or earlier."""
        self._has_parent_exited |= exited == self.facts.ppid
        if self._has_parent_exited and self.guest.has_root and not (self.holding or self._has_exited or self.over.is_set()):
            is_settled = self.row.state == "running" and not (self._moving or self.held)
            self.tracers.parent_exit.apply(self.guest, self.tracers.parent_death, is_settled=is_settled)

    async def _wait_for_write_back(self) -> None:
        try:
            await pending.drain(self.prepared.device)
        except OSError as e:
            what = f"{self.node.name} cannot tell whether its last changes to mapped files have reached home ({e})"
            self.guest.warnings.append(f"{what}; if it writes files through mmap, check them")

    def _watch_files(self, files: mount.FuseMount, loop: asyncio.AbstractEventLoop) -> None:
        """Kill the guest and abort the mount when the connection to home's file server is lost.

        Runs in a thread, and never waits for the event loop before the abort, because that may be blocked on a file.
        """
        if not files.wait_down(self._unwatch):
            os.close(self._unwatch)
            return
        if not self._holds_files:  # the mount aborts itself, which fails the arrival
            return
        self._without_files = True  # first: a rollback that we do not see below sees this
        if (move := self._departure) is not None and (move.committed or move.has_arrived):
            files.release()  # the frozen original stays, because its copy may need its memory
            while move.committed:
                time.sleep(0.05)
            if move.has_arrived:
                return
        self.kill_if_without_files()
        files.release()
        self._kept.wait()
        if not self.over.is_set():
            loop.call_soon_threadsafe(lambda: self._tasks.spawn(self._end_without_files()))

    def kill_if_without_files(self) -> None:
        """Kill the guest if its mount is down. It must not run once that is aborted, because it would take the errors for real ones."""
        if self._without_files:
            try:
                self.prepared.cell.begin_kill()
            except OSError as e:
                if e.errno not in (errno.ENOENT, errno.ENODEV):  # the cell is gone already
                    raise

    async def _end_without_files(self) -> None:
        if self._has_exited:
            return
        if (move := self._moving) is not None:
            move.cancel("home's files cannot be reached any more")
            while move.machine.state is State.COMMITTED:  # a split: the part needs only its GO to live on
                await asyncio.sleep(0.01)
        else:  # an agent that ends the guest stops the file server too, and its order comes before this answer
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.agent.ask(cell_setup.AskClocks(), cell_setup.Clocks), timeouts.NOTICED())
            if self.over.is_set():
                return
        log.error("home's files cannot be reached any more; killing the guest")
        await self._report_lost(f"the connection of {self.node.name} to the files of {self.home.name} has ended")
