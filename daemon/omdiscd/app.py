"""Wires the daemon's components together and runs them until SIGTERM or SIGINT. :mod:`omdiscd.command` has the command line."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import platform
import random
import signal
import socket
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import mig
from mig import paths, timeouts
from mig.agent.cleanup import has_leftovers, sweep
from mig.config import Config
from mig.deputy import orphan
from mig.errors import MigError
from mig.kernel import pidfd, ports, priority
from mig.kernel.cgroup import leave_unit
from mig.model import GuestState, NodeInfo, ProcessId
from mig.pool.pool import Changed, Pool
from mig.pool.timing import Timing
from mig.tasks import beat, lasting, paced
from mig.trust import keys, links, listening, relay_control, store
from omdiscd.balance.balancer import Balancer
from omdiscd.balance.switches import Switches
from omdiscd.events import Events
from omdiscd.failover import restart
from omdiscd.failover.guards import Guards
from omdiscd.failover.results import ResultFetcher
from omdiscd.failover.stopped_jobs import StoppedJobs
from omdiscd.gossip import addresses, node_id
from omdiscd.gossip.discovery import Discovery, clock
from omdiscd.gossip.netwatch import NetWatch
from omdiscd.gossip.seal import Seal
from omdiscd.gossip.sockets import Binding, wildcard_bindings
from omdiscd.guests.recovery import Recovery
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner
from omdiscd.guests.verdicts import Verdicts
from omdiscd.load import resources
from omdiscd.load.node_facts import Facts
from omdiscd.load.sampler import Sampler
from omdiscd.metrics.counters import Counters
from omdiscd.metrics.exporter_process import ExporterProcess
from omdiscd.moves.evict import ADMINISTRATOR, Evictor
from omdiscd.moves.home_orders import HomeOrders
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover
from omdiscd.moves.stored import StoredGuests
from omdiscd.moves.targets import Targets
from omdiscd.owner import admin_orders, shutdown
from omdiscd.owner.admin_orders import AdminOrders
from omdiscd.owner.blocks import Blocks
from omdiscd.owner.owner import Owner
from omdiscd.owner.queue_blocks import QueueBlocks
from omdiscd.reload import Reloader
from omdiscd.requests import ops
from omdiscd.requests.checkpoints import CheckpointOperations
from omdiscd.requests.control import Control
from omdiscd.requests.exports import ExportOperations
from omdiscd.requests.invitations import Invitations
from omdiscd.requests.metrics import MetricsReport
from omdiscd.requests.owner_ops import OwnerOperations
from omdiscd.requests.peers import PeerServer
from omdiscd.requests.pool_processes import PoolProcesses
from omdiscd.requests.remote_admin import RemoteAdmin
from omdiscd.requests.settings import SettingsOperations
from omdiscd.service import notify, ready, reexecuting, reloading, watchdog
from omdiscd.services.manager import ServiceManager

log = logging.getLogger("omdiscd")

_FORK_SERVER_DELAY_S = 2.0
"""Seconds before the fork server is started: late enough that its 0.3 s of CPU do not delay startup, early enough for the first move."""
_RECOVERY_S = 0.5
"""Seconds between scans for moves whose agent died, which may have left a process frozen."""


class Daemon:
    """The node daemon, which owns all components and their tasks."""

    def __init__(self, config: Config, interfaces: list[str], file: Path | None = None) -> None:
        self.config = config
        paths.make_run_dirs()
        cluster = keys.load()
        if not cluster:
            log.warning("no cluster key in %s: this node stays alone on loopback until mosctl invite or join", paths.KEY)
        info, bindings = _identity(config, interfaces, bool(cluster))
        self.known = links.known()
        counters = Counters(info.name)
        self.events = Events(counters.count_event)
        self.sampler = Sampler(config, info)
        self.facts = Facts(info)
        self.guests = Guests(self.me, self.events.relay, self._guests_changed)
        self.guests.on_agent_gone = self._agent_gone
        self.guests.on_state = counters.count_cpu
        self.spawner = Spawner(self.me, self.guests, faults=config.faults, standby_s=lambda: config.standby_s)
        self.sampler.helpers = lambda: self.spawner.pids | self.guests.helpers() | {relay_control.pid(), self.spawner.fork_server.pid}
        self.sampler.guests = self.guests.hosts
        # Without a cluster key, use a random one, so that local users can neither join nor send orders.
        seal = Seal(cluster or [os.urandom(keys.SIZE)], info.id, info.incarnation)
        timing = Timing.of(config)
        seeds = config.known_nodes() if cluster else []
        self.pool = Pool(info, seeds, timing, random.Random(), clock())
        self.discovery = Discovery(self.pool, seal, bindings, me=self.me, changed=self._node_changed)
        self.discovery.on_readdressed = self._try_publishing_peers
        self.netwatch = NetWatch(config, self.discovery, interfaces or list(config.interfaces), self._request_restart)
        self.restarting = False
        """Whether omdiscd is stopping in order to re-execute itself."""
        self._stop = asyncio.Event()
        self.peers = PeerServer(config, self.discovery.nodes, self.sampler, self.guests, self.spawner, self.events)
        self.targets = Targets(config, self.discovery.nodes, self.me)
        self.mover = Mover(self.sampler, self.guests, self.spawner, self.targets)
        self.guests.on_costs = self.mover.learn
        self.jobs = Jobs(self.mover, self.spawner, self.events, self.me)
        self.peers.silent_for = self.discovery.silent_for
        self.guards = self.peers.guards = Guards(config, self.discovery.nodes, self.me, self.spawner, self.events, self.guests)
        self.peers.order = HomeOrders(self.mover, self.jobs, self.guests).serve
        self.switches = Switches.load()
        self.balancer = Balancer(config, self.sampler, self.guests, self.jobs, self.mover, self.targets, self.events, self.switches)
        self.peers.as_seen_by = self.balancer.confined.as_seen_by
        self.settings = SettingsOperations(config, self.sampler, self.switches, self.jobs, self.mover, self.events)
        self.recovery = Recovery(info.id, self.guests, self.spawner)
        self.recovery.on_lost = self._lost_with_agent
        self.reloader = Reloader(file, config, seal, bool(cluster), self._request_restart)
        operations = ops.Operations(
            config,
            self.targets,
            self.guests,
            self.mover,
            self.jobs,
            self.balancer,
            self.events,
            self.discovery,
            self.reloader.reload,
        )
        self.blocks = Blocks(self._blocks_changed)
        self.evictor = Evictor(self.mover, self.guests, self.targets, self.events)
        self.stored = StoredGuests(self.guests, self.mover, self.jobs)
        self.owner = Owner(config, self.sampler, self.guests, self.jobs, self.blocks, self.evictor, self.events)
        self.balancer.shares.guest_weight = self.owner.share.unit
        self.admin = AdminOrders(config, self.blocks, self.evictor, self.events, self.me, self.peers.coming)
        self.peers.steer = RemoteAdmin(self.admin, self.discovery.nodes).serve
        self.queues = QueueBlocks(self.blocks, self.evictor, self.events, self.me().name)
        self.step_starts = operations.step_starts
        owner_ops = OwnerOperations(self.owner, self.evictor, self.admin, self.queues, self._keep_home)
        self.peers.invitations = Invitations(self.me, lambda: seal.keys if cluster else [])
        self.results = ResultFetcher(self.events)
        saved = CheckpointOperations(self.mover, self.spawner, self.jobs, self.guards, self.results, operations.subject)
        tables = operations.table() | saved.table() | owner_ops.table() | self.settings.table() | self.peers.invitations.table()
        tables |= ExportOperations(saved, self.events).table()
        processes = PoolProcesses(self.targets, operations.rows)
        self.peers.processes = processes.answer
        self.exporter = ExporterProcess(config, self.spawner.pids)
        self.services = ServiceManager(self.targets, self.spawner.pids, self.discovery.urgent)
        self.peers.flows = self.services.flows
        tables |= self.services.table() | MetricsReport(counters, self.targets, operations.rows, self.services.rows).table()
        self.control = Control(paths.CONTROL, tables | processes.table(), before=self.guests.refresh)
        self._tasks: set[asyncio.Task[None]] = set()

    def me(self) -> NodeInfo:
        """Return this node's entry, a single object shared by all components."""
        return self.sampler.info

    async def run(self) -> None:
        """Serve until SIGTERM, SIGINT or a restart request. Raises :class:`MigError` if the daemon cannot start."""
        me = self.me()
        stop = self._stop
        loop = asyncio.get_running_loop()
        for sig in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(sig, stop.set)
        loop.add_signal_handler(signal.SIGHUP, self._hangup)
        await _ensure_single_instance()
        priority.high()  # it uses 1 % of a CPU
        listening.decide(me.everywhere)
        me.patience = timeouts.sane(self.config.patience or resources.patience())
        timeouts.use(me.patience)
        timeouts.use_grace(self.config.orphan_grace)
        try:
            self.discovery.start()
            self.peers.start(me.addr, me.port)
        except OSError as e:
            raise _cannot_listen(me, e) from e
        relay_control.start()
        leave_unit(relay_control.pid())
        self._publish_peers()
        self.jobs.load()
        self.guests.look()
        self.blocks.set(ADMINISTRATOR, self.me().why_not)  # blocked before, or by the configuration
        self.queues.apply()
        try:
            self.owner.start()
        except OSError as e:
            raise MigError(f"cannot listen on {paths.LOGIN_SOCKET}: {e.strerror}") from e
        self.control.start()
        where = ", ".join(self.discovery.interfaces) or "no interface"
        log.info(
            "node %s, id %d, %s port %d, hellos on %s, speed %.2f, %.2f CPUs", me.name, me.id, me.addr, me.port, where, me.speed, me.cpus
        )
        if me.patience > 1:
            log.info("timeouts are %g times as long as on an ordinary machine (patience in omdiscd.toml)", me.patience)
        parts = (self.control.run, self.peers.run, self.discovery.run, self.guards.run, watchdog)
        pollers = (self.sampler.run, self.guests.run, self._keep_publishing_peers, self.owner.run)
        background = (
            self.balancer.run, self._recover, self.evictor.run, self.stored.run, self.netwatch.run, self.facts.run, self.results.run,
            Verdicts(self.discovery.nodes, self.events).run, self._report_dead_hosts, self.jobs.run, self.exporter.run,
            self.services.run, self.balancer.spread_steps, self.step_starts.run, _keep_sweeping,
            lambda: restart.retry_interrupted(self.events), (stopped := StoppedJobs()).run,
        )  # fmt: skip
        tasks = [asyncio.ensure_future(p) for p in (*(p() for p in parts), *(lasting(p, 1.0) for p in pollers), *map(lasting, background))]
        waiting = asyncio.ensure_future(stop.wait())
        ready()
        loop.call_later(_FORK_SERVER_DELAY_S, self.spawner.fork_server.begin)
        restarts = asyncio.ensure_future(restart.after_reboot(self.events))
        try:
            done, _ = await asyncio.wait([*tasks, waiting], return_when=asyncio.FIRST_COMPLETED)
            for t in done - {waiting}:
                t.result()  # components never return, so this raises the exception that stopped one
            await stopped.scan_at_shutdown()
            await shutdown.drain(self.blocks, self.evictor, self.peers.coming)
        finally:
            if self.restarting:
                reexecuting()  # after STOPPING=1, systemd would wait for an exit and kill the new daemon after 90 s
            else:
                notify("STOPPING=1")
                await self.guards.leave()
                me.state = "left"
                self.discovery.urgent()
            for t in (*tasks, *self._tasks, waiting, restarts):
                t.cancel()
            await asyncio.gather(*tasks, waiting, restarts, return_exceptions=True)
            self.owner.close()
            self.discovery.close()
            self.peers.close()
            self.targets.connections.close()
            self.control.close()
            self.spawner.fork_server.close()

    def _hangup(self) -> None:
        reloading()
        self.reloader.at_signal()
        ready()

    async def _recover(self) -> None:
        await beat(_RECOVERY_S)  # running agents reconnect first
        while True:
            async with paced(_RECOVERY_S):
                self.recovery.look()

    async def _report_dead_hosts(self) -> None:
        await asyncio.sleep(2 * self.config.dead_s)  # by then gossip has shown which nodes are alive
        while True:
            await beat(2)
            if self.guests.agents():
                await self.guests.tell_of_dead({n.name for n in self.discovery.nodes() if n.state != "dead"})

    async def _keep_publishing_peers(self) -> None:
        while True:
            async with paced(1):
                self._publish_peers()

    def _try_publishing_peers(self) -> None:
        with contextlib.suppress(OSError):  # _keep_publishing_peers retries, and logs the error
            self._publish_peers()

    def _publish_peers(self) -> None:
        """Publish the certificates, addresses and timeout factors learned from gossip to all helpers on this node."""
        # a node that got another id has two records with one certificate, and the last one counts
        nodes = [*sorted(self.discovery.records(), key=lambda n: n.incarnation), self.me()]
        self.known.write((n.id, n.name, n.fingerprint) for n in nodes)
        links.addresses().write((n.id, n.addr) for n in nodes)
        timeouts.publish_factor(max(n.patience for n in nodes))

    # -- callbacks between components ---------------------------------------------------------------------------------------------

    def _keep_home(self) -> None:
        self.switches.lstay = True
        self.switches.save()

    def _blocks_changed(self, accepting: bool, why_not: str) -> None:
        """Announce at once to the pool whether this node accepts guests."""
        me = self.me()
        me.accepting, me.why_not = accepting, why_not
        self.discovery.urgent()

    def _request_restart(self, why: str) -> None:
        log.warning("omdiscd restarts: %s", why)
        self.restarting = True
        self._stop.set()

    def _guests_changed(self) -> None:
        self.me().guests = self.guests.hosted()
        self.peers.update_arrivals()
        self.evictor.look_soon()
        self.stored.look_soon()
        self.owner.share.apply()

    def _agent_gone(self, pid: int, state: GuestState | None) -> None:
        """Kill the deputy that a killed agent left behind, and report the guest as lost. An agent that exits normally leaves no deputy."""
        self.balancer.candidates.steps.on_agent_gone(pid, state)
        if self.guests.parent_of(pid) is not None and not (state and state.nmigs):
            return  # it was not split off, so the agent of its guest still serves its deputy
        try:
            start = state.start if state is not None else pidfd.identity(pid).start
        except ProcessLookupError:
            return
        if orphan.end(pid, start) or (state is not None and state.nmigs and self.recovery.end_original(pid, start)):
            comm, where = (state.comm, state.where) if state is not None else ("", "")
            self._lost_with_agent(ProcessId(pid, start, pidfd.boot_id()), comm, where)

    def _lost_with_agent(self, who: ProcessId, comm: str, where: str) -> None:
        why = "its home agent was killed, and the guest ends with it"
        log.error("guest %d (%s) is lost: %s", who.pid, comm, why)
        self.events.add("lost", pid=who.pid, comm=comm, home=self.me().name, outcome="lost", reason=why, **{"from": where})
        self._spawn(restart.after_agent_death(who, self.events))

    def _node_changed(self, c: Changed) -> None:
        n = c.node
        outcome = "rebooted" if c.rebooted else c.state
        self._try_publishing_peers()
        self.events.add("node", to=n.name, addr=n.addr, outcome=outcome, reason=f"was {c.before}" if c.before else "new")
        if c.rebooted or c.state in ("alive", "dead", "left"):
            self._spawn(self.guests.tell_agents(n, c.state))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _keep_sweeping() -> None:
    await beat(_RECOVERY_S)
    while True:
        async with paced(_RECOVERY_S):
            if has_leftovers():
                await asyncio.to_thread(sweep)


