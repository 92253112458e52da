"""The destination's side of a move: restore the process in the cell that :mod:`.preparing` has set up, and resume it after GO.

This is the destination's half of the guarantee that at most one copy runs. The restored copy waits in a frozen cgroup (the barrier)
until GO. Anything else (EOF, an error, another message) kills the copy and leaves a tombstone in the journal, so it can never start
late.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import time
from functools import partial

from mig import eventloop, paths, wire
from mig.cell import agent_link, wall_clock
from mig.cell.guest import Guest
from mig.cell.lease import Lease
from mig.cell.namespaces import launch
from mig.cell.older_home import take_carried
from mig.cell.preparing import PreparingKeeper
from mig.cell.resources import databases
from mig.cell.resources.output_order import OutputOrder
from mig.cell.resources.services import Services
from mig.cell.restore import dropped_locks, file_offsets
from mig.cell.restore.file_offsets import SharedOffsets
from mig.cell.restore.home_locks import HomeLocks
from mig.cpu import features
from mig.cpu.features import Abilities
from mig.cpu.programs import FeatureTracker, together
from mig.criu import file_offsets as criu_offsets
from mig.criu import images, io_uring, large_areas, layout, opened_paths, pipe_data, warmup
from mig.criu.file_offsets import Mark
from mig.criu.process_attrs import Settings
from mig.criu.validate import objections
from mig.deputy.restart_syscalls import make_interruptible
from mig.errors import MigError
from mig.faults import Fault, reach
from mig.homefs import ioctls
from mig.kernel import as_owner, priority, procfs, robust
from mig.messages import cell_setup, departure, home
from mig.messages.message import read
from mig.messages.migration import Ahead, Connections, Fill, Filled, Go, Images, LookedUp, LookUp, Prepared, Ready
from mig.messages.start import Start
from mig.migration.journal import RUNNING
from mig.migration.peer import RESTORES, receive_images
from mig.network import drops, plain, socket_state, sockets
from mig.sandbox.view import View

log = logging.getLogger(__name__)


class DestinationKeeper(PreparingKeeper):
    """The part of a keeper that acts as the destination of a move."""

    async def _receive_guest(self) -> None:
        """Report the cell as prepared, restore the guest up to the barrier, and resume it when the source sends GO."""
        cell, start = self.prepared.cell, self.request.start
        if self.mode == "remote" and self.facts.semaphores:
            tmpfs = f"/proc/{cell.init_pid}/root{paths.CELL_SHM}"
            cell.guest_cgroup = self.semaphores.make_placeholders(len(self.facts.semaphores), tmpfs, cell.guest_cgroup)
        self._lease = Lease(cell.guest_cgroup, self._clocks[0], lambda: self.held or self._frozen or self.tracers.opens.forbid_thaw)
        shim = start is None and not layout.shim_problem()
        # The source may name arbitrary connections only if the cell has its own network namespace, whose traffic home filters.
        self._connects = shim and self.network.is_homes
        prepared = Prepared(
            took_ms=round(self.prepared.took_ms, 1), no_pager=self.memory.no_pager, restores=RESTORES, network=self._no_network,
            rings=io_uring.places(), shares=shim, looks_up=self.mode == "remote", connects=self._connects, device=self.prepared.device,
            pins=True, shm=True, starts=start is not None, takes_prefixes=True,
        )  # fmt: skip
        tracing = asyncio.ensure_future(self._start_tracers())
        await self._send(prepared)
        helpers = procfs.tree(os.getpid())
        head, locks, marks, ready = await (self._restore(tracing) if start is None else self._launch(start))
        if self.prepared.files is not None:
            self._holds_files = True  # first: see RunningKeeper._watch_files
            self.prepared.files.hold()
        await self.memory.restored()
        cell.guest_cgroup.freeze()  # the barrier: the guest and CRIU stay frozen even if another process dies
        self._guest = Guest(cell, max(self.facts.cpu_s, self.request.cpu_s or 0.0, head.cpu_s or 0.0))
        if self._internal is not None:
            self._internal.release()
        if rests := [socket_state.Rest.from_map(r) for r in head.sockets]:
            socket_state.apply(rests, pids := {n: p for p, n in self._guest.numbers().items()})
            for r in rests:
                if (r.backlog is not None or r.unread) and r.pid in pids:
                    self.buffers.add(pids[r.pid], r.fd, r.backlog)
            self.buffers.before_release(None)  # at home, datagrams to an ephemeral port reach the copy from now on
            self.notices += [home.Notice(kind="network", text=r.warning, prints=True) for r in rests if r.warning]
        if not head.keeps_datagrams and start is None and self.facts.connected and sockets.has_udp(self.guest.pids()):
            self.network.warn(drops.OLDER_NODE)
        if self.memory.must_install and not self.memory.expects_fill:
            await self._fill_unasked()
        if head.lacking and self.settings.has_futexes:
            await asyncio.to_thread(self.settings.fault_in_futexes, self.guest.pids())
        self.notices += await wall_clock.catch_up(head.realtime, self.node.name)
        if not (has_run := self.facts.uses != features.NOTHING.text):  # before the commit: it may read the whole program from home
            await self.tracers.cpus.before_start(self.settings, self.guest.pid)
        await reach(Fault.AT_BARRIER)
        await self._send(ready)
        # While the source commits: steps that cannot fail unless the connection to home does.
        self._home_cgroups.restored(cell.restored)
        self.settings.apply(self.guest.pids(), at_home=self.home.id == self.node.id, trusted=self.agreed.root_allowed)
        self.tracers.cpus.begin(self.settings, self.guest.pids() if has_run else (), at_home=self.home.id == self.node.id)
        if self.prepared.start_times is not None:
            self.prepared.start_times.tell(self.settings.starts())
        self._note_cpu({int(p): str(text) for p, text in head.uses.items()})
        await tracing
        self.tracers.on_restored(self._guest, self.request, self.settings)
        bind = self.mode == "remote"
        self.positions = SharedOffsets(self.facts.shared_files, self.guest.pids(), marks, bind=bind, queries=self.tracers.offset_queries)
        if self._served >= 0 and self.agreed.root_allowed and start is None:  # only an ordinary user's job starts by exec
            ioctls.hello(self.prepared.root, self.prepared.device, self.facts.device, restored=True)
        self.services = Services(self.prepared.root, partial(agent_link.connect, self.home, self.request), self.proxies, self.guest)
        if bind and self.request.syncs_output:
            self.proxies.order = OutputOrder(self._must_hurry, has_moved=self.request.nmigs > 1, is_root=0 in self.agreed.uids)
            if self.network.is_homes and self.tracers.binds is not None:
                self.proxies.order.hold_for(self.network.first_port, self.tracers.binds.successes)
        self.tracers.syncs.agent = self.agent if self.request.syncs else None
        arrived = self.facts.tree[1:] if self.request.nmigs > 1 else ()
        self.pid_barrier.start(cell.init_pid, self.agent if self.request.shows_children else None, arrived, self.tracers.syncs)
        self.proxies.start(self.guest, cell.tty_masters)  # terminals are as CRIU set them; nothing flows before home attaches
        self.proxies.watch_polls(self.tracers.polls)
        if self.older_home is not None:
            await self.older_home.stderr.open(self.proxies, self.facts.pid, self.guest.pid, self._on_stderr_closed)
        if (word := await wire.arecv(self.conn)).get("op") == Fill.op:
            word = await self._fill()
        go = self._expect(word, Go)
        await reach(Fault.BEFORE_RUNNING)
        if self.buffers:
            counts = self.request.counts_packets
            self.buffers.before_release((await self.agent.talk(departure.AskPackets(), departure.Packets)).waiting if counts else None)
        if self.request.leased:
            await self._lease.begin(self.agent)
        cell.check()
        self.watchers.listen()  # omdiscd can find the guest before it runs
        self.journal.write(RUNNING)  # accepted: the move can no longer be aborted
        self.network.go()  # before home is notified and sends its queued packets
        cell.dismiss()
        await self.tell_agent(home.Accepted(unconfirmed=go.unconfirmed))  # before the guest can have side effects
        await reach(Fault.BEFORE_THAW)
        databases.watch(self._databases, self.guest.pids(), self.doubts.append)
        locks.take(self.guest.pids())
        self.tracers.restored_mappings.find(self.guest.pids(), device := self.prepared.files.device if self.prepared.files else 0)
        dropped = dropped_locks.find(str(self.work / "img"), self.guest.pids, device)
        signalled = self.guest.with_signals()
        inside = signalled or self.settings.inner or locks.inner or dropped or self.semaphores.is_traced
        cell.thaw_criu() if inside else cell.guest_cgroup.thaw()
        await self.memory.push()
        await cell.released()
        if inside:
            make_interruptible(t for p in signalled for t in self.guest.rewound_threads(p, str(self.work / "img")))
            locks.take_inside(self.guest.pids())
            locks.lost += dropped_locks.retake(dropped)
            self.semaphores.trace()
            self.settings.apply_inside(self.guest.pids(), cell.guest_cgroup.thaw, self.semaphores.hand_over)
        locks.close()
        self.doubts += [f"{lost}, so another process may have used the file meanwhile" for lost in locks.lost]
        if locks.warning:
            self.notices.append(home.Notice(kind="error", text=locks.warning, prints=True))
        await self._answer_go(self.guest.pid, helpers)

    async def _start_tracers(self) -> None:
        await reach(Fault.BEFORE_TRACING)
        await asyncio.to_thread(self.tracers.start, self.node, self.prepared, self.request, self.children, self.tell_agent)

    async def _restore(self, tracing: asyncio.Future[None]) -> tuple[Images, HomeLocks, dict[int, Mark], Ready]:
        """Receive the images and restore them. Return their header, the guest's locks and shared files, and the report for the source."""
        cell, img = self.prepared.cell, str(self.work / "img")
        self._warm_up(img)
        in_cell = cell.processes()
        root = View(*cell.sandbox_fds[:2]).path if self._view >= 0 else f"/proc/{cell.init_pid}/root"
        head = self._expect(await self._before_images(root, in_cell), Images)
        if head.connections != cell.connections:
            raise wire.WireError(f"{cell.connections} connections have come, and the images lack {head.connections}")
        t0 = time.monotonic()
        priority.group_high(in_cell)
        await receive_images(self.conn, head.files, img)
        t1 = time.monotonic()
        await self._validate_images()
        t2 = time.monotonic()
        if self.prepared.needs_lookup:
            self.prepared.look_up([*layout.OWN_FILES, *(f.name for f in images.list_files(img))])
        await reach(Fault.BEFORE_RESTORE)
        rest = {int(k): bytes(v) for k, v in head.rest.items()}
        self.notices += take_carried(rest)
        self.settings = Settings.from_wire(head.settings)
        if lazy := await self.memory.lay_out(head.lacking, self._memory_lost):
            images.no_huge_pages(self.work / "img")
            self.memory.must_install = images.has_memory_file(img)
        large_areas.adjust(img)
        locks = await self._home_locks()
        alternatives = self.proxies.settle(rest, await self._busy_outputs())
        pipe_data.list_awaiting(img)
        if self._internal is not None:
            self._internal.note((local, remote) for protocol, local, remote in opened_paths.sockets(img) if protocol == "tcp" and remote[1])
            self._internal.pin()
        marks = await self._shared_positions(img) if self.facts.shared_files else {}
        shared = self.shared.whole(head.shared) | self.semaphores.for_restore()
        while self.tracers.parent_death is None and not tracing.done():  # it has to see CRIU set the guest's parent-death signal
            await asyncio.sleep(0.001)
        await reach(Fault.BEFORE_CRIU)
        await cell.restore(alternatives, lazy=lazy, shared=shared, same_mapped=head.same_mapped)
        self.shared.close()
        return head, locks, marks, Ready(images_ms=round((t1 - t0) * 1e3, 1), restore_ms=round((time.monotonic() - t2) * 1e3, 1))

    async def _launch(self, start: Start) -> tuple[Images, HomeLocks, dict[int, Mark], Ready]:
        """Start the guest by exec, and return the same as :meth:`_restore`."""
        if reasons := launch.objections(start, self.facts) if self.home.id != self.node.id else ["it is at home"]:
            raise MigError(f"{self.node.name} does not start what it was sent: it is not what was agreed", reasons=reasons)
        priority.group_high(self.prepared.cell.processes())
        await reach(Fault.BEFORE_RESTORE)
        self.settings = Settings.from_wire(start.settings)
        self.proxies.settle(start.prefixes, ())
        await self.prepared.cell.launch(start, self.withheld.without(self.facts.groups or ()))
        return Images(files=[], realtime=start.realtime), HomeLocks(), launch.marks(start, self.facts.pid), Ready()

    def _must_hurry(self) -> bool:
        """Return whether a move, checkpoint, freeze or stop waits for the guest."""
        raise NotImplementedError

    def _on_stderr_closed(self) -> None:
        """Handle the close of the standard error of a guest that has an older home."""
        raise NotImplementedError

    async def _shared_positions(self, img: str) -> dict[int, Mark]:
        """Prepare the restore of open files that share their offset with processes at home, and return their marks by index."""
        if self.mode == "remote":
            return await asyncio.to_thread(file_offsets.prepare, img, self.prepared.root, self._served)
        found = {i: m for i, m in criu_offsets.marks(img).items() if i in self._descriptions}
        self.prepared.cell.share({i: self._descriptions[i] for i in found})
        while self._descriptions:
            os.close(self._descriptions.popitem()[1])
        return found

    def _warm_up(self, beside: str) -> None:
        """Run the image checks on dummy images so that they are fast during the pause. See :mod:`mig.criu.warmup`."""
        with contextlib.suppress(OSError), warmup.images(beside) as img:  # if the disk is full, receiving the images fails too
            objections(img, self.agreed)
            Settings.from_wire([{"tid": warmup.PID}]).starts()

    async def _before_images(self, root: str, in_cell: list[int]) -> wire.Map:
        """Handle the source's messages that precede the images (shared memory, name lookups, connections), and return the first other
        one.
        """
        while True:
            match read(word := await wire.arecv(self.conn), Ahead, LookUp, Connections):
                case Ahead() as part:
                    await self.shared.take(self.conn, part, root)
                case LookUp(names=names, mapped=mapped):
                    await asyncio.to_thread(self.prepared.look_up_now, [*layout.OWN_FILES, *names])
                    if self.mode == "remote" and self.request.opens_ahead:
                        await self.prepared.cell.open(mapped)
                    await self._send(LookedUp())
                case Connections(each=each) if self._connects:
                    priority.group_high(in_cell)
                    await self.prepared.cell.connect(each)
                    if self._internal is not None:
                        self._internal.note((c.local, c.remote) for c in map(plain.Saved._make, each))
                case _:
                    return word

    def _note_cpu(self, brought: dict[int, str]) -> None:
        """Start tracking the CPU features that the restored guest may use: those it ``brought``, and those it can detect here."""
        if (cpu := features.here()) is not None:
            # An older source reports no features; it only sends guests to an identical CPU.
            all_of_it = Abilities.from_text(self.facts.uses) or cpu.started
            self._cpu_tracker = FeatureTracker(cpu)
            self._cpu_tracker.arrived({p: Abilities.from_text(brought.get(n, "")) or all_of_it for p, n in self.guest.numbers().items()})
            self.used()

    def uses(self) -> dict[int, Abilities]:
        """Return the CPU features that each guest process may be using, by PID. Empty if that cannot be determined."""
        return self._cpu_tracker.uses(self.guest.pids()) if self._cpu_tracker is not None else {}

    def used(self) -> str:
        """Return the CPU features that the whole guest may be using, in text form, and update the status row. "" if unknown."""
        if uses := self.uses():
            self.row.uses = together(uses).text
        return self.row.uses

    async def _home_locks(self) -> HomeLocks:
        """Return the locks that the guest takes over from the file server when it returns home. Empty on any other move."""
        img = str(self.work / "img")
        if self.mode != "home" or not images.locks(img):
            return HomeLocks()
        return HomeLocks(img, (await self.agent.talk(departure.AskLocks(), departure.Locks)).locks, as_owner.of(self.facts))

    async def _fill(self) -> wire.Map:
        """Fetch all memory while the copy waits at the barrier. Return the source's next message, which may cut the fetch short."""
        word = asyncio.ensure_future(wire.arecv(self.conn))
        if await self.memory.fill(word):
            await self._send(Filled())
        return await word

    async def _fill_unasked(self) -> None:
        """Fetch all memory within the restore, for a source that is older or has chosen its mode before the guest needed that."""
        given_up = asyncio.ensure_future(eventloop.readable(self.conn.fileno()))
        try:
            if not await self.memory.fill(given_up):
                raise wire.WireError("the move has ended while its memory was being fetched")
        finally:
            given_up.cancel()
            await asyncio.wait([given_up])

    async def _validate_images(self) -> None:
        """Validate the images against the admitted request before CRIU reads them. Raises :class:`MigError` on a mismatch."""
        reasons = objections(self.work / "img", self.agreed)
        if self.mode == "home" and not reasons and not self.agreed.root_allowed:
            reasons = await self.agent.refused(self.work / "img")
        if reasons:
            raise MigError(f"{self.node.name} does not restore what it was sent: it is not what was agreed", reasons=reasons)
        self.withheld.take(self.work / "img")

    def _memory_lost(self, why: str) -> None:
        """Kill the guest because its missing pages can never arrive, and it would read zeros in their place."""
        if self.over.is_set() or self._prepared is None:
            return
        if self.row.state == "moving" and not self.row.host_pid:
            log.error("before the resume: %s", why)
            with contextlib.suppress(OSError):
                self.conn.shutdown(socket.SHUT_RDWR)  # unlike a close, this ends a wait for GO
            self._prepared.end()  # this fails the restore or the barrier, which aborts the move
            return
        log.error("memory is lost: %s; killing the guest", why)
        self._tasks.spawn(self._report_lost(why))

    async def _busy_outputs(self) -> list[int]:
        """At home, return the IDs of outputs for which the agent still buffers bytes for a slow reader.

        The request also gives the agent the unread data of the guest's named pipes.
        """
        if self.mode != "home":
            return []
        img = str(self.work / "img")
        answer = await self.agent.talk(cell_setup.AskBusy(unread=pipe_data.unread(img), img=img), cell_setup.Busy)
        self.shared.take_originals(img, answer.originals)
        self._databases = answer.databases
        return answer.busy

    def _kill_copy(self) -> None:
        try:
            for pid in self._guest.pids() if self._guest is not None else ():  # its robust mutexes stay locked for the original
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    robust.empty(pid, robust.in_use(pid))
            if self.mode == "home" and self._guest is not None:  # its connections continue elsewhere
                for s in sockets.of_tree(self._guest.pids()).values():
                    s.silence()
        finally:
            if self._prepared is not None:
                self._prepared.end()
