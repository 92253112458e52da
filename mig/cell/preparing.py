"""The resources of a keeper, and their setup while the process still runs at its source.

The setup precedes the event loop that serves the guest, because the cell is forked.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import socket
import time
from functools import partial

from mig import eventloop
from mig.cell import agent_link
from mig.cell.agent_link import AgentLink
from mig.cell.cgroups import HomeCgroups, HostCgroups
from mig.cell.children.pid_barrier import PidBarrier
from mig.cell.children.reporter import ProcessReporter
from mig.cell.guest import Guest
from mig.cell.keeper_base import KeeperBase, require
from mig.cell.kept_cgroup import KeptCgroup
from mig.cell.namespaces.ipc import IpcPlaceholders
from mig.cell.older_home import OlderHome
from mig.cell.prepared_cell import PreparedCell, cell_cgroup
from mig.cell.resources.network import CellNetwork
from mig.cell.resources.proxies import Proxies
from mig.cell.resources.tracers import Tracers
from mig.cell.restore.file_offsets import SharedOffsets
from mig.cell.restore.lazy_memory import LazyMemory
from mig.cell.restore.shared_memory import SharedMemory
from mig.cell.split.relatives import CellRelatives
from mig.cpu.programs import FeatureTracker
from mig.criu.credentials import Withheld
from mig.criu.process_attrs import Settings
from mig.criu.validate import Agreement, warm_up
from mig.errors import MigError
from mig.faults import Fault, reach
from mig.homefs import ioctls
from mig.homefs.client import local_copies, mount
from mig.homefs.protocol import MOUNT_ID_SIZE
from mig.kernel import as_owner, libc, tracepoints
from mig.kernel.cell_group import CellGroup
from mig.kernel.cgroup_limits import Limits
from mig.messages import cell_network, cell_setup, home, pager
from mig.messages.migration import KeepersRequest, Taken
from mig.messages.units import Cgroups
from mig.migration import workdir
from mig.migration.runner import describe
from mig.model import NodeInfo, Sandbox
from mig.network import cell as cells
from mig.network.internal import Internal
from mig.network.receive_buffers import ReceiveBuffers
from mig.sandbox.view import View
from mig.semaphores.cell import CellSemaphores
from mig.tasks import all_of
from mig.trust import links, spares


class PreparingKeeper(KeeperBase):
    """The part of a keeper that connects to home, prepares the cell, and releases both."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        super().__init__(conn, request, node)
        self.doubts: list[str] = []
        """A sentence for each reason, not yet reported, why the guest's result cannot be trusted."""
        self.tracers = Tracers(node.name)
        self.notices: list[home.Notice] = []
        """What the user is told when the guest runs."""
        name = f"{self.facts.comm} ({self.row.pid})"
        self.older_home = None if request.children else OlderHome(name, has_checkpoints=bool(request.saves))
        self.buffers = ReceiveBuffers(lambda: self.guest.pids(), lambda text: self.network.warn(text), lambda: self.prepared.cell.init_pid)
        self._databases: list[str] = []  # at home: those with a connection from a host
        self.mode = request.kind
        self.withheld = Withheld(request.withhold)
        self.agreed = dataclasses.replace(Agreement.of(self.facts, root_allowed=request.root_allowed), withheld=self.withheld.gids)
        self._prepared: PreparedCell | None = None
        self.proxies = Proxies(self.facts.externals, self.mode)
        self.semaphores = CellSemaphores(self.proxies, self.tell_agent, self._report_lost)
        self._guest: Guest | None = None
        self.shared = SharedMemory()
        self.ipc = IpcPlaceholders()
        self.memory = LazyMemory(request.memory_source, self.row, self.over, self._memory_whole)
        self.positions: SharedOffsets | None = None
        self._descriptions: dict[int, int] = {}  # at home: shared open file descriptions, by index in the facts
        self._view = -1  # at home: a copy of the mounts of the guest's sandbox
        self._clocks = (0, 0)
        self._to_network: socket.socket | None = None
        self._namespace: cells.Namespace | None = None
        self._network: CellNetwork | None = None
        self._internal: Internal | None = None
        self.settings = Settings()
        self._no_network = self.mount_id = ""
        self._served = -1  # see mig.homefs.ioctls.hello
        self._connects = self._holds_files = False
        self._cpu_tracker: FeatureTracker | None = None
        self._frozen = False  # frozen by omdiscd: this node has left the pool, and no other node took the guest
        self.held = False
        self.children = ProcessReporter(self.facts, self._tasks)
        self.pid_barrier = PidBarrier(self.children, self.node.name)
        self.relatives = CellRelatives(self.facts, request.relatives or {}, self.tell_agent, self.proxies.barrier)
        self._home_cgroups = HomeCgroups(Cgroups())
        self.host_cgroups: HostCgroups | None = None
        self._cell_name = self.mid
        self.kept: KeptCgroup | None = None
        """The cgroup for the next guest, after :meth:`close`."""

    @property
    def prepared(self) -> PreparedCell:
        """The cell with its mount of home's files."""
        return require(self._prepared, "cell")

    @property
    def network(self) -> CellNetwork:
        """The cell's network."""
        return require(self._network, "network")

    @property
    def guest(self) -> Guest:
        """The guest's processes in the cell."""
        return require(self._guest, "guest")

    def prepare(self, parked: mount.FuseMount | None = None, kept: KeptCgroup | None = None) -> None:
        """Do all setup that is possible while the process still runs at its source. Raises :class:`MigError`.

        ``parked`` is the mount of this keeper's previous guest, which has the ID that the request names. ``kept`` is its cgroup.
        """
        self._begin()
        if parked is None:
            libc.unshare(libc.CLONE_NEWNS)
            libc.mount("none", "/", None, libc.MS_REC | libc.MS_SLAVE)  # a guest at home gets what is mounted later
        warm_up()
        if kept is not None:
            self._cell_name = kept.take()
        self._work = workdir.make(self._cell_name, "destination", self.facts.rss)
        self.memory.start(self.work / "img", cell_cgroup(self._cell_name))
        eventloop.run(self._connect_home())
        spares.close()
        files = self._connect_files(parked) if self.mode == "remote" else None
        # Processes with different credentials share this kernel's dentry cache, and an older home leaves some permission checks to this
        # kernel.
        alike = self.facts.groups is not None and not self.facts.rights.caps
        checked = not alike or not self.request.home_decides
        namespace = self._namespace
        with self.children.for_cell() as pids, self.relatives.for_cell() as placeholders:
            self._prepared = PreparedCell(
                self._cell_name, self.mode, self.facts, self.work, files, self.proxies, self._clocks, checked=checked,
                network=namespace.fd if namespace is not None else -1, unit=self._home_cgroups.parent, pids=pids, placeholders=placeholders,
                used=self.request.used, view=self._view, starts=self.request.start is not None, devices=self.request.devices or (),
            )  # fmt: skip
        self.relatives.prepare(self.prepared.cell)
        self._home_cgroups.prepare(self.prepared.cell, min(self.agreed.uids), min(self.agreed.gids))
        if self.home.id != self.node.id:
            self.host_cgroups = HostCgroups(self.prepared.cell, self.request.limits or Limits())
            local_copies.enable()
        if files is not None:
            self._served = ioctls.hello(self.prepared.root, self.prepared.device, self.facts.device, self.prepared.cell.init_pid)
        connect = partial(agent_link.connect, self.home, self.request, kind="channel", id=home.TUNNEL)
        device, lent = (namespace.device, self.request.network) if namespace is not None else (-1, None)
        join = partial(self.ask_agent, cell_network.Speaks(), cell_network.Joined)
        self._network = CellNetwork(device, self.prepared.cell.init_pid, lent, connect, join)
        if namespace is not None:
            namespace.close()
        if self.request.taken is not None:  # some of the ports may be its own, which CRIU must find free
            self._network.placeholders.have(self.request.taken, ports=not self.facts.connected)
        self.ipc = IpcPlaceholders(self.prepared.cell.init_pid if self.mode == "remote" else 0, self.work, self.prepared.device)
        self.ipc.have(self.request.taken or Taken())
        if self._to_network is not None:
            self._network.carry(self._to_network)
        if lent is not None and (self.facts.connected or lent.private_ports or lent.private_addresses):
            addresses = set(lent.private_addresses) - set(lent.addresses)
            self._internal = Internal(self.prepared.cell.init_pid, lent.private_ports, addresses)
        self.memory.wait_for_pager()

    def _connect_files(self, parked: mount.FuseMount | None) -> mount.Connections | mount.FuseMount:
        if parked is not None:
            if self._no_network:  # its packets would bypass the output barrier of the relay, which writes behind already
                raise MigError(f"{self.node.name} cannot give it home's network: {self._no_network}", hint="try again")
            self.mount_id = self.request.mount or ""
            parked.unhold()
            return parked
        self.mount_id = (new := os.urandom(MOUNT_ID_SIZE)).hex()
        return mount.connect(*self.request.files, self.request.token, mount_id=new, dial=self._dial)

    async def _connect_home(self) -> None:
        """Connect to the home agent: one control link, and one channel for each external."""
        await reach(Fault.BEFORE_PREPARE)
        try:
            if self.mode == "remote":  # first, because the relay is still starting
                self._namespace, self._no_network = cells.take(self.request.network)
            self._agent = AgentLink(await agent_link.connect(self.home, self.request, kind="keeper", boot=self.node.boot))
            self._clocks = await self.agent.compare_clocks(at_home=self.home.id == self.node.id, is_new=self.request.start is not None)
            channels = self.proxies.connect(lambda e: agent_link.connect(self.home, self.request, kind="channel", id=e.id))
            await all_of(channels, *([self.children.reserve(self.agent)] if self.request.children else []))
            if self.home.id == self.node.id:
                await self._ask_home()
            if self._namespace is not None and self.facts.connected:
                self._to_network = await agent_link.connect(self.home, self.request, kind="channel", id=home.TUNNEL)
        except (OSError, EOFError, TimeoutError) as e:
            why = f"{self.node.name} cannot reach the home agent at {self.request.agent[0]}: {describe(e)}"
            raise MigError(why, hint="is the network between the nodes cut one way?") from e

    async def _ask_home(self) -> None:
        """At home, fetch the real pipe ends and the guest's original credentials from the agent. A host's claims are not trusted for
        these.
        """
        ends = await self.agent.talk(cell_setup.AskEnds(), cell_setup.Ends)
        self.proxies.take_real_ends(ends.pid, ends.fds)
        if self.mode == "home":
            self._descriptions = {i: libc.pidfd_getfd(ends.pid, fd) for i, fd in (ends.files or {}).items()}
            self.semaphores.take_real(ends.pid, ends.semaphores or [])
            if ends.view:
                with contextlib.closing(View(*(libc.pidfd_getfd(ends.pid, fd) for fd in ends.view))) as view:
                    self._view = view.clone()
        self.facts.sandbox = Sandbox.from_map(ends.sandbox) if ends.sandbox else None
        if self.mode == "home" and 0 not in ends.uids:
            self.facts.groups = as_owner.verified_groups(self.facts, ends.uids, ends.gids)
        self._home_cgroups = HomeCgroups(ends.cgroups)
        self.agreed = dataclasses.replace(
            self.agreed, uids=frozenset(ends.uids), gids=frozenset(ends.gids), rights=ends.rights, root_allowed=0 in ends.uids,
            has_users=self.facts.sandbox is not None and self.facts.sandbox.has_users,
        )  # fmt: skip

    def _dial(self, addr: str, port: int) -> socket.socket:
        return links.dial(self.home.id, addr, port, lasting=True)

    def _memory_whole(self, report: pager.All) -> None:
        self._tasks.spawn(self.tell_agent(home.Memory(**vars(report))))

    async def _report_lost(self, why: str) -> None:
        await self.tell_agent(home.Lost(why=why))
        await self.watchers.event(
            t=time.time(), kind="lost", pid=self.facts.pid, comm=self.facts.comm, home=self.home.name, outcome="lost", reason=why
        )
        self.over.set()

    def close(self) -> None:
        """Release everything except the journal."""
        self.semaphores.close()
        self.proxies.close()
        if self.older_home is not None:
            self.older_home.stderr.close()
        if self.positions is not None:
            self.positions.close()
        keeps_cgroup = self._prepared is not None and self._prepared.keeps_cgroup
        with tracepoints.keeping() if keeps_cgroup else contextlib.nullcontext():
            self.tracers.close()
        self.memory.close()
        self.shared.close()
        self.ipc.close()
        self._home_cgroups.sentinel.close()
        self.pid_barrier.close()
        self.children.close()
        self.relatives.close()
        if self._network is not None:
            self._network.close()
        if self._internal is not None:
            self._internal.close()
        if self._prepared is not None:
            self._prepared.close()
        elif self._cell_name != self.mid:
            with contextlib.suppress(OSError):  # it has a cell already, which dies with us; omdiscd then removes the group
                CellGroup(cell_cgroup(self._cell_name)).remove(timeout=0)
        super().close()
        if keeps_cgroup:
            self.kept = KeptCgroup(self._cell_name)