def _identity(config: Config, interfaces: list[str], key: bool) -> tuple[NodeInfo, list[Binding]]:
    """Return this node's entry and the endpoints to gossip on. Raises :class:`MigError` for an interface that does not exist."""
    chosen = interfaces or list(config.interfaces)
    everywhere = key and not chosen and not config.addr
    try:
        if not key:
            addr, chosen = "127.0.0.1", []
        else:
            addr = config.addr or (addresses.first_address(chosen[0]) if chosen else addresses.default_address())
            for name in chosen:
                socket.if_nametoindex(name)
    except (LookupError, OSError) as e:
        raise MigError(f"cannot use interface {', '.join(chosen)}: {e}", hint="see: ip address") from e
    if key and not chosen and (name := addresses.interface_of(addr)):
        chosen = [name]
    group = (config.multicast6 if ":" in addr else config.multicast) if key else ""
    bindings = wildcard_bindings(config, addresses.multicast_interfaces()) if everywhere else [Binding(addr, group, chosen)]
    blocked = admin_orders.remembered(config)
    info = NodeInfo(
        id=node_id.choose(config.id, addr), name=config.name or platform.node() or addr, addr=addr, port=config.port,
        incarnation=node_id.incarnation(), boot=node_id.boot(),
        speed=config.speed or resources.speed(), cpus=config.cpus or resources.cpus(),
        accepting=blocked is None, why_not=blocked.why if blocked else "", version=mig.__version__,
        fingerprint=store.make_identity(), everywhere=everywhere,
    )  # fmt: skip
    return info, bindings


def _cannot_listen(me: NodeInfo, e: OSError) -> MigError:
    where = f"port {me.port}" if me.everywhere else f"{me.addr} port {me.port}"
    if e.errno == errno.EADDRNOTAVAIL:
        return MigError(f"cannot listen on {where}: no interface has this address", hint="correct `addr`, or leave it out; see: ip address")
    who = ", ".join(ports.holders(me.port)) if e.errno == errno.EADDRINUSE else ""
    hint = f"end {who}, or set another `port` on all nodes of the pool" if who else "is another omdiscd running here?"
    return MigError(f"cannot listen on {where}: {f'{who} has it' if who else e.strerror}", hint=hint)


async def _ensure_single_instance() -> None:
    """Raise :class:`MigError` if another omdiscd is listening on the control socket."""
    s = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    with s, contextlib.suppress(OSError):
        await asyncio.get_running_loop().sock_connect(s, str(paths.CONTROL))
        raise MigError(f"an omdiscd is running here already: it listens on {paths.CONTROL}")
