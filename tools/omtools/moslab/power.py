"""The life cycle of a lab and its nodes: up, kill, start, down."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
from pathlib import Path
from typing import Any

from mig.config import Config
from mig.criu import layout
from mig.errors import BadInput, MigError
from mig.kernel import cgroup, libc, mounts
from omtools.moslab import container, enter, limits, network
from omtools.moslab.lab import LABS, Lab, Node

TMPFS_SHARE = "50%"
"""Maximum share of the machine's memory for the disks of one lab's nodes."""


def defaults(lab: Lab, node: Node) -> dict[str, Any]:
    """Return the node's omdiscd configuration before the user's settings are applied."""
    return {
        "name": node.name,
        "addr": node.addr,
        "interfaces": ["eth0"],
        "seeds": [n.addr for n in lab.nodes if n is not node],
        "speed": node.speed,
        "cpus": node.cpus,
        "allow_root_guests": True,
        "auto": "mosrun",
        "faults": True,
    }


def configuration(lab: Lab, node: Node) -> str:
    """Return the text of the node's omdiscd.toml. Raises :class:`BadInput` for settings that omdiscd would reject."""
    values = {**defaults(lab, node), **lab.settings}
    Config.from_map(values, source="--set")
    return "".join(f"{k} = {_toml(v)}\n" for k, v in values.items())


def _toml(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    if isinstance(value, str):
        return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return repr(value)


def up(lab: Lab) -> list[str]:
    """Create the lab and start all nodes with their daemons. On any error, remove what was created.

    Return warnings about optional features that this machine lacks. Raises :class:`BadInput` if the lab exists, or :class:`MigError` if
    a required feature is missing.
    """
    key = secrets.token_bytes(32)
    disks = {n.name: container.Disk(configuration(lab, n), key) for n in lab.nodes}
    if lab.exists():
        raise BadInput(f"there is a lab {lab.name} already", hint=f"moslab --lab {lab.name} down")
    _claim(lab)
    home = cgroup.of(os.getpid())
    try:
        libc.mount("tmpfs", lab.directory, "tmpfs", libc.MS_NOSUID, f"mode=755,size={TMPFS_SHARE}")
        no_quota = limits.create(lab)
        limits.join_launch(lab)
        lab.save()
        network.make_switch(lab)
        prepare_criu(lab)
        launches = [container.Launch(lab, node, disks[node.name]) for node in lab.nodes]
        _connect_and_boot(lab, launches)
        cgroup.Cgroup(home).add(os.getpid())
    except BaseException:
        cgroup.Cgroup(home).add(os.getpid())  # out of the group that is about to be killed
        down(lab)
        raise
    return [f"the nodes have no CPU quota: {no_quota}"] if no_quota else []


def _claim(lab: Lab) -> None:
    """Make the lab's directory; raises :class:`BadInput` when somebody else just did."""
    while True:
        LABS.mkdir(exist_ok=True)
        try:
            lab.directory.mkdir()
        except FileNotFoundError:
            continue  # the `down` of another lab has just removed the parent
        except FileExistsError:
            raise BadInput(f"lab {lab.name} is being started by somebody else") from None
        return


def _connect_and_boot(lab: Lab, launches: list[container.Launch]) -> None:
    """Give the launched nodes their network, wait until they serve, start their daemons."""
    for launch in launches:
        network.plug(lab, launch.node, launch.pid())
    for launch in launches:
        launch.wait()
    for launch in launches:
        enter.start_daemon(lab, launch.node)


def prepare_criu(lab: Lab) -> None:
    """Examine CRIU, and let it examine the kernel, once for all nodes: 0.2 s of each, and 20-50 ms of each start of CRIU.

    CRIU's cache holds facts of the running kernel only, so that it is as true in a node as where it was made.  CRIU writes it only where
    /run is a tmpfs.  No CRIU, or one that finds fault with this kernel: nothing is cached, and ``mosctl doctor`` tells why.
    """
    if not (Path(layout.base()) / "criu").exists():
        return
    lab.criu_cache.parent.mkdir()
    pid = os.fork()
    if pid == 0:
        try:
            libc.unshare(libc.CLONE_NEWNS)
            libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
            libc.mount(lab.criu_cache.parent, "/run", None, libc.MS_BIND)
            from mig.criu import features  # not needed by what moslab does otherwise

            features.probe()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)


def kill(lab: Lab, node: Node) -> None:
    """Simulate a power loss: unplug the node first, so that no packet reaches a peer, then kill every process. The disk is kept."""
    network.unplug(lab, node)
    limits.kill_node(lab, node)
    lab.pid_file(node).unlink(missing_ok=True)
    lab.cut_file(node).unlink(missing_ok=True)


def is_on(lab: Lab, node: Node) -> bool:
    """Whether the node has live processes."""
    group = lab.node_cgroup(node)
    return group.exists() and group.populated()


def start(lab: Lab, node: Node) -> None:
    """Boot a node that is off, from its disk; raises :class:`BadInput` when it is on."""
    if is_on(lab, node):
        raise BadInput(f"{node.name} is on already")
    home = cgroup.of(os.getpid())
    limits.join_launch(lab)
    try:
        _connect_and_boot(lab, [container.Launch(lab, node, None)])
    finally:
        cgroup.Cgroup(home).add(os.getpid())


def cut(lab: Lab, node: Node) -> None:
    """Drop every packet on the node's link. Raises :class:`BadInput` if the node is off."""
    _must_be_on(lab, node)
    network.cut(lab, node)
    lab.cut_file(node).touch()


def heal(lab: Lab, node: Node) -> None:
    """Restore the node's link after :func:`cut`. Raises :class:`BadInput` if the node is off."""
    _must_be_on(lab, node)
    network.heal(lab, node)
    lab.cut_file(node).unlink(missing_ok=True)


def _must_be_on(lab: Lab, node: Node) -> None:
    if not is_on(lab, node):
        raise BadInput(f"{node.name} of lab {lab.name} is off", hint=f"moslab --lab {lab.name} start {node.name}")


def down(lab: Lab) -> None:
    """Remove whatever exists of the lab: processes, cgroups, mounts and files."""
    limits.remove(lab)
    for where in sorted(_mounts_below(lab.directory), reverse=True):
        libc.umount2(where, libc.MNT_DETACH)
    if lab.directory.exists():
        shutil.rmtree(lab.directory)  # all of it was on the tmpfs, unless up died before mounting it
    with contextlib.suppress(OSError):  # others are there, or it is gone
        LABS.rmdir()


def _mounts_below(directory: Path) -> list[str]:
    """Return the mount points at or below ``directory``, once for each mount."""
    return [m.where for m in mounts.mounted() if m.where == str(directory) or m.where.startswith(f"{directory}/")]


def status(lab: Lab) -> dict[str, Any]:
    """Return the lab's state as plain data. Each node has its power and link state, address, speed, CPUs, and the PIDs of init and
    omdiscd.
    """
    rows = []
    for node in lab.nodes:
        on = is_on(lab, node)
        daemon = init_pid = 0
        if on:
            with contextlib.suppress(MigError, FileNotFoundError):  # it went off meanwhile
                daemon = enter.daemon_pid(lab, node)
                init_pid = int(lab.pid_file(node).read_text())
        rows.append(
            {
                "name": node.name,
                "addr": node.addr,
                "state": "on" if on else "off",
                "cut": lab.cut_file(node).exists(),
                "speed": node.speed,
                "cpus": round(node.quota, 3),
                "init_pid": init_pid,
                "omdiscd": daemon,
            }
        )
    return {"lab": lab.name, "link": lab.link, "nodes": rows}
