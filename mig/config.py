"""The node's configuration: a flat TOML file, ``/etc/mig/omdiscd.toml``, and drop-ins beside it (:mod:`mig.config_sources`).

Every key has a default that suits a machine that nobody configured.  The comment of each key says what it does, the effect and cost of
changing it, and the reason for its default.  Unknown keys and wrong types are errors: a typing mistake must not silently be a default.
"""

from __future__ import annotations

import dataclasses
import difflib
import ipaddress
import json
import math
import re
import reprlib
import typing
from pathlib import Path
from typing import Any, Literal, Self

from mig import config_limits, config_sources, paths, service_config
from mig.adaptive.rules import Rejoin
from mig.config_sources import Source
from mig.economy import policies
from mig.errors import BadInput
from mig.records import record
from mig.service_config import Service

AUTO = ("mosrun", "all", "none")
POLICIES = tuple(policies.BUILT_IN)
METRICS_PORT = 7231


@record(frozen=True)
class Config:
    """All settings of one node.  Seconds, bytes and bytes/s unless the comment says otherwise."""

    # -- identity -----------------------------------------------------------------------------------------------------------------

    # Number of the node, 1..65535, unique in the pool.  0: the low 16 bits of its IPv4 address at its first start, which are unique inside
    # a /16 network.  The node keeps that number; if two nodes have the same, one takes another.
    id: int = 0
    # Name shown to people and accepted wherever a node is asked for.  "": the host name.
    name: str = ""
    # The one address on which this node listens and which others use.  "": the first IPv4 address of the first of `interfaces`; if that is
    # empty too, all addresses.  Set it to keep omdiscd off other networks, or if addresses are translated (NAT) between the nodes.
    addr: str = ""
    # UDP and TCP port, the same on all nodes of a pool.  Two pools on one network need different ports or different keys.
    port: int = 7230

    # -- discovery ----------------------------------------------------------------------------------------------------------------

    # Interfaces for sending and hearing hellos; `omdiscd -i` overrides it.  Empty: the interface of `addr`, else all physical ones, with
    # IPv4 and IPv6, but no bridges of containers and virtual machines, and no tunnels (VPN): name nodes behind those in `seeds`.
    interfaces: tuple[str, ...] = ()
    # Multicast group of the hellos (site-local scope, hop limit 1).  "": no multicast.  It costs one datagram for each `hello_s` and
    # interface.
    multicast: str = "239.192.72.30"
    # The same for nodes whose address is IPv6.
    multicast6: str = "ff15::6d69:6721"
    # Nodes to try where multicast is blocked, as "ADDR" or "ADDR:PORT".  One live seed is enough: it reports all the others.
    seeds: tuple[str, ...] = ()
    # The seed that `mosctl join` writes into a drop-in: the node that let this one into the pool.  "": none.
    joined: str = ""
    # Interval of hellos; in its first 5 s a node sends one each second.  Shorter: nodes find each other sooner after a network has healed;
    # cost: a datagram to the group and to each dead seed.  In pools of more than 16 nodes all together send about 16 in this time.
    hello_s: float = 5.0
    # Interval of load samples and of liveness probes.  Shorter: fresher loads; cost: bytes and CPU time grow with
    # 1/interval.  The balancer asks its targets for their live state anyway (docs/internals/gossip.md).
    gossip_s: float = 1.0
    # Datagrams in each interval, each to one random node with the freshest loads, once a pool has more than about 90 nodes (smaller ones
    # need 1 to 3).  More: fresher; cost: 1.2 KB/s each.  With 10, 95 % of 1,000 loads are younger than 5 s.
    fanout: int = 10
    # A suspect node (no answer to a probe, neither to us nor to our helpers) is dead after this long if two others suspect it too, or if
    # there are no others.  Shorter: deaths are known sooner; cost: busy nodes are taken for dead.  See docs/internals/gossip.md for nodes
    # that only stall.
    suspect_s: float = 4.0
    # The same when nobody else suspects the node.  Longer: a node with a bad link declares fewer others dead; cost: a death that only one
    # has seen is known later.  Twice `suspect_s`, because one witness is worth less than three.
    dead_s: float = 8.0
    # How long dead nodes are shown.  Longer: a node that comes back is found without multicast; cost: a row each, and hellos to six of
    # them.  An hour is enough for a reboot and a repair.
    forget_s: float = 3600.0

    # -- capacity -----------------------------------------------------------------------------------------------------------------

    # Speed of one CPU relative to the standard CPU (docs/economy.md).  0: measured at the first start after each boot, in 0.1 s.  Higher:
    # more processes come; cost: they run slower than the pool expected.
    speed: float = 0.0
    # Number of CPUs that processes can really use; may be a fraction, as with a quota.  0: as the scheduler and the cgroup say.  Lower:
    # fewer processes come; cost: idle CPUs.
    cpus: float = 0.0
    # Memory for processes.  0: the limit of the cgroup, else the memory of the machine.  Lower: fewer and smaller guests; cost: unused
    # memory.
    mem_total: int = 0
    # Interval of load samples.  Shorter: a new load is known sooner; cost: a scan of the active processes, about 15 us each.  Samples are
    # exact whatever the interval, because the kernel counts run and wait times.
    sample_s: float = 1.0

    # -- admission ----------------------------------------------------------------------------------------------------------------

    # Whether guests are accepted when the daemon starts; `mosctl block` and `noblock` change it at run time.
    accept: bool = True
    # First and last user and group id whose processes may come; all ids of a process count, except its supplementary groups: outside of
    # this range (cdrom, sudo, docker, ...) the guest is simply not in them here.  Wider: more can come; cost: those accounts of this node
    # then act for other nodes.  The default leaves out system accounts and `nobody`.
    allow_uids: tuple[int, int] = (1000, 65533)
    allow_gids: tuple[int, int] = (1000, 65533)
    # Whether guests may belong to root, and then also to any other user.  Root of any node of the pool can then act as root here, so use it
    # only where all nodes trust each other.
    allow_root_guests: bool = False
    # Home nodes whose processes may come: names, ids, addresses or networks ("10.0.0.0/24").  Empty: all nodes of the pool.  Names and ids
    # are those that gossip reports.
    allow_from: tuple[str, ...] = ()
    # Whether root of another node may block this one, expel its guests, and unblock it (`mosctl expel NODE`, mosmon).  `allow_from`
    # applies to orders too.  A local order cannot be undone remotely.
    remote_orders: bool = True
    # Most guests at a time.  More: more can come; cost: about 15 MB for the helpers of each.  64 take 1 GB.
    max_guests: int = 64
    # Memory that all guests together may have when they arrive; they may grow later.  0: all but `mem_reserve`.  More: more can come; cost:
    # less for the processes of this node.
    max_memory: int = 0
    # Memory that must stay free when a guest arrives.  More: safer against swapping; cost: fewer guests.  64 MiB cover a move's helpers.
    mem_reserve: int = 64 << 20

    # -- load reporting -------------------------------------------------------------------------------------------------------------

    # MOSIX's stability factor: what an arriving process counts before samples have seen it, and how much better another node must be for
    # the mosix policy.  More: calmer; cost: larger imbalance stays.  1.3 is more than the error of a sample.
    stability: float = 1.30
    # How long past load counts.  1: as in MOSIX, about 2 s for a rise here and 8 s for a fall as reported to others; 0: each sample is
    # believed at once; 2: twice as long.  More: fewer moves for short bursts; cost: later reactions (docs/internals/economy-figures.md).
    decay: float = 1.0

    # -- balancing and jobs ---------------------------------------------------------------------------------------------------------

    # Which processes the balancer may move: "mosrun" those started by mosrun and their children, "all" every suitable one, "none" none.
    auto: Literal["mosrun", "all", "none"] = "mosrun"
    # Who decides: "economy", or for comparison "mosix", "epvm", "roundrobin"; "none" moves nothing and starts everything at home.  Python
    # packages can add policies (docs/economy.md).
    policy: str = "economy"
    # Whether jobs and guests share this node's CPUs by age: a job that has used little CPU time gets more (cpu.weight of its own cgroup).
    # Halves the mean slowdown of mixed jobs; the longest take some percent longer.  Other processes are never touched.
    age_shares: bool = True
    # Command names (as in ps -o comm) that the balancer never touches, whatever `auto` says.
    never: tuple[str, ...] = ("systemd", "sshd", "sudo", "login", "dbus-daemon", "Xorg", "Xwayland", "gnome-shell", "dockerd")
    # Interval of balancing decisions.  Shorter: bursts spread faster; cost: CPU time for pricing every process on every node.  In 1.5 s a
    # sample has been taken and gossiped.
    balance_s: float = 1.5
    # A process is left alone until it is this old.  Most processes die young, and one that has run for a while is expected to run as long
    # again.  Longer: fewer moves of processes that would have ended anyway; cost: short jobs stay where they were started.  A step of a job
    # may move sooner if its predecessors show that it would get this old.
    min_age_s: float = 2.0
    # A process is left alone for this long after a move, and ten times as long after a failed one.  Longer: calmer; cost: slower
    # corrections.  Three seconds are two decisions.
    rest_s: float = 3.0
    # A process that was moved by hand (without --free) is left alone for this long.  0: not at all; `mosctl lock` keeps it for ever.
    # Longer: the order holds longer; cost: the imbalance that it makes stays.
    hand_hold_s: float = 300.0
    # Hysteresis: a move must save (1 + epsilon) times what it costs the target.  More: fewer moves; cost: larger imbalance is left.  For
    # jobs started at home 0.5 is as good as 0.1 with half the moves; jobs that were placed at their start need 1.0.
    epsilon_home: float = 0.5
    epsilon_placed: float = 1.0
    # Seconds until the helpers of a move are ready.  More: short processes stay where they are; cost: they wait there.  This and the next
    # four are initial estimates: omdiscd learns the true costs from its own moves.
    setup_s: float = 0.5
    # CPU seconds that the helpers of a move take at both ends together.  They hold up everything else there.  More: fewer moves to and from
    # busy nodes; cost: imbalance stays there.
    move_cpu_s: float = 0.3
    # Length of the pause, and the share of a CPU that a running transfer takes at either end.  More: fewer moves; cost: imbalance stays
    # that a move would have paid off.  Initial estimates as well.
    freeze_s: float = 0.1
    transfer_cpu: float = 0.1
    # Link speed for estimating transfer times: 1 Gbit/s.  Higher: large processes move sooner; cost: moves that take longer than they
    # save.  Too low a value keeps large processes at home.
    bandwidth: float = 125e6
    # Simultaneous transfers of this node, in or out.  More: bursts spread faster; cost: each takes longer.  Two keep the link busy during
    # the pause of one.
    transfers: int = 2
    # Jobs that may be on their way here to start (mosrun -b) at once.  More: bursts spread faster; cost: half a CPU second for each.  Eight
    # keep two CPUs busy for two seconds, until the next load report.
    starts: int = 8
    # Seconds (0 to 3600) for which a guest's agent, keeper and mount wait for the same user's next job between the same two nodes; 0: they
    # exit with their guest.  Longer: more jobs start sooner and find their files cached; cost: about 35 MiB at home and 20 MiB on the host
    # for each, with at most 32 on a node.  A minute spans the gaps of a build.
    standby_s: float = 60.0
    # Guards for checkpointed jobs (mosrun -A) that name none: the first available node of this list.  The guard stores replicas of their
    # checkpoints and files, and takes them over if this machine stays down (docs/guards.md).  Cost: disk space there.
    checkpoint_on: tuple[str, ...] = ()
    # Seconds (10 to 86400) for which a host keeps the guest of a silent home, and a home waits for a silent host; the shorter of the two
    # nodes' counts.  Longer: guests survive long outages and a sleeping home; cost: a dead home's guests hold their memory for so long, and
    # a dead host's are known as lost later.  300 s outlast the restart of a switch.
    orphan_grace: float = 300.0
    # For tests: agents and keepers stop, fail or die at named points of a move (mig.faults).  Never in production.
    faults: bool = False
    # Scale factor for all timeouts (helper startup, steps of a move, silent nodes).  0: measured at startup; 1 unless the machine is more
    # than ten times slower than the standard CPU.  More: emulated, throttled and overloaded machines can move processes; cost: a hang is
    # noticed later.
    patience: float = 0.0
    # A move that takes longer is rolled back, unless the user gave --timeout.  Longer: slow links can finish; cost: a hopeless move blocks
    # a transfer.  300 s carry 30 GB at 1 Gbit/s.
    move_timeout_s: float = 300.0

    # -- desktop owners -------------------------------------------------------------------------------------------------------------

    # When the node leaves the pool: "login" while anybody is logged in (ssh too), "console-login" while somebody sits at this machine,
    # "active-user" while a logged-in user is active or local work keeps it busy, "never".  People log in to a cluster to start jobs; a
    # desktop wants "login" or "active-user" (docs/adaptive-pool.md).
    leave_on: Literal["login", "console-login", "active-user", "never"] = "never"
    # When it comes back: "5m", "90s" or "1h" after the last logout; with " idle" after nobody has touched keyboard, mouse or terminal for
    # that long, logged in or not.  Shorter: more work for the pool; cost: guests come and go with every pause of the owner.
    rejoin_after: str = "5m idle"
    # Instead of leaving, take no new guests and keep those that are here at idle priority, until memory gets short.  More work gets done;
    # cost: the owner shares caches and memory.
    linger: bool = False
    # With "active-user": this many busy threads of local users (no guests, no jobs of mosrun) count as somebody at work.  Lower: the node
    # leaves sooner; cost: a cron job counts as an owner.  An idle desktop needs less than half a thread.
    owner_load: float = 0.5
    # PAM services whose sessions do not count as presence.
    ignore_sessions: tuple[str, ...] = (
        "cron", "crond", "atd", "systemd-user", "sudo", "sudo-i", "runuser", "runuser-l", "polkit-1", "cockpit",
    )  # fmt: skip
    # Nice value of all guests together against this node's own processes: 0 equal, 10 a ninth, 19 a sixty-eighth of a contended CPU; -1: no
    # limit.  Lower: guests make progress beside local work; cost: local users feel them.  Ten is hardly felt.
    guest_nice: int = 10

    # -- metrics --------------------------------------------------------------------------------------------------------------------

    # Where the exporter serves metrics to Prometheus, as "ADDR" or "ADDR:PORT" (default port 7231); "0.0.0.0" means all IPv4 addresses.
    # "": nowhere, because it has no login (docs/metrics.md).  Cost: a process of about 25 MB.
    metrics_listen: str = ""

    # -- service addresses ----------------------------------------------------------------------------------------------------------

    # One table `[service.NAME]` for each address at which this node serves together with others, with the keys `address`, `ports`,
    # `interface` and `vrid` (docs/service-address.md).  Tables of several files add up.  Cost: keepalived and a helper, about 30 MB each.
    service: tuple[Service, ...] = ()

    @classmethod
    def from_map(cls, m: dict[str, Any], *, source: str = "configuration") -> Self:
        """Check types and ranges of a parsed TOML table; raises :class:`BadInput` with every mistake found."""
        values, wrong = _checked(m)
        c = cls(**values)
        if found := [*wrong.values(), *c.mistakes()]:
            raise BadInput(f"{source} is not valid", reasons=found)
        return c

    def mistakes(self) -> list[str]:
        """Return a message for each value that has the right type but is out of range."""
        out: list[str] = []
        if not 0 <= self.id <= 0xFFFF:
            out.append(f"id = {self.id}: must be 1..65535, or 0 to derive it from the address")
        if not 0 < self.port <= 0xFFFF:
            out.append(f"port = {self.port}: must be 1..65535")
        if self.addr and not _is_address(self.addr):
            out.append(f"addr = {self.addr!r}: not an IP address")
        if self.multicast and not (_is_address(self.multicast) and ipaddress.ip_address(self.multicast).is_multicast):
            out.append(f"multicast = {self.multicast!r}: not a multicast address")
        six = self.multicast6
        if six and not (":" in six and _is_address(six) and ipaddress.ip_address(six).is_multicast):
            out.append(f"multicast6 = {self.multicast6!r}: not an IPv6 multicast address")
        for key, s in (*(("seeds", s) for s in self.seeds), *([("joined", self.joined)] if self.joined else ())):
            try:
                split_address(s, self.port)
            except ValueError as e:
                out.append(f"{key}: {e}")
        try:
            if self.metrics_listen and split_address(self.metrics_listen, METRICS_PORT)[1] == self.port:
                out.append(f"metrics_listen = {self.metrics_listen!r}: omdiscd itself uses port {self.port}; name another as ADDR:PORT")
        except ValueError:
            out.append(f'metrics_listen = {self.metrics_listen!r}: must be an IP address with an optional port, such as "0.0.0.0:7231"')
        for f in _POSITIVE:
            if getattr(self, f) <= 0:
                out.append(f"{f} = {getattr(self, f)}: must be greater than 0")
        for f in _NOT_NEGATIVE:
            if getattr(self, f) < 0:
                out.append(f"{f} = {getattr(self, f)}: must not be negative")
        if self.policy not in POLICIES and self.policy not in policies.names():
            near = [f"; did you mean {n!r}?" for n in difflib.get_close_matches(self.policy, policies.names(), 1)]
            out.append(f"policy = {self.policy!r}: there is no such policy; known: {', '.join(policies.names())}{''.join(near)}")
        if self.dead_s <= self.suspect_s:
            out.append(f"dead_s = {self.dead_s}: must be greater than suspect_s = {self.suspect_s}")
        for f in ("allow_uids", "allow_gids"):
            low, high = getattr(self, f)
            if low > high:
                out.append(f"{f} = [{low}, {high}]: first is greater than last")
            elif low <= 0:
                out.append(f"{f} = [{low}, {high}]: begins below 1; root's processes are let in by allow_root_guests")
        try:
            Rejoin.parse(self.rejoin_after)
        except ValueError as e:
            out.append(f"rejoin_after = {e}")
        if not 0 <= self.standby_s <= 3600:
            out.append(f"standby_s = {self.standby_s}: must be 0..3600 seconds")
        if not 10 <= self.orphan_grace <= 86400:
            out.append(f"orphan_grace = {self.orphan_grace}: must be 10..86400 seconds")
        if 0 < self.patience < 1:
            out.append(f"patience = {self.patience}: must be 1 or more, or 0 to find it at the start")
        if not -1 <= self.guest_nice <= 19:
            out.append(f"guest_nice = {self.guest_nice}: must be 0..19, or -1 to leave guests alone")
        return [*out, *service_config.mistakes(self.service, self.port)]

    def known_nodes(self) -> list[tuple[str, int]]:
        """Return the distinct addresses and ports of ``seeds`` and ``joined``."""
        return list(dict.fromkeys(split_address(s, self.port) for s in (*self.seeds, self.joined) if s))

    def describe(self) -> str:
        """The effective values as TOML, as ``omdiscd --check-config`` prints them."""
        return "\n".join(f"{name} = {toml(value)}" for name, value in self.items())

    def items(self) -> list[tuple[str, Any]]:
        """Return all keys with their values, in declaration order."""
        return [(f.name, getattr(self, f.name)) for f in dataclasses.fields(self)]


