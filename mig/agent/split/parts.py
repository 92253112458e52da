"""The parts that are split off one guest: its agent's side of each split, and of each part's life afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import fcntl
import logging
import os
import signal
import socket
import time
from collections.abc import Mapping

from mig import binaries, installation, paths, timeouts, wire
from mig.agent.children.children import Children
from mig.agent.deputy_link import checked, signal_deputy
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import Condition, InputHeld, Move, MoveAdvanced, State
from mig.agent.resources.home_request import RequestBuilder
from mig.agent.resources.resources import Resources
from mig.agent.split.relatives import Relatives
from mig.agent.split.relay import Relay
from mig.channels.home_end import placeholder_pipe
from mig.channels.sockets import SocketEnd
from mig.control_socket import Reply
from mig.errors import CannotMove, MigError
from mig.kernel import libc, portable, procfs
from mig.messages import departure, file_server, home, split
from mig.messages.children import ChildSignal, Origin, ParentDeathSignal, Process, Rescan
from mig.messages.message import Message, read
from mig.model import External, ProcessFacts
from mig.os_errors import failure

log = logging.getLogger(__name__)

_PROGRAM = "deputy-reverse"


class _Split:
    """The resources of one split. ``sock`` is connected to the child's agent."""

    def __init__(self, pid: int, sock: socket.socket) -> None:
        self.pid, self.sock = pid, sock
        self.pidfd, self.parent = -1, 0
        self.tree: list[int] = []
        self.exclusive: list[int] = []
        self.lent: list[int] = []
        """Descriptors that the child's agent duplicates."""
        self.outputs: dict[int, int] = {}
        self.inputs: dict[int, int] = {}
        self.link: tuple[socket.socket, SocketEnd] | None = None
        """Our end of the reverse deputy's link, and the external that carries it."""
        self.news: asyncio.Queue[Message | None] = asyncio.Queue()
        """The messages of the child's agent; None once it is gone."""
        self.wants_death_signal, self.has_ended = asyncio.Event(), asyncio.Event()
        self.early_stop = 0
        """The signal that has stopped the part before its reverse deputy was there."""

    def note_early(self, m: Message) -> None:
        self.early_stop = m.sig if isinstance(m, home.Stopped) else 0

    async def tell(self, m: Message) -> None:
        with contextlib.suppress(OSError):  # listen() notices
            await wire.asend(self.sock, **m.to_map())

    async def listen(self) -> None:
        with contextlib.suppress(OSError, EOFError):
            while True:
                got = await wire.arecv(self.sock)
                if m := read(got, departure.Move, departure.Expired, home.Stopped, home.Continued, split.Ended):
                    self.news.put_nowait(m)
                    if isinstance(m, split.Ended):
                        self.has_ended.set()
                elif read(got, ParentDeathSignal):
                    self.wants_death_signal.set()
        self.news.put_nowait(None)
        self.has_ended.set()

    def signal(self, sig: int, origin: Origin | None = None) -> None:
        with contextlib.suppress(ProcessLookupError):
            signal_deputy(self.pidfd, sig, origin)

    def is_deputy_stopped(self) -> bool:
        with contextlib.suppress(ProcessLookupError):  # in this order, because a pending signal becomes a stop
            return bool(procfs.status(self.pid).shd_pending >> (signal.SIGSTOP - 1) & 1) or procfs.state(self.pid) == "T"
        return False

    def close_lent(self) -> None:
        while self.lent:
            os.close(self.lent.pop())

    def close(self) -> None:
        self.close_lent()
        for fd in (*self.outputs.values(), *self.inputs.values(), *([self.pidfd] if self.pidfd >= 0 else [])):
            os.close(fd)
        if self.link is not None:
            self.link[0].close()
        self.sock.close()


