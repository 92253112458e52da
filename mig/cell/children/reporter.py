"""Reports a guest's processes to home, renews the cell's PID range, and delivers the signals that deputies have received."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial

from mig import wire
from mig.cell.agent_link import AgentLink
from mig.cell.children.scan import MIN_AGE_S, Scanner
from mig.cell.children.signals import Broadcast, GroupSignals, Receiver, parents_first
from mig.cell.guest import Guest
from mig.cell.resources.output_order import OutputOrder
from mig.errors import CannotMove
from mig.kernel import portable, procfs
from mig.messages.children import MONITOR, AskPids, Cursor, Origin, Pids, Process, Processes
from mig.messages.message import Message
from mig.model import ProcessFacts
from mig.pids import registry
from mig.pids.ranges import PidRange
from mig.tasks import POLL_S, Tasks, next_beat

log = logging.getLogger(__name__)

SLOWEST_S = 0.4
"""Seconds between two scans while nothing changes. Forks and exits start a scan at once; a new name or a stop does not."""
_SLOWEST_ALONE_S = 1.0
"""The same for a guest without children."""
_SCAN_SHARE = 0.02
"""The share of a CPU that scans may take."""
_RETRY_S = 1.0
_WATCHED = 128
"""How many processes have a pidfd that reports their exit."""
_MESSAGE_BYTES = 1 << 19
_SWEEPS = 8
"""The most scans for one signal to a group. Each finds the processes that were forked during the previous one."""
_IGNORED_BY_DEFAULT = signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH
_PID_STEP = 32
"""Home is told of the cursor's progress in steps of this many PIDs."""