_POSITIVE = (
    "hello_s", "gossip_s", "fanout", "suspect_s", "forget_s", "sample_s", "balance_s", "bandwidth", "transfers", "starts", "move_timeout_s",
    "stability",
)  # fmt: skip
_NOT_NEGATIVE = (
    "speed", "cpus", "mem_total", "max_guests", "max_memory", "mem_reserve",
    "min_age_s", "rest_s", "hand_hold_s", "epsilon_home", "epsilon_placed", "freeze_s",
    "setup_s",
    "move_cpu_s",
    "transfer_cpu", "owner_load", "decay", "patience",
)  # fmt: skip


@record(frozen=True)
class Loaded:
    """A configuration together with the files that it was read from."""

    config: Config
    sources: list[Source]
    """The files that were read, in order of increasing precedence."""

    def origins(self, key: str) -> list[Source]:
        """Return the files that set ``key``, the effective one last; none if the key has its default."""
        return [s for s in self.sources if key in s.table]


def load(path: Path | None = None) -> Config:
    """Return the configuration in ``path`` and its drop-ins; see :func:`load_all`."""
    return load_all(path).config


def load_all(path: Path | None = None) -> Loaded:
    """Read the file, ``paths.CONFIG`` by default, and its drop-ins.

    A missing default file means all defaults, a missing named one is an error.  Raises :class:`BadInput` with every mistake, its file and
    its line.
    """
    sources = config_sources.read_all(path or paths.CONFIG, needed=path is not None)
    values: dict[str, Any] = {}
    wrong: list[tuple[Source | None, str, str]] = []
    for s in sources:
        good, bad = _checked(s.table)
        services = {service.name: service for table in (values, good) for service in table.get("service", ())}
        values |= good | {"service": tuple(services.values())}
        wrong += [(s, key, text) for key, text in bad.items()]
    loaded = Loaded(Config(**values), sources)
    for text in loaded.config.mistakes():
        # two keys that do not go together: one of them was set
        key = next((k for k in re.findall(r"\w+", text) if loaded.origins(k)), "")
        wrong.append((loaded.origins(key)[-1] if key else None, key, text))
    if not wrong:
        return loaded
    files = {str(s.file) for s, _, _ in wrong if s is not None}
    reasons = [(f"{s.place(key)}: " if s is not None else "") + config_sources.shortened(text) for s, key, text in wrong[:_REASONS]]
    if len(wrong) > _REASONS:
        reasons.append(f"and {len(wrong) - _REASONS} more")
    raise BadInput(f"{files.pop() if len(files) == 1 else 'the configuration'} is not valid", reasons=reasons)


