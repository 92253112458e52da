"""The inspection of a guest in its cell, before a move, split or checkpoint."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import random
from typing import Protocol

from mig.cell.children.reporter import ProcessReporter
from mig.cell.criu_crash import CriuCrash
from mig.cell.guest import Guest
from mig.cell.older_home import OlderHome
from mig.cell.prepared_cell import PreparedCell
from mig.cell.resources.network import CellNetwork
from mig.cell.resources.proxies import Proxies
from mig.cell.resources.services import Services
from mig.cell.resources.tracers import Tracers
from mig.cell.restore.file_offsets import SharedOffsets
from mig.cpu.features import Abilities
from mig.criu.credentials import Withheld
from mig.criu.process_attrs import Settings
from mig.inspect import overlooked
from mig.inspect.facts import gather
from mig.kernel import procfs
from mig.messages.message import Message
from mig.model import GuestState, NodeInfo, ProcessFacts
from mig.network.receive_buffers import ReceiveBuffers
from mig.semaphores.cell import CellSemaphores

MAX_INSPECTIONS = 16
"""Maximum number of inspections while the obstacles found may be transient, as in a guest that keeps starting programs."""


class Host(Protocol):
    """The interface of the keeper that an inspection and :class:`mig.cell.host_source.HostSource` depend on."""

    mode: str
    """``home`` if the guest runs on its home node with direct access to its files, otherwise ``remote``."""
    node: NodeInfo
    home: NodeInfo
    facts: ProcessFacts
    row: GuestState
    proxies: Proxies
    semaphores: CellSemaphores
    positions: SharedOffsets | None
    services: Services
    settings: Settings
    withheld: Withheld
    criu_crash: CriuCrash
    tracers: Tracers
    children: ProcessReporter
    buffers: ReceiveBuffers
    older_home: OlderHome | None
    held: bool
    """Whether a move or a checkpoint has frozen the guest. Nothing else may thaw it then."""

    @property
    def prepared(self) -> PreparedCell: ...
    @property
    def guest(self) -> Guest: ...
    @property
    def network(self) -> CellNetwork: ...
    def uses(self) -> dict[int, Abilities]: ...
    def used(self) -> str: ...
    def refreeze_if_needed(self) -> None: ...
    def kill_if_without_files(self) -> None: ...
    async def send_warnings(self) -> None: ...
    async def tell_agent(self, m: Message) -> None: ...
    async def ask_agent[M: Message](self, question: Message, answer: type[M]) -> M: ...


async def look(keeper: Host) -> ProcessFacts:
    """Inspect the keeper's guest and return its current facts, including all reasons why it cannot be moved."""
    then, root = keeper.facts, keeper.guest.pid
    at_home = keeper.mode == "home"
    # a move has its shared memory open, the agent its named pipes, and the deputy what it had
    ours = [os.getpid(), keeper.proxies.agent_pid, *procfs.tree(keeper.row.pid)] if at_home else []
    for _ in range(MAX_INSPECTIONS):
        # In a thread: inspecting a file blocks while the guest waits for one of its pages, possibly until we have answered a query from
        # home.
        now = await asyncio.to_thread(
            gather,
            root,
            guest=True,
            at_home=at_home,
            known_pipes=keeper.proxies.keys(),
            ignore=ours,
            homes_network=at_home or keeper.network.is_homes,
            other_mounts=keeper.positions.mounts if keeper.positions is not None else (),
            orphans=keeper.guest.orphans,
            semaphores=then.semaphores,
            arrived=keeper.prepared.cell.arrived,
        )
        if not now.passing and (now.reasons or not any(has_overlooked_pipe(keeper, now) for _ in range(3))):
            break
        await asyncio.sleep(random.uniform(0.01, 0.05))
    of_home = {e.id: e for e in (*then.externals, *keeper.proxies.externals)}
    for e in now.externals:
        if (home := of_home.get(e.id)) is not None:
            e.shared, e.holders, e.x11, e.is_log = home.shared, home.holders, home.x11, home.is_log
            e.mirrored, e.two_way, e.paged = home.mirrored, home.two_way, home.paged
    pid, ppid = (then.pid, then.ppid if keeper.guest.has_parent else 1) if keeper.guest.has_root else (now.pid, 1)
    return dataclasses.replace(
        now, pid=pid, start=then.start, boot=then.boot, hostname=then.hostname, domainname=then.domainname, ppid=ppid,
        device=keeper.prepared.device, shared_files=then.shared_files, cpu_s=keeper.guest.cpu_s(), uses=keeper.used(),
        semaphores=then.semaphores, may_signal=then.may_signal, **keeper.withheld.whole(now),
    )  # fmt: skip


def has_overlooked_pipe(keeper: Host, facts: ProcessFacts, targets: procfs.Targets | None = None) -> bool:
    """Return whether the guest has a pipe of home's that ``facts`` lack (:mod:`mig.inspect.overlooked`). It may also have closed those."""
    found, ids = {e.id for e in facts.externals}, keeper.proxies.keys()
    if not (missing := {key for key, number in ids.items() if key.startswith("pipe:") and number not in found}):
        return False
    return bool(missing & overlooked.half_pipes(targets or procfs.targets(keeper.guest.pids()), {e.key for e in facts.externals}))
