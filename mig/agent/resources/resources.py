"""The resources at home that the guest uses from any node: files and their locks, externals, named pipes, network and clocks."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from functools import partial

from mig import losses, wire
from mig.agent import cgroups
from mig.agent.clocks import caught_up
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import InputHeld, State
from mig.agent.resources.closed_locks import ClosedLocks
from mig.agent.resources.disk_sync import DiskSync
from mig.agent.resources.externals import Externals
from mig.agent.resources.fifo_peers import FifoPeers
from mig.agent.resources.fifos import NamedPipes
from mig.agent.resources.fileserver_link import FileServerLink
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.agent.resources.name_claims import NameClaims
from mig.errors import CannotMove, MoveFailed
from mig.faults import Fault, reach
from mig.homefs.guest import Guest
from mig.kernel import as_owner, clocks, mount_api, procfs
from mig.messages import cell_network, cell_queries, cell_setup, departure, home, semaphores
from mig.messages import file_server as f
from mig.messages.message import read
from mig.messages.migration import Taken
from mig.model import HeldLock, ProcessFacts
from mig.network import sockets
from mig.network.home import HomeNetwork
from mig.network.rules import Connection
from mig.sandbox.view import View
from mig.tasks import Tasks, all_of

log = logging.getLogger(__name__)


class Resources:
    """Owns the guest's file server, externals, named pipes, network and clock offset at home, and answers keepers' requests about them."""

    def __init__(self, guest: HomeGuest, keepers: Keepers, externals: Externals, conflicts: ConflictResolver, network: HomeNetwork) -> None:
        self._guest, self._keepers = guest, keepers
        self.externals, self.conflicts, self.network = externals, conflicts, network
        self._originals: list[f.Original] = []  # in the move that is under way
        self._databases: list[str] = []  # with connections from a host, as of the last dump
        self.pipes = NamedPipes(self._pipe_opened, self._owner)
        self._peers = FifoPeers(conflicts.is_away, self.pipes.is_held, self._pipe_opened, self._pipe_missed, self._owner)
        self._closed_locks = ClosedLocks(conflicts.ask_closed, self._helpers)
        self.names, self.disks = NameClaims(), DiskSync()
        self.root = ""
        """On a guard: the replica of another home's files that is served in place of ours (:mod:`mig.guard`)."""
        self.view: View | None = None
        """The files that a sandboxed guest sees, which are served in place of ours."""
        self.used = ""
        """The file in which the file server logs which files the guest uses, for the job's guard."""
        self.clock_offset: clocks.Pair = (0, 0)
        """Nanoseconds by which the guest's clocks are ahead of ours (:mod:`mig.agent.clocks`)."""
        self._is_tracked = False
        self._replication: list[f.Replicate | f.Mark] = []
        self._files: FileServerLink | None = None
        self.parked: FileServerLink | None = None
        """The file server that the agent's previous guest has left, until :meth:`open`; or the one for its next, after :meth:`stop`."""
        self._kept = 0
        self._tasks = Tasks()

    @property
    def files(self) -> FileServerLink:
        """The file server; available after :meth:`open`."""
        assert self._files is not None
        return self._files

    def set_root(self, root: str) -> None:
        """Set :attr:`root`.  Call before :meth:`open`."""
        self.root = root

    def set_view(self, view: View) -> None:
        """Set :attr:`view` for a guest whose deputy is not in its sandbox.  Call before :meth:`open`."""
        self.view = view

    def log_accesses(self, file: str) -> None:
        """Set :attr:`used`.  Call before :meth:`open`."""
        self.used = file

    def track_files(self) -> None:
        """Have the file server track the guest's files for its checkpoints from the start.  Call before :meth:`open`."""
        self._is_tracked = True

    def replicate_undo_log(self, directory: str, uid: int, *, start_in: str = "") -> None:
        """Have the undo log replicated to ``directory`` of user ``uid``.  Call before :meth:`open`.

        ``start_in``: log in that directory from the guest's start on, as mark 0.
        """
        self._replication = [f.Replicate(directory=directory, uid=uid), *([f.Mark(number=0, directory=start_in)] if start_in else [])]

    @property
    def has_undo_replica(self) -> bool:
        """Whether this is a batch job, which a run on another node may roll back and continue."""
        return bool(self._replication)

    @property
    def is_fenced_by_kill(self) -> bool:
        """Whether SIGKILL may mean that another copy has superseded the guest, as on a guard and under mosbatch."""
        return bool(self.root) or self.has_undo_replica

    def set_deputy(self, pid: int) -> None:
        """Act for this process at home from now on."""
        self.externals.set_deputy(pid)
        self.network.set_deputy(pid)

    def set_clock_offset(self, offset: clocks.Pair) -> None:
        self.clock_offset = offset

    def advance_clocks(self, guest: clocks.Pair) -> None:
        """Raise the clock offset if the guest's clocks, as just reported, are further ahead."""
        self.clock_offset = caught_up(self.clock_offset, guest, clocks.now())

    async def open(self, facts: ProcessFacts, addr: str, *, is_part: bool = False) -> None:
        """Duplicate every descriptor that will be proxied, and start the file server on ``addr`` unless it runs already.

        A part gets its job's credentials from ``facts``: its deputy may lack the job's groups, and its tree is only a host's claim.
        """
        if facts.sandbox is not None and (self.used or self._replication):
            raise CannotMove(f"{facts.comm} ({facts.pid}) is in a sandbox, which no other node could recreate after home's failure")
        if self._files is not None and not self._serves(facts):  # it has entered a sandbox since a move that failed
            await self._files.stop()
            self._files = self.view = None
        self.externals.open(facts)
        leaving = list(facts.tree) if self._files is None and not self.root else None
        if self._files is None:
            groups = {facts.uid: list(procfs.status(self._guest.pid).groups)}
            guest = Guest.of(self._guest.pid, facts.tree)
            if self.root:  # on a guard the deputy may lack some of the groups that its user has at home
                groups, guest = {facts.uid: list(facts.gids if facts.groups is None else facts.groups)}, Guest.from_facts(facts)
            elif is_part:
                groups = groups if facts.groups is None else {facts.uid: list(facts.groups)}
                guest = Guest.from_facts(facts)
                self.network.set_groups(facts.gid, groups[facts.uid])
            if facts.has_view and self.view is None:
                self.view = View.of(self._guest.pid)
            token = self._keepers.listener.token
            self._files = await self._unpark(addr, token, groups, guest) or await FileServerLink.start(
                addr, token, groups, guest, self._guest.pid, self.root, self.view
            )
            await self._configure_server()
        await self._share(leaving)

    def _owner(self) -> as_owner.Owner:
        return as_owner.of(self._guest.facts)

    @property
    def _is_plain(self) -> bool:
        """Whether the file server serves home's own tree, and logs nothing."""
        return not (self.root or self.view or self.used or self._is_tracked or self._replication)

    async def _unpark(self, addr: str, token: bytes, groups: dict[int, list[int]], guest: Guest) -> FileServerLink | None:
        files, self.parked = self.parked, None
        if files is None or (self._is_plain and await files.unpark(addr, token, groups, guest, self._guest.pid)):
            return files
        await files.stop()
        return None

    def _serves(self, facts: ProcessFacts) -> bool:
        """Return whether the running file server has the files that the guest's process sees now."""
        if self.view is None or not facts.has_view:
            return self.view is None and not facts.has_view
        return mount_api.place(self.view.path) == mount_api.place(f"/proc/{self._guest.pid}/root")

    async def _share(self, leaving: list[int] | None = None) -> None:
        await self.files.ask(f.Share(pid=os.getpid(), fds=self.externals.files(), leaving=leaving), f.Shared)

    async def _configure_server(self) -> None:
        """Set up a file server that has just started."""
        self._tasks.spawn(self.conflicts.listen(self.files, self._peers.add))
        if self._is_tracked:
            await self.files.ask(f.TrackFiles(), f.Tracking)
        if self.used:
            await self.files.ask(f.NoteUse(file=self.used), f.UseNoted)
        if self._replication:
            await self.files.ask(self._replication[0], f.Replicating)
        if self._replication[1:]:
            await self.files.ask(self._replication.pop(), f.Marked)

    async def restart_file_server(self) -> None:
        """Replace the file server if it was killed. The new one has no locks, checkpoint marks or mounts."""
        if self.files.has_exited:
            log.warning("the guest's file server was killed: another takes its place")
            await self.files.stop()
            self._files = await self.files.again(self._guest.pid)
            await self._configure_server()
            await self._share()

    async def move(self, addr: str) -> None:
        """Move the file server to home's new address."""
        if self._files is not None and self._files.addr != addr:
            await self._files.move(addr)

    async def expire_names(self, *, heard: bool) -> list[str]:
        """Invalidate the names that the destination may have cached. Return the guest's open files that were renamed or replaced at
        home.

        Names whose changes inotify would report are invalidated only if ``heard``. Raises :class:`MoveFailed` if stale data remains.
        """
        expired = await self.files.ask(f.Expire(heard=heard), f.Expired)
        if not expired.complete:
            raise MoveFailed("a file that it uses has changed, and a host does not confirm that it has dropped the old contents")
        return expired.misnamed

    async def shared_unlinked(self) -> list[f.Original]:
        """Return the unlinked files that the dumped, frozen guest shares with processes at home. Also notes its SQLite databases."""
        answer = await self.files.ask(f.AskOriginals(), f.Originals)
        self._databases = answer.databases
        return answer.files

    async def keep_names(self, sockets: list[str]) -> int:
        """Save the names of the guest's unix sockets before a restore rebinds them. Return how many :meth:`settle_names` can put back."""
        self._kept = len(sockets)  # if this is cancelled, the file server still renames them
        self._kept = (await self.files.ask(f.Keep(names=sockets), f.Kept)).count if sockets else 0
        return self._kept

    async def settle_names(self, *, back: bool, done: bool = False) -> None:
        """Settle the guest's socket names, locks and FIFOs after a move.

        ``back``: the move has failed, so the original gets its names back. ``done``: the move is over, with either outcome.
        """
        try:
            if self._kept:
                await self.files.ask(f.Names(back=back, done=done), f.NamesSettled)
            if done and not back and self._files is not None:
                await self.files.ask(f.Arrived(), f.ArrivalKnown)
        except (EOFError, OSError, TimeoutError) as e:
            log.error("%d socket name(s) and the locks of the guest cannot be settled: the file server is silent (%s)", self._kept, e)
        if done:
            self._kept, self._originals = 0, []
            self.pipes.settle(arrived=not back)

    def in_use(self) -> Taken:
        """Return the abstract socket names, ports and IPC objects that programs at home use."""
        return self.names.others(self.network.others.now())

    async def locks(self) -> list[HeldLock]:
        """Return the locks that the guest holds on home's files."""
        return (await self.files.ask(f.AskLocks(), f.Locks)).locks

    async def inherit_locks(self, pids: list[int], *, locked: bool = True) -> None:
        """Pass the locks of these frozen processes on to the guest's copy. ``locked``: whether they may hold any.

        Without ``pids`` the move was aborted, and the locks that the copy has taken are released.
        """
        if pids:
            await self.files.ask(f.Inherit(pids=pids, locked=locked), f.Inherited)
        else:
            await self.files.give_up_locks()

    async def answer(self, k: KeeperLink, m: wire.Map) -> bool:
        """Answer a keeper's request about home's resources. Return False if ``m`` is no such request."""
        facts, stored = self._guest.facts, self._guest.life.is_stored
        match read(m, *semaphores.FROM_KEEPER, *home.QUESTIONS):
            case semaphores.Exchange() as request:
                self._tasks.spawn(self.externals.semaphores.exchange(k, request, partial(self._keepers.send_to, k)))
            case semaphores.Unsupported(what=what):
                self._tasks.spawn(self.conflicts.recall(f"it uses a semaphore of home's in a way that works only there ({what})"))
            case departure.Hold(ports=ports, quiet=quiet):
                await reach(Fault.BEFORE_HELD)
                self.network.gate(ports)
                if quiet:
                    self.network.hold_there([])
                told, _ = await all_of(self.files.ask(f.AskMisnamed(), f.Misnamed), self.externals.hold())
                self._guest.post(InputHeld(k.epoch))  # only now, or the last input would overtake the signals that this queues
                await k.send(departure.Held(misnamed=told.misnamed, databases=told.databases))
            case departure.HoldNetwork(connections=connections, pids=pids):
                if pids is None:
                    self.network.hold_there(_connections(connections))
                    if not k.keeps_datagrams:
                        self.network.warn_of_older_host()
                elif self._keepers.is_local(k):
                    self.network.hold_here(sockets.of_tree(pids))
                await k.send(departure.NetworkHeld())
            case departure.LetFinish(connections=connections, unsent=unsent):
                self.network.let_finish(_connections(connections), unsent)
                await k.send(departure.NetworkHeld())
            case departure.AskPackets():
                await k.send(self.network.packets(k.epoch))
            case departure.Unsent(size=size):
                self.network.left_behind.note(k.epoch, size)
            case cell_network.PortsWanted(count=count):
                self.network.wants(k.epoch, count)
            case cell_network.PortsUsed() as report:
                self.network.used(k.epoch, report)
            case departure.Unhold():
                self.externals.resume()
                self.network.stays()
            case departure.AskLocks():
                await k.send(departure.Locks(locks=await self.locks()))
            case departure.Inherit(pids=pids):
                if self._keepers.is_local(k):
                    await self.inherit_locks(pids)
                await k.send(departure.Inherited(whole=True))
            case departure.Leaves(pids=pids):
                if self._keepers.is_local(k):
                    await self.files.serve(Guest.of(pids[0], pids), pids)
                await k.send(departure.Leave())
            case departure.Unlock():
                await self.files.ask(f.HandOver(), f.HandedOver)
                await k.send(departure.Unlocked())
            case departure.Relock():
                await self.files.give_up_locks()
                await k.send(departure.Relocked())
            case cell_setup.AskClocks():
                k.set_clock_offset(self.clock_offset[0])
                monotonic, boottime = clocks.now(self.clock_offset)
                await k.send(cell_setup.Clocks(monotonic=monotonic, boottime=boottime, ahead=self.clock_offset, realtime=time.time_ns()))
            case cell_setup.AskEnds():
                fds, groups = self.externals.numbers(), cgroups.cgroups(self._guest.pid)
                ends_here = cell_setup.Ends(
                    pid=os.getpid(), fds=fds, uids=facts.uids, gids=facts.gids, rights=facts.rights, cgroups=groups,
                    files=self.externals.files() or None, semaphores=self.externals.semaphores.fds() or None,
                    sandbox=facts.sandbox.to_map() if facts.sandbox else None, view=list(self.view) if self.view else None,
                )  # fmt: skip
                await k.send(ends_here)
            case cell_setup.AskRefused(files=wanted, sockets=ends):
                if self._keepers.is_local(k):
                    # a stored guest's files were checked when it was stored
                    files = [] if stored else (await self.files.ask(f.AskRefused(files=wanted), f.Refused)).files
                    await k.send(cell_setup.Refused(files=files, sockets=self.network.refuses(_connections(ends))))
            case cell_queries.Answer() as answer:
                self.conflicts.on_answer(answer)
            case cell_setup.AskBusy(img=img):
                if self._keepers.is_local(k):
                    self._peers.suspend()
                    self.pipes.come_home(img, self._peers.links())
                    self.network.make_room()
                originals = self._originals if self._keepers.is_local(k) else []
                await k.send(cell_setup.Busy(busy=self.externals.busy(), originals=originals, databases=self._databases))
            case departure.Expire(leaves=leaves, unread=unread, heard=heard, real_pipes=real_pipes):
                try:
                    misnamed, error = await self.expire_names(heard=heard), ""
                except MoveFailed as e:
                    misnamed, error = [], e.message
                self._originals = await self.shared_unlinked()
                rest = None
                if leaves is not None and self._keepers.is_local(k):
                    await self.pipes.leave(leaves)
                    self.pipes.take(unread or {})
                    self.externals.skip(rest := self.externals.peek_input(real_pipes or ()))
                expired = departure.Expired(keeps=True, knows=True, misnamed=misnamed, originals=self._originals, error=error, rest=rest)
                await k.send(expired)
            case departure.AskReplaced():
                await k.send(departure.Replaced(names=(await self.files.ask(f.AskReplaced(), f.Misnamed)).misnamed))
            case departure.KeepNames(names=names):
                await k.send(departure.NamesKept(count=await self.keep_names(names)))
            case departure.NamesBack():
                await self.settle_names(back=True)
                await k.send(departure.NamesAreBack())
            case _:
                return False
        return True

    def check_locks(self) -> None:
        """Release, in the background, the locks of shared files that everybody has closed."""
        if self.externals.files():
            self._tasks.spawn(self._check_locks())

    async def _check_locks(self) -> None:
        await self._closed_locks.check(self.externals.files())

    def _helpers(self) -> set[int]:
        pids = {self._files.proc.pid} if self._files is not None else set()
        with contextlib.suppress(ProcessLookupError):  # the deputy has exited
            pids.update(procfs.tree(self._guest.pid))
        return pids

    def _pipe_opened(self, path: str) -> None:
        self._tasks.spawn(self.conflicts.recall(f"a program at home has opened its named pipe {path}"))

    def _pipe_missed(self, path: str, wrote: bool) -> None:
        effect = "what it wrote is lost" if wrote else "may have got a false end of file"
        text = f"a program at home has closed its named pipe {path} while it was away, and {effect}; {losses.RUN_AGAIN}"
        self.conflicts.notify(home.Notice(kind="error", text=text, unreliable=wrote, prints=True))
        if not wrote and self._guest.life.state is State.ACTIVE:
            self._pipe_opened(path)

    def losses(self) -> list[str]:
        """Describe the data that is lost because the guest has exited on a host."""
        self._peers.read_events()
        unread = [f"what a program at home wrote into its named pipe {path} never reached it" for path in self.pipes.unread()]
        return [*([self.conflicts.unwritten] if self.conflicts.unwritten else []), *unread]

    async def release_at_exit(self) -> None:
        """Close what a process's exit closes before its parent can wait for it: named pipes, ports, and files that it has inherited."""
        self.pipes.close()
        self._peers.close()
        self.network.release_ports()
        self._closed_locks.close()
        if self._files is not None and self._guest.facts.shared_files:
            with contextlib.suppress(OSError, EOFError):  # the file server has exited, which has closed them
                await self._files.ask(f.Share(pid=os.getpid(), fds={}, has_exited=True), f.Shared)

    async def stop(self, *, park: bool = False) -> None:
        """Stop the file server, and close FIFOs and network. The externals stay open for the guest's last output. Idempotent.

        With ``park``, the file server becomes :attr:`parked` instead if it can serve another guest.
        """
        if self.parked is not None:
            await self.parked.stop()
            self.parked = None
        if self._files is not None:
            await self.settle_names(back=False, done=True)
            self._tasks.cancel()
            if park and self._is_plain and not self._files.is_privileged and await self._files.park():
                self.parked = self._files
            else:
                await self._files.stop()
            self._files = None
        self.pipes.close()
        self._peers.close()
        self.names.close()
        self.network.close()


def _connections(told: list[tuple[str, tuple[str, int], tuple[str, int]]]) -> list[Connection]:
    return [Connection(str(protocol), (str(a), int(p)), (str(b), int(q))) for protocol, (a, p), (b, q) in told]
