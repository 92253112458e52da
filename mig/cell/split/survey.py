"""Inspects a subtree of a guest for a split, and moves the file offsets that it shares with the rest to home."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import select
from collections.abc import AsyncIterator, Collection

from mig.cell.inspection import Host
from mig.deputy import restart_syscalls, short_writes
from mig.errors import CannotMove
from mig.inspect import cut, process, sockets
from mig.inspect.cut import Cut, Route, Scene
from mig.inspect.facts import gather
from mig.inspect.snapshot import Member
from mig.kernel import libc, procfs
from mig.messages import departure
from mig.messages.split import AskPart, Part
from mig.migration import mapped_locks
from mig.model import ProcessFacts, SharedFile

_MAX_SHARED_FILES = 256
"""How many file offsets home keeps for one guest. Each stays open there until the guest ends."""
_MAX_INSPECTIONS = 4


class Survey:
    """One subtree of ``keeper``'s guest. Raises :class:`CannotMove` if the guest has no such child."""

    def __init__(self, keeper: Host, asked: AskPart) -> None:
        self.keeper, self.pid, self.program = keeper, asked.pid, asked.program
        self.home_takes_signals = bool(asked.late_signals)
        self.here = next((p for p, inner in keeper.guest.numbers().items() if inner == asked.pid), 0)
        """The host PID of the subtree's root."""
        if self.here in (0, keeper.guest.pid):
            raise CannotMove(f"process {asked.pid} has exited" if not self.here else f"process {asked.pid} moves only with its guest")
        self.cut = Cut()
        self.ids: dict[str, int] = {}
        """The external ID of each pipe that crosses the cut, by its link target."""
        self.files: list[int] = []
        """The indexes, among the guest's shared files, of those that the subtree has."""
        self.facts: ProcessFacts

    async def describe(self, *, dry_run: bool) -> Part:
        """Inspect the running subtree. Unless it cannot be split off, home keeps its shared file offsets from now on."""
        for _ in range(_MAX_INSPECTIONS):  # a process between fork and exec has descriptors that it is about to close
            self.cut = await self.look()
            if not self.cut.reasons:
                break
            await asyncio.sleep(0.02)
        self.ids = {key: i for i, key in enumerate(self.cut.pipes)}
        self.facts = await asyncio.to_thread(self._facts)
        if self.cut.files and not (self.facts.reasons or dry_run):
            async with self.rest_frozen():
                self.files = sorted(await asyncio.to_thread(self._share_offsets, await self.look()))
        self.facts.shared_files = [self.keeper.facts.shared_files[i] for i in self.files]
        known, routes = self.keeper.proxies.keys(), self.cut.pipes
        outputs = {i: known[key] for key, i in self.ids.items() if routes[key] is Route.HOME}
        relayed, exclusive = [self.ids[key] for key in self.cut.relayed], [i for key, i in self.ids.items() if routes[key] is Route.TO_REST]
        for e in self.facts.externals:
            e.shared |= e.dir == "w" and e.id not in exclusive
        return Part(facts=self.facts, outputs=outputs, relayed=relayed, exclusive=exclusive, files=self.files)

    async def look(self, planned: Collection[str] = ()) -> Cut:
        """Return what crosses the cut now."""
        locks = (await self.keeper.ask_agent(departure.AskLocks(), departure.Locks)).locks
        scene = await asyncio.to_thread(self._scene, {lock.get("shown", lock["ino"]) for lock in locks})
        found = cut.plan(scene, planned)
        if scene.locked:
            paths = await asyncio.to_thread(mapped_locks.mapped_among, procfs.tree(self.here), self.keeper.prepared.device, scene.locked)
            found.reasons += [f"it maps {path}, on which the guest holds a lock" for path in paths]
        return found

    @contextlib.asynccontextmanager
    async def rest_frozen(self) -> AsyncIterator[None]:
        """Freeze the whole guest during the block, so that no descriptor and no file offset changes."""
        group = self.keeper.prepared.cell.guest_cgroup
        await short_writes.wait_for_large(group.procs())
        calls: list[restart_syscalls.Call] = []
        try:
            calls = restart_syscalls.interrupted(await short_writes.freeze(group))
            yield
        finally:
            restart_syscalls.restart_and_thaw(calls, group.thaw)
            self.keeper.refreeze_if_needed()

    def shared_offsets(self, now: Cut) -> dict[int | None, tuple[int, int]]:
        """Return a host PID and descriptor for each shared file, by its index in the guest's facts; None: not kept at home. Blocking."""
        assert self.keeper.positions is not None
        here = {inner: p for p, inner in self.keeper.guest.numbers().items()}
        holders = [(here[pid], fd) for pid, fd in now.files]
        return dict(zip(self.keeper.positions.find(holders), holders, strict=True))

    def _share_offsets(self, now: Cut) -> list[int]:
        assert self.keeper.positions is not None
        known = self.keeper.facts.shared_files
        while (holder := (found := self.shared_offsets(now)).get(None)) is not None:
            if len(known) >= _MAX_SHARED_FILES:
                raise CannotMove(f"the parts of its guest share the positions of {_MAX_SHARED_FILES} files already")
            pid, fd = holder
            st, d = os.stat(f"/proc/{pid}/fd/{fd}"), procfs.descriptor(pid, fd)
            self.keeper.positions.add(len(known), pid, fd)
            known.append(SharedFile(procfs.inner(pid), fd, st.st_dev, st.st_ino, d.flags, d.pos))
        return [i for i in found if i is not None]

    def _facts(self) -> ProcessFacts:
        keeper, then = self.keeper, self.keeper.facts
        arrived = keeper.prepared.cell.arrived
        now = gather(self.here, guest=True, known_pipes=self.ids, homes_network=keeper.network.is_homes, arrived=arrived)
        reasons = self.cut.reasons or now.reasons
        if not os.access(f"/proc/{self.here}/root{self.program}", os.X_OK):
            reasons.append(f"its user may not execute {self.program} at home")
        if procfs.status(self.here).fields.get("Seccomp_filters") != procfs.status(os.getpid()).fields.get("Seccomp_filters"):
            reasons.append(f"{now.comm} ({now.pid}) has a seccomp filter, which might kill its reverse deputy")
        if then.sandbox is not None:
            reasons.append(f"{now.comm} ({now.pid}) is in a sandbox, whose processes move only together")
        if now.uids != [then.uid] and now.uids != then.uids:
            reasons.append(f"{now.comm} ({now.pid}) runs as a different user from its guest")
        return dataclasses.replace(
            now, boot=then.boot, hostname=then.hostname, domainname=then.domainname, device=keeper.prepared.device, uses=keeper.used(),
            reasons=reasons, **keeper.withheld.whole(now),
        )  # fmt: skip

    def _scene(self, locked: set[int]) -> Scene:
        keeper, tree = self.keeper, procfs.tree(self.here)
        with contextlib.closing(sockets.UnixDiag(self.here)) as diag:
            inside = _members(tree, diag)
            rest = _members([p for p in keeper.guest.pids() if p not in tree], diag)
        if self.here not in inside:
            raise ProcessLookupError(f"process {self.pid} has exited")
        outside: dict[str, list[tuple[int, int]]] = {}
        for p, m in rest.items():
            for f in m.files:
                outside.setdefault(f.target, []).append((p, f.fd))
        ours = [(p, m, f) for p, m in inside.items() for f in m.files]
        same = {(m.pid, f.fd) for p, m, f in ours if any(_is_same(p, f.fd, *other) for other in outside.get(f.target, ()))}
        files = [(p, m, f) for p, m, f in ours if f.target.startswith("/")]
        indexes = keeper.positions.find([(p, f.fd) for p, _, f in files]) if keeper.positions is not None else []
        bound = {(m.pid, f.fd) for (_, m, f), index in zip(files, indexes, strict=False) if index is not None}
        ended = {f.target for p, _, f in ours if f.target.startswith("pipe:") and _has_ended(p, f.fd)}
        terminals = {e.index for e in keeper.proxies.externals if e.kind == "tty"}
        return Scene(list(inside.values()), list(rest.values()), same, bound, set(keeper.proxies.keys()), terminals, ended, locked)


def _members(pids: list[int], diag: sockets.UnixDiag) -> dict[int, Member]:
    found = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            found[pid] = process.member(pid, procfs.status(pid), guest=True, diag=diag)
    return found


def _is_same(pid: int, fd: int, other: int, other_fd: int) -> bool:
    try:
        return libc.kcmp(pid, other, libc.KCMP_FILE, fd, other_fd) == 0
    except OSError:  # one of them has closed it
        return False


def _has_ended(pid: int, fd: int) -> bool:
    try:
        copy = libc.pidfd_getfd(pid, fd)
    except OSError:  # it was closed meanwhile
        return False
    try:
        poll = select.poll()
        poll.register(copy, select.POLLIN)
        return poll.poll(0) == [(copy, select.POLLHUP)]
    finally:
        os.close(copy)
