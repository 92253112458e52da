"""The description of a lab: its name, its nodes, and the paths of its files and cgroups.

Everything in a lab can be found from its name alone: the directory ``/run/moslab/NAME`` (a tmpfs with the nodes' disks and the bind
mount of the switch's network namespace) and the cgroup ``moslab-NAME``, in which all its processes start. So ``down`` works after any
crash, even if :data:`Lab.description` is incomplete.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mig.errors import BadInput
from mig.kernel.cgroup import Cgroup, root

LABS = Path("/run/moslab")
DEFAULT = "lab"
MAX_NODES = 64
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,31}")


@dataclass
class Node:
    """One node of a lab. ``cpus`` is its CPU quota at full speed, and ``speed`` the fraction of that quota that it gets."""

    index: int  # 1..
    addr: str
    mac: str
    cpus: float
    speed: float = 1.0

    @property
    def name(self) -> str:
        """Return the node's name: n1, n2 and so on."""
        return f"n{self.index}"

    @property
    def quota(self) -> float:
        """Return the node's effective CPU quota, in CPUs."""
        return self.cpus * self.speed


@dataclass
class Lab:
    """A lab as described by ``lab.json``; the paths are valid before it exists and after it is gone."""

    name: str
    nodes: list[Node] = field(default_factory=list)
    link: int = 0  # bit/s in each direction of each node; 0: as fast as it goes
    settings: dict[str, Any] = field(default_factory=dict)  # keys of omdiscd.toml that differ from the lab's own
    hidden: list[str] = field(default_factory=list)  # paths of the machine that a new node does not have

    @property
    def directory(self) -> Path:
        """Return the mount point of the lab's tmpfs."""
        return LABS / self.name

    @property
    def description(self) -> Path:
        """Return the path of ``lab.json``, which ``up`` writes after validating its arguments and before starting anything."""
        return self.directory / "lab.json"

    @property
    def switch(self) -> Path:
        """Return the path at which the network namespace of the lab's bridge is bind-mounted."""
        return self.directory / "switch"

    @property
    def criu_cache(self) -> Path:
        """Return the path of CRIU's kernel feature cache, which all nodes share. The file is missing if there is no CRIU."""
        return self.directory / "criu" / "criu.kdat"

    @property
    def criu_features(self) -> Path:
        """Return the path of the cached probe of CRIU's features, which is copied into each node."""
        return self.directory / "criu" / "mig" / "criu-features.json"

    @property
    def cgroup(self) -> Cgroup:
        """Return the v2 cgroup that contains all nodes of the lab."""
        return Cgroup(root() / f"moslab-{self.name}")

    def node_cgroup(self, node: Node) -> Cgroup:
        """Return the v2 cgroup of ``node``, which is the root of its cgroup namespace."""
        return Cgroup(self.cgroup.path / node.name)

    def node_directory(self, node: Node) -> Path:
        """Return the directory with the disk, socket and state of ``node``."""
        return self.directory / node.name

    def socket(self, node: Node) -> Path:
        """Return the path of the socket on which the node's init listens."""
        return self.node_directory(node) / "init.sock"

    def pid_file(self, node: Node) -> Path:
        """Return the path of the file that holds the machine's PID of the node's init."""
        return self.node_directory(node) / "init.pid"

    def cut_file(self, node: Node) -> Path:
        """Return the path of the marker file that exists while the node's link is cut."""
        return self.node_directory(node) / "cut"

    def node(self, name: str) -> Node:
        """Return the node called ``name``. Raises :class:`BadInput` if there is none."""
        for n in self.nodes:
            if n.name == name:
                return n
        raise BadInput(f"there is no node {name} in lab {self.name}", hint="its nodes are " + " ".join(n.name for n in self.nodes))

    def save(self) -> None:
        """Write the lab's description to ``lab.json``."""
        text = json.dumps(dataclasses.asdict(self), indent=1)
        self.description.write_text(text)

    def exists(self) -> bool:
        """Return whether any part of this lab exists: running, starting, or left by a crash."""
        return self.directory.exists() or self.cgroup.exists()


def check_name(name: str) -> str:
    """Return the lab name ``name``, or raise :class:`BadInput` if it is unusable in a path, a cgroup name or a mount option."""
    if not _NAME.fullmatch(name):
        raise BadInput(f"a lab cannot be called {name!r}", hint="1 to 32 letters, digits, - and _; the first a letter or digit")
    return name


def load(name: str) -> Lab:
    """Load the description of lab ``name``. Raises :class:`BadInput` if the lab is missing or incomplete."""
    lab = Lab(check_name(name))
    try:
        m = json.loads(lab.description.read_text())
    except FileNotFoundError:
        if lab.exists():
            raise BadInput(f"lab {name} is not complete: its start was interrupted", hint=f"moslab --lab {name} down") from None
        raise BadInput(f"there is no lab {name}", hint=f"moslab --lab {name} up") from None
    lab.nodes = [Node(**n) for n in m["nodes"]]
    lab.link, lab.settings, lab.hidden = m["link"], m["settings"], m.get("hidden", [])
    return lab


def plan(
    name: str,
    count: int,
    *,
    speeds: dict[str, float],
    link: int,
    settings: dict[str, Any],
    cpus: float | None = None,
    cores: int | None = None,
) -> Lab:
    """Describe a new lab of ``count`` nodes. Raises :class:`BadInput` for unknown nodes, or for more CPUs than the machine has.

    Each node gets ``cpus`` CPUs times its speed. The default, 0.9 x cores / count, lets all nodes run at once. The subnet is derived
    from the name: labs are isolated and could share one, but distinct addresses make logs easier to read.
    """
    if not 1 <= count <= MAX_NODES:
        raise BadInput(f"a lab has 1 to {MAX_NODES} nodes, not {count}")
    lab = Lab(check_name(name), link=link, settings=settings)
    a, b = hashlib.sha256(name.encode()).digest()[:2]
    cores = cores or len(os.sched_getaffinity(0))
    cpus = round(0.9 * cores / count, 3) if cpus is None else cpus
    if not 0.01 <= cpus <= cores:
        raise BadInput(f"--cpus {cpus:g}: this machine has {cores}")
    for i in range(1, count + 1):
        lab.nodes.append(Node(i, f"10.{a}.{b}.{i}", f"02:6d:6c:{a:02x}:{b:02x}:{i:02x}", cpus))
    for node, speed in speeds.items():
        if not 0.01 <= speed <= 1:
            raise BadInput(f"speed {speed:g} of {node}: must be between 0.01 and 1")
        lab.node(node).speed = speed
    return lab
