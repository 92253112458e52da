"""All parts of one node put together, and run until SIGTERM or SIGINT; :mod:`omdiscd.command` is what is typed."""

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
from mig.tasks import beat, lasting
from mig.trust import keys, links, listening, store
from omdiscd.balance.balancer import Balancer
from omdiscd.balance.switches import Switches
from omdiscd.events import Events
from omdiscd.failover import restart
from omdiscd.failover.guards import Guards
from omdiscd.failover.results import ComingHome
from omdiscd.gossip import addresses, node_id
from omdiscd.gossip.discovery import Discovery, clock
from omdiscd.gossip.netwatch import NetWatch
from omdiscd.gossip.seal import Seal
from omdiscd.gossip.sockets import Wire, all_wires
from omdiscd.guests.recovery import Recovery
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner
from omdiscd.guests.verdicts import Verdicts
from omdiscd.load import resources
from omdiscd.load.node_facts import Facts
from omdiscd.load.sampler import Sampler
from omdiscd.moves.evict import ADMINISTRATOR, Evictor
from omdiscd.moves.home_orders import HomeOrders
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover
from omdiscd.moves.stored import Shelf
from omdiscd.moves.targets import Targets
from omdiscd.owner import admin_orders, shutdown
from omdiscd.owner.admin_orders import ByHand
from omdiscd.owner.blocks import Doors
from omdiscd.owner.owner import Owner
from omdiscd.reload import Reloader
from omdiscd.requests import ops
from omdiscd.requests.checkpoints import SavedJobs
from omdiscd.requests.control import Control
from omdiscd.requests.invitations import Invitations
from omdiscd.requests.owner_ops import OwnerOperations
from omdiscd.requests.peers import PeerServer
from omdiscd.requests.pool_processes import PoolProcesses
from omdiscd.requests.remote_admin import Steered
from omdiscd.requests.settings import Steering
from omdiscd.service import notify, ready, reloading, starting_anew, watchdog

log = logging.getLogger("omdiscd")

_NURSERY_S = 2.0
"""Seconds after which the nursery is started: its 0.3 s of CPU are not in the way of the start, and it is there before the first move."""
_RECOVERY_S = 0.5
"""Seconds between two looks for what dead agents left: a process of theirs may stand frozen."""


