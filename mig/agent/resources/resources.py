"""What the guest has at home and uses from wherever it is, and the answers to what a keeper asks about it: home's files and their locks,
what is proxied, the clocks.
"""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Callable

from mig import wire
from mig.agent import cgroups
from mig.agent.keeper_link import KeeperLink
from mig.agent.resources.externals import Externals
from mig.agent.resources.fifos import NamedPipes
from mig.agent.resources.fileserver_link import FileServerLink
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.faults import Fault, reach
from mig.homefs.guest import Guest
from mig.kernel import clocks, ipc, procfs
from mig.messages import file_server as f
from mig.messages import home
from mig.messages.message import read
from mig.messages.migration import Taken
from mig.model import HeldLock, ProcessFacts
from mig.network import sockets
from mig.network.home import HomeNetwork
from mig.network.rules import Connection
from mig.tasks import Tasks, all_of

log = logging.getLogger(__name__)


class Resources:
    """Of process ``pid``; served to who has the ``token``.  ``at_home`` tells whether a keeper is this node's own: another one has nothing
    to say about processes and files of this node."""

    def __init__(
        self, pid: int, token: bytes, externals: Externals, conflicts: ConflictResolver, network: HomeNetwork,
        at_home: Callable[[KeeperLink], bool],
    ) -> None:  # fmt: skip
        self.pid, self.token, self.externals, self.conflicts = pid, token, externals, conflicts
        self._originals: list[f.Original] = []  # in the move that is under way
        self.network, self.at_home = network, at_home
        self.pipes = NamedPipes()
        self.root = ""
        """The copy of another home's files that the guest has in the place of ours (:mod:`mig.guard`); to be said before :meth:`open`."""
        self.used = ""
        """Where it is noted what the guest uses of home's files, for the guard of its job; to be said before :meth:`open`."""
        self.tracked = False
        """Whether the file server tracks the guest's files for its checkpoints from the start; to be said before :meth:`open`."""
        self.ahead: clocks.Pair = (0, 0)
        """By how much the guest's clocks are ahead of ours (:mod:`mig.agent.clocks`)."""
        self._files: FileServerLink | None = None
        self._kept = 0
        self._tasks = Tasks()

    @property
    def files(self) -> FileServerLink:
        """The file server; only after :meth:`open`."""
        assert self._files is not None
        return self._files

    async def open(self, facts: ProcessFacts, addr: str) -> None:
        """Take copies of everything that will be proxied, and start the file server on ``addr`` if there is none."""
        self.externals.open(facts)
        if self._files is None:
            groups = {facts.uid: list(procfs.status(self.pid).groups)}
            guest = Guest.of(self.pid, facts.tree)
            if self.root:  # what stands for it here may not be in all groups of its user at home
                groups, guest = {facts.uid: list(facts.gids if facts.groups is None else facts.groups)}, Guest.told(facts)
            self._files = await FileServerLink.start(addr, self.token, groups, guest, self.pid, self.root)
            await self._begin()
        await self._share()

    async def _share(self) -> None:
        await self.files.ask(f.Share(pid=os.getpid(), fds=self.externals.files()), f.Shared)

    async def _begin(self) -> None:
        """The file server is new."""
        self._tasks.spawn(self.conflicts.listen(self.files))
        if self.tracked:
            await self.files.ask(f.TrackFiles(), f.Tracking)
        if self.used:
            await self.files.ask(f.NoteUse(file=self.used), f.UseNoted)

    async def restart_file_server(self) -> None:
        """Have another file server where this one was killed: it has neither locks nor marks, and no mount."""
        if self.files.proc.poll() is not None:
            log.warning("the guest's file server was killed: another takes its place")
            await self.files.stop()
            self._files = await self.files.again()
            await self._begin()
            await self._share()

    async def move(self, addr: str) -> None:
        """Home has another address; as :meth:`FileServerLink.move`."""
        if self._files is not None and self._files.addr != addr:
            await self._files.move(addr)

    async def expire_names(self, *, heard: bool) -> list[str]:
        """Names that the destination may have cached are looked up again from now on, those of whose change home would hear only if
        ``heard``; see :meth:`mig.homefs.server.HomeServer.misnamed`."""
        return (await self.files.ask(f.Expire(heard=heard), f.Expired)).misnamed

    async def keep_names(self, sockets: list[str]) -> int:
        """The names of its sockets, before the images go to a restore that binds them anew; how many of them :meth:`names` can put back."""
        self._kept = (await self.files.ask(f.Keep(names=sockets), f.Kept)).count if sockets else 0
        return self._kept

    async def settle_names(self, *, back: bool, done: bool = False) -> None:
        """The names of its sockets: ``back`` to what they were if the move fails, ``done`` when it is over either way.  Its locks are the
        copy's from then on, if that has arrived."""
        try:
            if self._kept:
                await self.files.ask(f.Names(back=back, done=done), f.NamesSettled)
            if done and not back and self._files is not None:
                await self.files.ask(f.Arrived(), f.ArrivalKnown)
        except (EOFError, OSError, TimeoutError) as e:
            log.error("%d name(s) of its sockets and its locks are left to themselves: the file server is silent (%s)", self._kept, e)
        if done:
            self._kept, self._originals = 0, []
            self.pipes.settle(arrived=not back)

    def in_use(self) -> Taken:
        """The names, ports and IPC objects of programs at home."""
        return dataclasses.replace(self.network.in_use(), objects=ipc.objects(), queues=ipc.queues())

    async def locks(self) -> list[HeldLock]:
        """Those of home's files that the guest has."""
        return (await self.files.ask(f.AskLocks(), f.Locks)).locks

    async def inherit_locks(self, pids: list[int], *, locked: bool = True) -> None:
        """Locks of these frozen processes, if any is ``locked``, are the guest's own when it asks for them; no process: the move was given
        up, and nothing that its copy has taken is held any more."""
        if pids:
            await self.files.ask(f.Inherit(pids=pids, locked=locked), f.Inherited)
        else:
            await self.files.give_up_locks()

    async def answer(self, k: KeeperLink, m: wire.Map, facts: ProcessFacts, *, stored: bool) -> bool:
        """Answer a question of a keeper; False if ``m`` is none.  ``facts``: of the process as it left; ``stored``: its images lie here."""
        match read(m, *home.QUESTIONS):
            case home.Hold(ports=ports, quiet=quiet):
                await reach(Fault.BEFORE_HELD)
                self.network.gate(ports)
                if quiet:
                    self.network.hold_there([])
                told, _ = await all_of(self.files.ask(f.AskMisnamed(), f.Misnamed), self.externals.hold())
                await k.send(home.Held(misnamed=told.misnamed))
            case home.HoldNetwork(connections=connections, pids=pids):
                if pids is None:
                    self.network.hold_there(_connections(connections))
                elif self.at_home(k):
                    self.network.hold_here(sockets.of_tree(pids))
                await k.send(home.NetworkHeld())
            case home.LetFinish(connections=connections):
                self.network.let_finish(_connections(connections))
                await k.send(home.NetworkHeld())
            case home.PortsWanted(count=count):
                self.network.wants(k.epoch, count)
            case home.PortsUsed() as report:
                self.network.used(k.epoch, report)
            case home.Unhold():
                self.externals.resume()
                self.network.stays()
            case home.AskLocks():
                await k.send(home.Locks(locks=await self.locks()))
            case home.Inherit(pids=pids):
                if self.at_home(k):
                    await self.inherit_locks(pids)
                await k.send(home.Inherited(whole=True))
            case home.Leaves(pids=pids):
                if self.at_home(k):
                    await self.files.serve(Guest.of(pids[0], pids))
                await k.send(home.Leave())
            case home.Unlock():
                await self.files.ask(f.HandOver(), f.HandedOver)
                await k.send(home.Unlocked())
            case home.Relock():
                await self.files.give_up_locks()
                await k.send(home.Relocked())
            case home.AskClocks():
                k.told_ahead, (monotonic, boottime) = self.ahead[0], clocks.now(self.ahead)
                await k.send(home.Clocks(monotonic=monotonic, boottime=boottime, ahead=self.ahead))
            case home.AskEnds():
                fds, groups = self.externals.numbers(), cgroups.cgroups(self.pid)
                ends_here = home.Ends(
                    pid=os.getpid(), fds=fds, uids=facts.uids, gids=facts.gids, rights=facts.rights, cgroups=groups,
                    files=self.externals.files() or None,
                )  # fmt: skip
                await k.send(ends_here)
            case home.AskRefused(files=wanted, sockets=ends):
                if self.at_home(k):
                    # what is stored here was looked at when it came
                    files = [] if stored else (await self.files.ask(f.AskRefused(files=wanted), f.Refused)).files
                    await k.send(home.Refused(files=files, sockets=self.network.refuses(_connections(ends))))
            case home.Answer() as answer:
                self.conflicts.answered(answer)
            case home.AskBusy(unread=unread):
                if self.at_home(k):
                    self.pipes.make_room(unread)
                    self.network.make_room()
                await k.send(home.Busy(busy=self.externals.busy(), originals=self._originals if self.at_home(k) else []))
            case home.Expire(leaves=leaves, unread=unread, heard=heard):
                misnamed = await self.expire_names(heard=heard)
                self._originals = (await self.files.ask(f.AskOriginals(), f.Originals)).files
                if leaves is not None and self.at_home(k):
                    await self.pipes.leave(leaves)
                    self.pipes.take(unread or {})
                await k.send(home.Expired(keeps=True, knows=True, misnamed=misnamed, originals=self._originals))
            case home.AskReplaced():
                await k.send(home.Replaced(names=(await self.files.ask(f.AskReplaced(), f.Misnamed)).misnamed))
            case home.KeepNames(names=names):
                await k.send(home.NamesKept(count=await self.keep_names(names)))
            case home.NamesBack():
                await self.settle_names(back=True)
                await k.send(home.NamesAreBack())
            case _:
                return False
        return True

    async def stop(self) -> None:
        """End the file server; the externals end with the guest's output.  Idempotent."""
        if self._files is not None:
            await self.settle_names(back=False, done=True)
            self._tasks.cancel()
            await self._files.stop()
            self._files = None
        self.pipes.close()
        self.network.close()


def _connections(told: list[tuple[str, tuple[str, int], tuple[str, int]]]) -> list[Connection]:
    return [Connection(str(protocol), (str(a), int(p)), (str(b), int(q))) for protocol, (a, p), (b, q) in told]