class ProcessReporter:
    """The keeper's side of one guest's children. It is inactive unless :meth:`reserve` was called: an older home does not support it."""

    def __init__(self, facts: ProcessFacts, tasks: Tasks) -> None:
        self.pid_range: PidRange | None = None
        """The range that the cell allocates from."""
        self._has_started = asyncio.Event()
        self._init_end: socket.socket | None = None
        self.covered: set[int] = set()
        """See :class:`mig.messages.children.Covered`."""
        self.serial = 0
        """The last of home's serial numbers that has taken effect (:mod:`mig.agent.stop_reports`)."""
        self.on_root_name: Callable[[str], None] = lambda comm: None
        """Called with the root's command name at each scan."""
        self.on_forks: Callable[[int], None] = lambda count: None
        """Called with the number of PIDs that the cell has allocated from its range, when that has grown."""
        self._facts, self._tasks = facts, tasks
        self._link: socket.socket | None = None
        self._offered: dict[int, PidRange] = {}
        self._cursor = Cursor(first=0, highest=0)
        self._overrun = False
        self._ask_after = 0.0
        self._scanner, self._group_signals = Scanner(), GroupSignals()
        self._sent: dict[int, Process] = {}
        self._to_repeat: set[int] = set()
        self._order: OutputOrder | None = None
        self._delayed: dict[tuple[int, bool], asyncio.Future[None]] = {}  # by PID and whether it has stopped rather than exited
        self.split_off: set[int] = set()
        """The processes that have left the cell as the descendants of a part."""
        self._sent_cursor: tuple[int, int] | None = None
        self._host_pids: dict[int, int] = {}
        self._pidfds: dict[int, int] = {}
        self._due, self._scanning = asyncio.Event(), asyncio.Lock()
        self._running: tuple[Guest, Callable[[Message], Awaitable[None]], Callable[[], bool]] | None = None

    async def reserve(self, agent: AgentLink) -> None:
        """Get the first PID range, while nobody else reads from the agent. Raises :class:`CannotMove`."""
        answer = await agent.talk(AskPids.first_of(self._facts, registry.pid_max()), Pids)
        if not answer.first:
            raise CannotMove(f"its home cannot reserve PIDs for its children: {answer.why_not}")
        self.pid_range = PidRange(answer.first, answer.last)
        self._cursor = Cursor(first=answer.first, highest=answer.first)
        self._link, self._init_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._link.setblocking(False)

    @contextlib.contextmanager
    def for_cell(self) -> Iterator[tuple[PidRange, int] | None]:
        """Yield the value of ``CellSpec.pids``. The cell must be forked within the block."""
        if self.pid_range is None or self._init_end is None:
            yield None
        else:
            with self._init_end:
                yield self.pid_range, self._init_end.fileno()

    def start(
        self, guest: Guest, tell: Callable[[Message], Awaitable[None]], is_held: Callable[[], bool], order: OutputOrder | None
    ) -> None:
        """Begin to serve the running guest. ``is_held``: whether CRIU may be at work in it, or it has left."""
        self._has_started.set()
        if self._link is not None:
            self._running, self._order = (guest, tell, is_held), order
            asyncio.get_running_loop().add_reader(self._link, self._read_init)

    async def run(self) -> None:
        """Scan and report until cancelled."""
        pause = MIN_AGE_S
        while self._running is not None:
            self._due.clear()
            self._renew()
            before = time.process_time()
            is_active = await self._scan(everything=self._sent_cursor is None)
            rest = max(MIN_AGE_S, min(1.0, (time.process_time() - before) / _SCAN_SHARE))
            pause = 0.0 if is_active else min(SLOWEST_S if len(self._sent) > 1 else _SLOWEST_ALONE_S, 2 * pause + MIN_AGE_S)
            await self._wait(rest, rest + pause)
        await asyncio.Future()

    async def _wait(self, least_s: float, most_s: float) -> None:
        """Wait until a scan is due, within these bounds. A long wait ends at a beat, when the keeper wakes anyway."""
        loop = asyncio.get_running_loop()
        earliest = loop.time() + least_s
        if most_s - least_s > POLL_S:
            most_s -= (most_s - next_beat(POLL_S)) % POLL_S
        timer = loop.call_later(most_s, self._due.set)
        try:
            await self._due.wait()
        finally:
            timer.cancel()
        if (rest := earliest - loop.time()) > 0:
            await asyncio.sleep(rest)

    async def flush(self) -> None:
        """Report all processes now, however young."""
        await self._scan(everything=True)

    async def report(self, pids: Collection[int] | None) -> set[int]:
        """Report these children and their ancestors now, even during a dump, and return those that are alive. None stands for all."""
        await self._has_started.wait()
        numbers = self._running[0].numbers() if self._running is not None else {}
        named = {here: pid for here, pid in numbers.items() if pid != self._facts.pid and (pids is None or pid in pids)}
        lineage: set[int] = set()
        for here in named:
            with contextlib.suppress(ProcessLookupError):
                while here in numbers and numbers[here] not in lineage:
                    lineage.add(numbers[here])
                    here = procfs.stat(here).ppid
        if lineage:
            await self._scan(everything=False, urgent=lineage)
        return set(named.values())

    def repeat(self, pid: int) -> None:
        """Have the next scan that begins report process ``pid``, even if it has not changed."""
        self._to_repeat.add(pid)

    def note_serial(self, serial: int) -> None:
        """Note that home's message with this serial number has taken effect."""
        self.serial = serial

    # -- PID ranges ------------------------------------------------------------------------------------------------------------

    def _read_init(self) -> None:
        assert self._link is not None
        try:
            packet = self._link.recv(4096)
        except BlockingIOError:
            return
        except ConnectionError:
            packet = b""
        if not packet:
            asyncio.get_running_loop().remove_reader(self._link)
            return
        self._cursor = Cursor.from_map(wire.unpack(packet))
        self._overrun |= self._cursor.overrun
        self.on_forks(self._cursor.highest - self._cursor.first)
        if (new := self._offered.pop(self._cursor.first, None)) is not None:
            self.pid_range, self._ask_after = new, 0.0
        self._renew()
        self._due.set()

    def _renew(self) -> None:
        if self._running is not None and self._cursor.renew and time.monotonic() >= self._ask_after:
            self._ask_after = float("inf")
            self._tasks.spawn(self._running[1](AskPids(limit=registry.pid_max())))

    def take_range(self, m: Pids) -> None:
        """Pass home's next range on to the cell. Without one the cell reuses its own, and asks again later."""
        if not m.first:
            self._ask_after = time.monotonic() + _RETRY_S
        elif self._link is not None:
            self._offered[m.first] = PidRange(m.first, m.last)
            with contextlib.suppress(ConnectionError):  # the cell has ended
                self._link.send(wire.dumps(m.to_map()))  # atomic: a packet

    # -- the scan --------------------------------------------------------------------------------------------------------------

    async def _scan(self, *, everything: bool, urgent: Collection[int] = ()) -> bool:
        """Scan once and report any change; return whether the next scan should follow soon.

        ``urgent`` processes are reported however young. While the guest is held nothing else is, because CRIU stops and kills processes.
        """
        if self._running is None:
            return False
        guest, tell, is_held = self._running
        async with self._scanning:
            own, cursor, was_held = self.pid_range, self._cursor, is_held()
            if own is None or (was_held and not urgent):
                return False
            members, serial = guest.pids(), self.serial
            repeated, self._to_repeat = self._to_repeat, set()
            scan = await asyncio.to_thread(self._scanner.scan, set(members), lambda pid: everything or pid in urgent or not own.has(pid))
            found, has_young = scan.processes, scan.has_young
            repeated.update(scan.stopped_again)  # home has heard of the SIGCONT, but learns of a SIGSTOP only from a report
            if was_held or is_held():
                self._to_repeat |= repeated
                if not urgent:
                    return True
                now = {p.pid: dataclasses.replace(p, stopped=False) for p in found.values() if p.pid in urgent} | self._sent
                repeated, serial = set(), -1
            else:
                now = {p.pid: p for p in found.values()}
                self._host_pids = {p.pid: here for here, p in found.items()}
                self._watch_exits(set(found))
                if guest.has_root and (root := now.get(self._facts.pid)) is not None:
                    self.on_root_name(os.fsdecode(root.comm))
                if not everything:
                    now |= self._delay(now, repeated)
            position = cursor.first, cursor.highest // _PID_STEP
            has_changed = now != self._sent or not repeated.isdisjoint(now)
            if has_changed or self._overrun or position != self._sent_cursor:
                changed = [p for p in now.values() if self._sent.get(p.pid) != p or p.pid in repeated]
                overrun, self._overrun, self._sent, self._sent_cursor = self._overrun, False, now, position
                report = partial(Processes, pids=list(now), first=cursor.first, highest=cursor.highest, overrun=overrun)
                for batch in (batches := _batches(changed)):
                    await tell(report(changed=batch, serial=serial if batch is batches[-1] else -1))
            return has_changed or has_young

    def _delay(self, now: dict[int, Process], urgent: set[int]) -> dict[int, Process]:
        """Return, as running, the children whose stop or exit must wait for the guest's output: another writer may take it for its turn."""
        exits = {pid: p for pid, p in self._sent.items() if pid not in now and pid in self.covered and pid not in self.split_off}
        stopped = (p for p in now.values() if p.stopped and not (p.pid in self._sent and self._sent[p.pid].stopped))
        stops = {p.pid: dataclasses.replace(p, stopped=False) for p in stopped if not self._scanner.stops_part(self._host_pids[p.pid])}
        before, self._delayed = self._delayed, {}
        for is_stop, processes in ((False, exits), (True, stops)):
            keys = {(pid, is_stop) for pid in processes.keys() - urgent - {self._facts.pid}}
            self._delayed |= {key: before[key] for key in keys & before.keys() if not before[key].done()}
            if (new := keys - before.keys()) and self._order is not None and (barrier := self._order.child_barrier(is_stop=is_stop)):
                barrier.add_done_callback(lambda _: self._due.set())
                self._delayed |= dict.fromkeys(new, barrier)
        return {pid: (stops if is_stop else exits)[pid] for pid, is_stop in self._delayed}

    def _watch_exits(self, pids: set[int]) -> None:
        for pid in self._pidfds.keys() - pids:
            self._unwatch(pid)
        for pid in sorted(pids - self._pidfds.keys())[: _WATCHED - len(self._pidfds)]:
            with contextlib.suppress(OSError):  # it has exited, or descriptors are short: a later scan notices its exit
                self._pidfds[pid] = portable.pidfd_open(pid)
                asyncio.get_running_loop().add_reader(self._pidfds[pid], self._exited, pid)

    def _exited(self, pid: int) -> None:
        self._unwatch(pid)
        self._due.set()

    def _unwatch(self, pid: int) -> None:
        fd = self._pidfds.pop(pid)
        asyncio.get_running_loop().remove_reader(fd)
        os.close(fd)

    # -- signals ---------------------------------------------------------------------------------------------------------------

    def signal_root(self, guest: Guest, sig: int, sender: int, origin: Origin | None, *, group: bool) -> None:
        """Deliver a signal that the root's deputy has received."""
        if self._running is None or (group and sig != signal.SIGCONT):
            guest.signal(sig, origin, group=group)
        elif group:  # the deputies of the others report their own SIGCONT, if it was meant for them
            with contextlib.suppress(ProcessLookupError):
                self._kill(self._members(os.getpgid(guest.pid)).keys() - self.covered, sig, origin)
        else:
            self._deliver(self._facts.pid, guest.pid, sig, sender, origin, lambda: guest.signal(sig, origin, group=False))

    def signal_child(self, pid: int, sig: int, sender: int, origin: Origin | None) -> None:
        """Deliver a signal that the deputy of process ``pid`` has received."""
        if not pid:
            self._signal_rest_of_group(sig, origin)
            return
        if pid == MONITOR:
            if self._running and (found := self._group_signals.confirm(self._facts.pid, sig, sender, self._running[0].signal_time())):
                self._sweep(*found, origin)
            return
        self._deliver(pid, self.find(pid), sig, sender, origin, lambda: self._kill({pid}, sig, origin))
        if sig in (signal.SIGSTOP, signal.SIGCONT):
            self.repeat(pid)  # home has guessed its state, and must be told even if that has not changed

    def _signal_rest_of_group(self, sig: int, origin: Origin | None) -> None:
        """Signal the members of the group in which the root has left, except the root. Reverse deputies pass it on to their parts."""
        assert self._running is not None
        guest = self._running[0]
        for here in guest.in_group(self._facts.pgid):
            with contextlib.suppress(ProcessLookupError):
                status = procfs.status(here)
                if status.nspid[-1] != self._facts.pid and self._facts.uid in (0, *status.uids[0:3:2]):
                    guest.kill(here, sig, origin, reaches_parts=True)

    def _deliver(self, pid: int, here: int | None, sig: int, sender: int, origin: Origin | None, send: Callable[[], None]) -> None:
        """Call ``send`` for process ``pid``, and signal the rest of its group if this report shows that the signal was for all of it."""
        signals = self._group_signals
        key = signals.key_awaiting(pid, sig, sender)
        if here is not None:
            with contextlib.suppress(ProcessLookupError):
                key = os.getpgid(here), sig, sender
        if key is None or sig == signal.SIGCONT or not self.covered:
            send()
            return
        assert self._running is not None
        members, now = partial(self._members, key[0]), self._running[0].signal_time()
        if (broadcast := signals.note(_receiver(pid, here, sig), key, now, members, {self._facts.pid, *self.covered})) is None:
            return
        send()
        self._sweep(key, broadcast, origin)

    def _sweep(self, key: tuple[int, int, int], broadcast: Broadcast, origin: Origin | None) -> None:
        """Signal the members that have no deputy, if the signal is known to be for their group."""
        assert self._running is not None
        signals, sig, now = self._group_signals, key[1], self._running[0].signal_time()
        for _ in range(_SWEEPS if broadcast.is_for_group else 0):
            if not (missed := broadcast.missed(group := self._members(key[0]))):
                break
            for other in filter(missed.__contains__, parents_first(group)):
                broadcast.reach(_receiver(other, self._host_pids.get(other), sig))
                signals.note_inferred(other, key, now)
                self._kill({other}, sig, origin)

    def _members(self, group: int) -> dict[int, int]:
        """Return the members of the host's process group ``group``, each with its parent, as the cell numbers them."""
        inner, parents = {}, {}
        for p in self._running[0].pids() if self._running is not None else ():
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(p) == group:
                    status = procfs.status(p)
                    inner[p], parents[p] = status.nspid[-1], status.ppid
        self._host_pids |= {pid: p for p, pid in inner.items()}
        return {pid: inner.get(parents[p], 0) for p, pid in inner.items()}

    def find(self, pid: int) -> int | None:
        """Return the host PID of the guest's process ``pid``."""
        if self._running is None:
            return None
        with contextlib.suppress(ProcessLookupError, KeyError):
            if procfs.inner(here := self._host_pids[pid]) == pid and len(procfs.status(here).nspid) > 1:
                return here
        self._host_pids = {inner: p for p, inner in self._running[0].numbers().items()}
        return self._host_pids.get(pid)

    def _kill(self, pids: set[int], sig: int, origin: Origin | None) -> None:
        for pid in sorted(pids):
            with contextlib.suppress(ProcessLookupError):
                # At home a child may have become another user's by a set-user-ID program: the owner could not signal it directly.
                if (here := self.find(pid)) is not None and self._facts.uid in (0, *procfs.status(here).uids[0:3:2]):
                    assert self._running is not None
                    self._running[0].kill(here, sig, origin)
        self._due.set()

    def close(self) -> None:
        """Close all descriptors; idempotent."""
        for pid in list(self._pidfds):
            self._unwatch(pid)
        if self._link is not None:
            if self._running is not None:
                asyncio.get_running_loop().remove_reader(self._link)
            self._link.close()
        self._link = self._running = None


def _receiver(pid: int, here: int | None, sig: int) -> Receiver:
    """Describe process ``pid``, whose host PID is ``here``, before it gets a signal."""
    try:
        if here is None:
            return Receiver(pid)
        status = procfs.status(here)
        forked = procfs.children(here)
    except ProcessLookupError:
        return Receiver(pid)
    children = []
    for child in forked:
        with contextlib.suppress(ProcessLookupError):
            children.append(procfs.inner(child))
    is_handled = bool((status.sig_caught | status.sig_blocked | status.sig_ignored) >> (sig - 1) & 1)
    return Receiver(pid, children, is_handled or sig in _IGNORED_BY_DEFAULT)


def _batches(processes: list[Process]) -> list[list[dict[str, object]]]:
    """Split ``processes`` into at least one list that fits into a message."""
    batches: list[list[dict[str, object]]] = [[]]
    size = 0
    for p in processes:
        if (size := size + len(p.args) + 128) > _MESSAGE_BYTES:
            batches.append([])
            size = len(p.args)
        batches[-1].append(p.to_map())
    return batches