class Daemon:
    """All parts of one node."""

    def __init__(self, config: Config, interfaces: list[str], file: Path | None = None) -> None:
        self.config = config
        paths.make_run_dirs()
        cluster = keys.load()
        if not cluster:
            log.warning("no cluster key in %s: this node speaks on loopback only, with nobody, until mosctl invite or join", paths.KEY)
        info, wires = _identity(config, interfaces, bool(cluster))
        self.known = links.known()
        self.events = Events()
        self.sampler = Sampler(config, info)
        self.facts = Facts(info)
        self.guests = Guests(self.me, self.events.relay, self._guests_changed)
        self.guests.on_agent_gone = self._agent_gone
        self.spawner = Spawner(self.me, self.guests, faults=config.faults)
        self.sampler.helpers = lambda: self.spawner.pids | self.guests.helpers() | {links.pid(), self.spawner.nursery.pid}
        self.sampler.guests = self.guests.hosts
        # without a key: one that nobody else has, so that local users can neither join nor order
        seal = Seal(cluster or [os.urandom(keys.SIZE)], info.id, info.incarnation)
        timing = Timing.of(config)
        seeds = config.known_nodes() if cluster else []
        self.pool = Pool(info, seeds, timing, random.Random(), clock())
        self.discovery = Discovery(self.pool, seal, wires, me=self.me, changed=self._node_changed)
        self.netwatch = NetWatch(config, self.discovery, interfaces or list(config.interfaces), self._start_anew)
        self.anew = False
        """Whether omdiscd ends in order to start again."""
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
        self.steering = Steering(config, self.sampler, self.switches, self.jobs, self.mover, self.events)
        self.recovery = Recovery(info.id, self.guests, self.spawner)
        self.recovery.on_lost = self._lost_with_agent
        self.reloader = Reloader(file, config, seal, bool(cluster), self._start_anew)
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
        self.doors = Doors(self._doors_changed)
        self.evictor = Evictor(self.mover, self.guests, self.targets, self.events)
        self.shelf = Shelf(self.guests, self.mover, self.jobs)
        self.owner = Owner(config, self.sampler, self.guests, self.jobs, self.doors, self.evictor, self.events)
        self.balancer.shares.guest_weight = self.owner.share.unit
        self.by_hand = ByHand(config, self.doors, self.evictor, self.events, self.me, self.peers.coming)
        self.peers.steer = Steered(self.by_hand, self.discovery.nodes).serve
        of_owner = OwnerOperations(self.owner, self.evictor, self.by_hand, self._keep_home)
        self.peers.invitations = Invitations(self.me, lambda: seal.keys if cluster else [])
        self.coming_home = ComingHome(self.events)
        saved = SavedJobs(self.mover, self.spawner, self.jobs, self.guards, self.coming_home, operations.subject)
        tables = operations.table() | saved.table() | of_owner.table() | self.steering.table() | self.peers.invitations.table()
        processes = PoolProcesses(self.targets, operations.rows)
        self.peers.processes = processes.answer
        self.control = Control(paths.CONTROL, tables | processes.table())
        self._tasks: set[asyncio.Task[None]] = set()

    def me(self) -> NodeInfo:
        """Our own entry; the one object that all parts read."""
        return self.sampler.info

    async def run(self) -> None:
        """Serve until a signal; raises :class:`MigError` when it cannot start."""
        me = self.me()
        stop = self._stop
        loop = asyncio.get_running_loop()
        for sig in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(sig, stop.set)
        loop.add_signal_handler(signal.SIGHUP, self._hangup)
        await _only_one()
        priority.high()  # it uses 1 % of a CPU
        listening.decide(me.everywhere)
        me.patience = timeouts.sane(self.config.patience or resources.patience())
        timeouts.use(me.patience)
        timeouts.use_grace(self.config.orphan_grace)
        try:
            await self.discovery.start()
            self.peers.start(me.addr, me.port)
        except OSError as e:
            raise _cannot_listen(me, e) from e
        links.start()
        leave_unit(links.pid())
        self._learn()
        self.jobs.load()
        self.guests.look()
        self.doors.set(ADMINISTRATOR, self.me().why_not)  # blocked before, or by the configuration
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
            log.info("limits of time are %g times as long as on an ordinary machine (patience in omdiscd.toml)", me.patience)
        parts = (self.control.run, self.peers.run, self.discovery.run, self.guards.run, watchdog)
        looking = (self.sampler.run, self.guests.run, self._keep_learning, self.owner.run)
        lesser = (
            self.balancer.run, self._recover, self.evictor.run, self.shelf.run, self.netwatch.run, self.facts.run, self.coming_home.run,
            Verdicts(self.discovery.nodes, self.events).run, self._tell_of_dead, self.jobs.run,
        )  # fmt: skip
        tasks = [asyncio.ensure_future(p) for p in (*(p() for p in parts), *(lasting(p, 1.0) for p in looking), *map(lasting, lesser))]
        waiting = asyncio.ensure_future(stop.wait())
        ready()
        loop.call_later(_NURSERY_S, self.spawner.nursery.begin)
        revived = asyncio.ensure_future(restart.revive(self.events))
        try:
            done, _ = await asyncio.wait([*tasks, waiting], return_when=asyncio.FIRST_COMPLETED)
            for t in done - {waiting}:
                t.result()  # a part never ends by itself: this raises what ended it
            await shutdown.drain(self.doors, self.evictor, self.peers.coming)
        finally:
            if self.anew:
                starting_anew()  # after STOPPING=1 systemd would wait for our end, and kill who started anew after 90 s
            else:
                notify("STOPPING=1")
                await self.guards.leave()
                me.state = "left"
                self.discovery.urgent()
            for t in (*tasks, *self._tasks, waiting, revived):
                t.cancel()
            await asyncio.gather(*tasks, waiting, revived, return_exceptions=True)
            self.owner.close()
            self.discovery.close()
            self.peers.close()
            self.control.close()
            self.spawner.nursery.close()

    def _hangup(self) -> None:
        reloading()
        self.reloader.at_signal()
        ready()

    async def _recover(self) -> None:
        while True:
            await beat(_RECOVERY_S)
            self.recovery.look()
            if has_leftovers():
                await asyncio.to_thread(sweep)

    async def _tell_of_dead(self) -> None:
        await asyncio.sleep(2 * self.config.dead_s)  # who lives is known by then
        while True:
            await beat(2)
            if self.guests.agents():
                await self.guests.tell_of_dead({n.name for n in self.discovery.nodes() if n.state != "dead"})

    async def _keep_learning(self) -> None:
        while True:
            self._learn()
            await beat(1)

    def _learn(self) -> None:
        """Whose certificate is whose, and where everybody is, from gossip, for all processes of this node."""
        # a node that got another id has two records with one certificate, and the last one counts
        nodes = [*sorted(self.discovery.records(), key=lambda n: n.incarnation), self.me()]
        self.known.write((n.id, n.name, n.fingerprint) for n in nodes)
        links.addresses().write((n.id, n.addr) for n in nodes)
        timeouts.publish_factor(max(n.patience for n in nodes))

    # -- what parts tell each other -----------------------------------------------------------------------------------------------

    def _keep_home(self) -> None:
        self.switches.lstay = True
        self.switches.save()

    def _doors_changed(self, accepting: bool, why_not: str) -> None:
        """Tell everybody at once."""
        me = self.me()
        me.accepting, me.why_not = accepting, why_not
        self.discovery.urgent()

    def _start_anew(self, why: str) -> None:
        log.warning("this node starts anew: %s", why)
        self.anew = True
        self._stop.set()

    def _guests_changed(self) -> None:
        self.me().guests = self.guests.hosted()
        self.evictor.look_soon()
        self.shelf.look_soon()
        self.owner.share.apply()

    def _agent_gone(self, pid: int, state: GuestState | None) -> None:
        """An agent that ended by itself has ended its deputy before; one that was killed leaves it, and its guest ends on its host."""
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
        self._begin(restart.go_on(who, self.events))

    def _node_changed(self, c: Changed) -> None:
        n = c.node
        outcome = "rebooted" if c.rebooted else c.state
        with contextlib.suppress(OSError):  # it is tried each second, and told there
            self._learn()
        self.events.add("node", to=n.name, addr=n.addr, outcome=outcome, reason=f"was {c.before}" if c.before else "new")
        if c.rebooted or c.state in ("alive", "dead", "left"):
            self._begin(self.guests.tell_agents(n, c.state))

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _identity(config: Config, interfaces: list[str], key: bool) -> tuple[NodeInfo, list[Wire]]:
    """Our entry, and where to gossip; raises :class:`MigError` for an interface that does not exist."""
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
    wires = all_wires(config, addresses.cards()) if everywhere else [Wire(addr, group, chosen)]
    blocked = admin_orders.remembered(config)
    info = NodeInfo(
        id=node_id.choose(config.id, addr), name=config.name or platform.node() or addr, addr=addr, port=config.port,
        incarnation=node_id.incarnation(), boot=node_id.boot(),
        speed=config.speed or resources.speed(), cpus=config.cpus or resources.cpus(),
        accepting=blocked is None, why_not=blocked.why if blocked else "", version=mig.__version__,
        fingerprint=store.make_identity(), everywhere=everywhere,
    )  # fmt: skip
    return info, wires


def _cannot_listen(me: NodeInfo, e: OSError) -> MigError:
    where = f"port {me.port}" if me.everywhere else f"{me.addr} port {me.port}"
    if e.errno == errno.EADDRNOTAVAIL:
        return MigError(f"cannot listen on {where}: no interface has this address", hint="mend `addr`, or leave it out; see: ip address")
    who = ", ".join(ports.holders(me.port)) if e.errno == errno.EADDRINUSE else ""
    hint = f"end {who}, or set another `port` on all nodes of the pool" if who else "is another omdiscd running here?"
    return MigError(f"cannot listen on {where}: {f'{who} has it' if who else e.strerror}", hint=hint)


async def _only_one() -> None:
    """Raises :class:`MigError` when an omdiscd answers on our control socket."""
    s = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    with s, contextlib.suppress(OSError):
        await asyncio.get_running_loop().sock_connect(s, str(paths.CONTROL))
        raise MigError(f"an omdiscd is running here already: it listens on {paths.CONTROL}")