_REASONS = 20


class _Shown(reprlib.Repr):
    """Formats values for error messages, because ``repr`` raises for very large numbers and deep nesting."""

    def __init__(self) -> None:
        super().__init__()
        self.maxstring = self.maxother = 100

    def repr_int(self, x: int, level: int) -> str:
        return repr(x) if x.bit_length() < 128 else "(a very large number)"


def _checked(m: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Split a TOML table into well-typed values for :class:`Config` and an error message for each other key."""
    hints = typing.get_type_hints(Config)
    values: dict[str, Any] = {}
    wrong: dict[str, str] = {}
    for key, value in m.items():
        if key not in hints:
            near = difflib.get_close_matches(key[:100], hints, 1)
            wrong[key] = f"unknown key {key!r}" + (f"; did you mean {near[0]!r}?" if near else "")
            continue
        try:
            values[key] = _convert(value, hints[key])
        except (TypeError, ValueError) as e:
            wrong[key] = f"{key} = {_Shown().repr(value)}: {e}"
    return values, wrong


def split_address(text: str, port: int) -> tuple[str, int]:
    """Split ``ADDR``, ``ADDR:PORT`` or ``[V6]:PORT`` into address and port; raises ``ValueError`` for anything else."""
    host, p = text, port
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        if rest:
            p = int(rest.removeprefix(":"))
    elif text.count(":") == 1:
        host, _, rest = text.partition(":")
        p = int(rest)
    if not _is_address(host) or not 0 < p <= 0xFFFF:
        raise ValueError(f"{text!r} is not ADDR or ADDR:PORT")
    return host, p


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _convert(value: Any, kind: Any) -> Any:
    origin, args = typing.get_origin(kind), typing.get_args(kind)
    if args[:1] == (Service,):
        return service_config.parse(value)
    if origin is Literal:
        if value not in args:
            raise ValueError("must be one of " + ", ".join(map(repr, args)))
        return value
    if origin is tuple:
        if not isinstance(value, list):
            raise TypeError("must be a list")
        if args[-1] is Ellipsis:
            return tuple(_convert(v, args[0]) for v in value)
        if len(value) != len(args):
            raise ValueError(f"must have {len(args)} values")
        return tuple(_convert(v, k) for v, k in zip(value, args, strict=True))
    if kind in (int, float) and isinstance(value, int) and value.bit_length() > 63:
        raise ValueError("must fit in 64 bits")
    if kind is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if type(value) is not kind:
        raise TypeError(f"must be {_NAMES[kind]}")
    if kind is str and len(value) > config_limits.STRING:
        raise ValueError(f"must have at most {config_limits.STRING} characters")
    if kind is float and math.isnan(value):
        raise ValueError("must be a number")
    return value


_NAMES = {int: "a whole number", float: "a number", bool: "true or false", str: "a string"}


def toml(v: Any) -> str:
    """Format a value as TOML."""
    if isinstance(v, bool):
        return "true" if v else "false"
    if isinstance(v, tuple) and v and isinstance(v[0], Service):
        return toml({s.name: s.to_table() for s in v})
    if isinstance(v, dict):
        return "{ " + ", ".join(f"{key} = {toml(value)}" for key, value in v.items()) + " }"
    if isinstance(v, tuple):
        return "[" + ", ".join(map(toml, v)) + "]"
    # JSON's strings are TOML's, but for one control character
    return json.dumps(v, ensure_ascii=False).replace("\x7f", "\\u007F") if isinstance(v, str) else repr(v)