class Parts:
    """Splits children off the guest, one at a time, and connects each part with its reverse deputy."""

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, resources: Resources, requests: RequestBuilder, children: Children, relatives: Relatives
    ) -> None:
        self._guest, self._keepers, self._resources, self._requests, self._children = guest, keepers, resources, requests, children
        self._relatives, self._turn = relatives, asyncio.Lock()
        self._split: _Split | None = None
        self._reports: asyncio.Queue[Message | None] | None = None
        self._asked: KeeperLink | None = None
        """The keeper that still owes a ``part``. That names no question, so the next one waits for it."""
        self._relays: dict[int, Relay] = {}
        self._running: set[int] = set()
        self._processes: Mapping[int, Process] = {}
        self._scanned = asyncio.Event()
        children.on_scan = self._on_scan

    @property
    def exist(self) -> bool:
        """Whether a part runs, or is being split off."""
        return bool(self._relays) or self._split is not None

    async def inspect(self, pid: int) -> ProcessFacts:
        """Return the facts of child ``pid``, with the reasons against splitting it off. Changes nothing."""
        async with self._turn, self._resources.externals.sssd.ended():
            try:
                return (await self._ask(pid, dry_run=True)).facts
            except MigError as e:
                return dataclasses.replace(self._guest.facts, tree=[pid], tids=[pid], externals=[], reasons=e.reasons or [e.message])
            finally:
                self._reports = None

    async def serve(self, order: split.Split, reply: Reply) -> None:
        """Split a child off for the agent that asks, and serve the part until it has exited."""
        s = _Split(order.pid, socket.socket(fileno=libc.pidfd_getfd(order.agent, order.fd)))
        s.sock.setblocking(False)
        listening = asyncio.ensure_future(s.listen())
        try:
            await reply(split.Accepted())
            async with self._turn, self._resources.externals.sssd.ended():
                outcome = await self._split_off(s)
            if outcome is not None and outcome.ok:
                self._guest.tasks.spawn(self._list_until_ended(s))
            if outcome is not None:
                await s.tell(outcome)
            if outcome is not None and outcome.ok:
                await self._follow(s)
                if self._guest.life.state is State.ACTIVE:
                    await s.has_ended.wait()
        finally:
            s.has_ended.set()
            listening.cancel()
            await asyncio.wait([listening])
            s.close()

    async def _list_until_ended(self, s: _Split) -> None:
        self._running.add(s.pid)
        self._keepers.send(split.RunningParts(pids=sorted(self._running)))
        await s.has_ended.wait()
        self._running.discard(s.pid)
        self._keepers.send(split.RunningParts(pids=sorted(self._running)))

    def on_running(self, k: KeeperLink) -> None:
        """Tell a new keeper of the parts."""
        if self._running:
            self._keepers.send_to(k, split.RunningParts(pids=sorted(self._running)))

    # -- the split -------------------------------------------------------------------------------------------------------------

    async def _split_off(self, s: _Split) -> departure.Moved | None:
        """Return the outcome, or None if the guest was lost before it was known."""
        g = self._guest
        with contextlib.suppress(TimeoutError):  # a guest may ask for a split as soon as it runs, before its own move is concluded
            await asyncio.wait_for(g.until(lambda life: not life.is_busy), timeouts.AGENT())
        if g.life.is_busy:
            return _refusal(CannotMove(f"its guest {g.name} is being moved", hint="wait for the current move to finish"))
        g.post(MoveAdvanced(Move.RUNNING))
        self._split, outcome = s, None
        try:
            outcome = await self._move(s)
        except MigError as e:
            outcome = _refusal(e)
        except OSError as e:
            outcome = _refusal(failure(f"process {s.pid} could not be split off {g.name}", e, "it is still running in its guest"))
        finally:
            self._split = self._reports = None
            s.close_lent()
            if outcome is not None and not outcome.ok:
                self._children.take_back(s.pid)
                if s.link is not None:
                    s.link[1].break_off()
            else:
                for m in (split.GivenAway(since_ns=time.monotonic_ns()), *self._children.give_away(s.pid, s.tree)):
                    await s.tell(m)
            g.post(MoveAdvanced(Move.NONE))
            await self._children.update()
            await g.watchers.changed()
        return outcome

    async def _ask(self, pid: int, *, dry_run: bool) -> split.Part:
        """Have the keeper inspect the child. Raises :class:`CannotMove`."""
        g, k = self._guest, self._keepers.current
        what, whole = f"process {pid} cannot be split off {g.name}; nothing was changed", f"move the whole guest: migrate {g.pid} NODE"
        if self._requests.is_checkpointed:
            raise CannotMove(what, reasons=["its guest is checkpointed, and a checkpoint must contain all of its processes"], hint=whole)
        if k is None or g.life.is_over or g.life.condition not in (Condition.RUNNING, Condition.STOPPED):
            raise CannotMove(what, reasons=[f"its guest is {g.life.condition.value}"], hint="mosps shows its state")
        if g.row.where == g.node.name:
            raise CannotMove(what, reasons=["its guest runs at home"], hint=f"first move the whole guest: migrate {g.pid} NODE")
        if problem := binaries.problem(_PROGRAM):
            raise CannotMove(what, reasons=[f"{problem}: {installation.remedy('helpers')} on {g.node.name}"])
        self._reports = asyncio.Queue()
        try:
            if self._asked is k:
                await asyncio.wait_for(self._next_report(), timeouts.AGENT())
            self._asked = k
            await k.send(split.AskPart(pid=pid, program=os.path.realpath(paths.libexec() / _PROGRAM), dry_run=dry_run, late_signals=True))
            answer = await asyncio.wait_for(self._next_report(), timeouts.AGENT())
        except TimeoutError:
            raise CannotMove(what, reasons=[f"{g.row.where} does not respond, or runs an older version"], hint=whole) from None
        if not isinstance(answer, split.Part):
            raise CannotMove(what, reasons=["its guest has exited"])
        if answer.facts.reasons and not dry_run:
            raise CannotMove(what, reasons=answer.facts.reasons, hint=whole)
        return answer

    async def _next_report(self) -> Message | None:
        """Return the keeper's next message about the split, or None if the guest has ended or is lost."""
        assert self._reports is not None
        report = asyncio.ensure_future(self._reports.get())
        ended = asyncio.ensure_future(self._guest.until(lambda life: life.state is not State.ACTIVE))
        try:
            await asyncio.wait([report, ended], return_when=asyncio.FIRST_COMPLETED)
            return report.result() if report.done() else None
        finally:
            report.cancel()
            ended.cancel()

    async def _move(self, s: _Split) -> departure.Moved | None:
        g, part = self._guest, await self._ask(s.pid, dry_run=False)
        if (link := self._children.link_of(s.pid)) is None:
            raise CannotMove(f"process {s.pid} has exited, or has no deputy with its PID", hint=f"move its guest: migrate {g.pid} NODE")
        s.pidfd, s.tree, s.exclusive, s.parent = portable.pidfd_open(s.pid), part.facts.tree, part.exclusive, part.facts.ppid
        s.lent.append(os.dup(link.fileno()))
        others = [pid for pid in (part.facts.ppid, g.pid, *self._relatives.pids, *self._children.pids()) if pid not in s.tree]
        facts = await self._facts_at_home(s, part)
        await s.tell(split.Offer(link=s.lent[0], facts=facts, where=g.row.where, relatives=others, watches_parent=True))
        if not isinstance(order := await s.news.get(), departure.Move):
            raise CannotMove(f"the agent of process {s.pid} exited before the split began")
        s.close_lent()
        self._keepers.send(dataclasses.replace(order, part=s.pid))
        watching = g.tasks.spawn(self._watch_agent(s))
        try:
            return await self._relay_reports(s)
        finally:
            watching.cancel()

    async def _watch_agent(self, s: _Split) -> None:
        """Pass the answer of the child's agent on to the keeper, and cancel the split if that agent exits."""
        while (m := await s.news.get()) is not None:
            if isinstance(m, departure.Expired):
                self._keepers.send(departure.Expired(misnamed=await self._misnamed()))
            else:
                s.note_early(m)
        s.news.put_nowait(None)
        self._keepers.send(split.CancelSplit())

    async def _relay_reports(self, s: _Split) -> departure.Moved | None:
        g = self._guest
        while True:
            match report := await self._next_report():
                case None | departure.Moved():
                    return report
                case split.HoldPart():
                    await self._queue_signals()
                    await self._children.lend(s.pid, s.tree)
                    g.tasks.spawn(self._send_held())
                case split.SyncPart():
                    g.tasks.spawn(self._sync(s))
                case split.LateSignal(pid=pid, sig=sig, origin=origin):
                    if pid in s.tree and 0 < sig < signal.NSIG:
                        await s.tell(ChildSignal(pid=pid, sig=sig, origin=checked(origin, g.facts.uid)))
                case _:
                    await s.tell(report)

    async def _queue_signals(self) -> None:
        """Queue signals until the split ends. The rest of the guest runs on meanwhile, so the end of its input has to wait too."""
        g, externals = self._guest, self._resources.externals
        g.tasks.spawn(externals.defer_eof(lambda: g.until(lambda life: not life.is_moving)))
        with contextlib.suppress(TimeoutError):  # the guest has ended
            await asyncio.wait_for(externals.eof_gates.deliver_signals(), timeouts.DEPUTY())  # an end may be on its way
        g.post(InputHeld(g.life.epoch))

    async def _send_held(self) -> None:
        self._keepers.send(departure.Held(misnamed=await self._misnamed()))

    async def _misnamed(self) -> list[str]:
        return (await self._resources.files.ask(file_server.AskMisnamed(), file_server.Misnamed)).misnamed

    async def _sync(self, s: _Split) -> None:
        await self._resources.externals.synced()
        await s.tell(split.SyncPart())

    async def _facts_at_home(self, s: _Split, part: split.Part) -> ProcessFacts:
        """Return the part's facts with our descriptors for all that it shares. A host's claims about its identity are not trusted."""
        ours, me, externals = self._guest.facts, os.getpid(), self._resources.externals
        externals.share_outputs()
        ends = [self._terminal(e) if e.kind == "tty" else self._pipe(s, part, e) for e in part.facts.externals]
        files = []
        for index, f in zip(part.files, part.facts.shared_files, strict=True):
            if index not in externals.files():
                fd = (await self._resources.files.ask(file_server.AskDescription(index=index), file_server.ServiceFile)).fd
                externals.add_file(index, libc.pidfd_getfd(self._resources.files.proc.pid, fd))
            files.append(dataclasses.replace(f, pid=me, fd=externals.files()[index]))
        return dataclasses.replace(
            part.facts, pid=s.pid, uid=ours.uid, gid=ours.gid, uids=ours.uids, gids=ours.gids, groups=ours.groups, rights=ours.rights,
            privileges=ours.privileges, externals=ends, shared_files=files,
        )  # fmt: skip

    def _terminal(self, e: External) -> External:
        if not any(known.kind == "tty" and known.index == e.index for known in self._guest.facts.externals):
            raise CannotMove(f"the host reported /dev/pts/{e.index}, which is not a terminal of {self._guest.name}")
        return dataclasses.replace(e, holders=[])

    def _pipe(self, s: _Split, part: split.Part, e: External) -> External:
        if e.id in part.relayed:
            r, w = os.pipe2(os.O_CLOEXEC)
            (s.outputs if e.dir == "w" else s.inputs)[e.id], fd = (r, w) if e.dir == "w" else (w, r)
            os.fchown(fd, self._guest.facts.uid, self._guest.facts.gid)  # a part at home may open it through /dev/fd
        elif (real := self._resources.externals.numbers().get(part.outputs.get(e.id, -1))) is not None and e.dir == "w":
            if fcntl.fcntl(real, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
                raise CannotMove(f"the host reported {e.key} as an output of {self._guest.name}, but it is read-only")
            fd = os.dup(real)
        else:
            fd = placeholder_pipe(e.dir)
        s.lent.append(fd)
        shared = e.dir == "w" and e.id not in part.exclusive
        return dataclasses.replace(e, kind="pipe", key=f"pipe:[{os.fstat(fd).st_ino}]", holders=[[os.getpid(), fd]], shared=shared)

    # -- the keeper ------------------------------------------------------------------------------------------------------------

    def on_message(self, k: KeeperLink, m: wire.Map) -> bool:
        """Take the message if it is about the split in progress, and return whether it was."""
        if k is self._asked and m.get("op") == split.Part.op:
            self._asked = None
        if self._reports is None or k is not self._keepers.current:
            return False
        kinds = (split.HoldPart, split.SyncPart, split.LateSignal, departure.Progress, departure.Doubt, departure.Moved)
        about_move = kinds if self._split else ()
        if (report := read(m, split.Part, *about_move)) is not None:
            self._reports.put_nowait(report)
        return report is not None

    async def connect(self, connection: socket.socket, pid: int) -> None:
        """Make the keeper's ``connection`` the external that carries the link of reverse deputy ``pid``."""
        if (s := self._split) is None or s.pid != pid or s.link is not None:
            connection.close()
            return
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        number, end = self._resources.externals.adopt(theirs)
        s.link = ours, end
        with contextlib.suppress(OSError):  # the attached end notices
            await wire.asend(connection, **home.Reached(id=number).to_map())
        end.attach(connection)

    def _on_scan(self, processes: Mapping[int, Process]) -> None:
        self._processes = processes
        self._scanned.set()
        for pid in filter(self._children.is_scanned, self._relays.keys() & processes.keys()):
            self._relays[pid].on_scan(processes[pid])
        for p in processes.values():
            if p.ppid in self._relays and p.comm == b"mig-deputy":
                self._relays[p.ppid].on_monitor_scan(p)

    # -- the part's life -------------------------------------------------------------------------------------------------------

    async def _follow(self, s: _Split) -> None:
        """Serve the reverse deputy until it has exited. If it was killed, so is the part; if the guest was, the part lives on."""
        assert s.link is not None

        def wake() -> None:
            self._children.forward(ChildSignal(pid=s.pid, sig=int(signal.SIGCONT)))

        def rescan() -> bool:
            if (k := self._keepers.current) is None or not k.rescans:
                return False
            self._keepers.send(Rescan(pid=s.pid, serial=k.stops.next_for_child(s.pid)))  # or else the next keeper reports all processes
            return True

        def signal_part(sig: int, origin: Origin | None) -> None:
            s.signal(sig, checked(origin, self._guest.facts.uid))

        async def signal_group(sig: int, origin: Origin | None) -> None:
            await s.tell(home.Signal(sig=sig, group=True, origin=checked(origin, self._guest.facts.uid)))

        relay = Relay(s.link[0], s.outputs, s.inputs, signal_part, signal_group, wake, s.exclusive, rescan, s.is_deputy_stopped)
        self._relays[s.pid] = relay
        tasks = [*map(self._guest.tasks.spawn, (self._repeat(s, relay), self._cancel_death_signal(s, relay), self._watch_parent(s)))]
        try:
            await relay.run()
            if not (relay.has_ended or relay.has_group_survived) and await self._resources.conflicts.is_cell_dying():
                with contextlib.suppress(TimeoutError):  # the link may close before the keeper reports the loss
                    await asyncio.wait_for(self._guest.until(lambda life: life.state is not State.ACTIVE), timeouts.GO())
        finally:
            for task in tasks:
                task.cancel()
            if not relay.has_ended and self._guest.life.state in (State.ACTIVE, State.EXITING):
                if not relay.has_group_survived:
                    await signal_group(int(signal.SIGKILL), None)
                s.signal(signal.SIGKILL)
            del self._relays[s.pid]
            await relay.close()

    async def _watch_parent(self, s: _Split) -> None:
        """Tell a part when its reverse deputy has got another parent."""
        while s.pid not in self._processes or self._processes[s.pid].ppid == s.parent:
            self._scanned.clear()
            await self._scanned.wait()
        await s.tell(split.Orphaned(is_late=not s.wants_death_signal.is_set()))

    async def _cancel_death_signal(self, s: _Split, relay: Relay) -> None:
        """Cancel the reverse deputy's parent-death signal once the part's own agent sends it."""
        await s.wants_death_signal.wait()
        await relay.cancel_death_signal()

    async def _repeat(self, s: _Split, relay: Relay) -> None:
        """Repeat the part's stops and its exit in the parent's cell."""
        if s.early_stop:
            await relay.stop(s.early_stop)
        while (m := await s.news.get()) is not None and not isinstance(m, split.Ended):
            if isinstance(m, home.Stopped):
                await relay.stop(m.sig)
            else:
                relay.resume()
        ended = m or split.Ended(status=int(signal.SIGKILL))
        relay.resume(has_exited=True)
        await relay.flush()
        await relay.end(ended.status, has_survivors=ended.has_survivors)


def _refusal(error: MigError) -> departure.Moved:
    return departure.Moved(ok=False, error=error.to_wire())
