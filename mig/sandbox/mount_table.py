"""Decide from a view's mount table alone whether one FUSE mount and a cell's /proc can reproduce it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import combinations
from typing import NamedTuple

from mig.kernel.mounts import unescape

PROC = "/proc"
MASKED = ("kcore", "kmsg", "keys", "sysrq-trigger", "timer_list", "kpagecount", "kpageflags", "kpagecgroup", "mtrr", "slabinfo")
"""The entries of /proc that a cell hides from a guest."""
_HARMLESS = ("/proc/sys/fs/binfmt_misc", "/proc/sys/kernel/random/boot_id", "/proc/fs/nfsd", *(f"/proc/{name}" for name in MASKED))
_DEVICES = ("devtmpfs", "devpts")


class Mount(NamedTuple):
    """One line of /proc/PID/mountinfo. ``source`` is the mounted directory inside its file system, and ``where`` the mount point."""

    id: int
    parent: int
    device: str
    source: str
    where: str
    kind: str
    options: frozenset[str]


def parse(data: bytes) -> list[Mount]:
    """Parse /proc/PID/mountinfo. The options are those of the mount and of its file system."""
    out = []
    for f in (line.split(b" ") for line in data.split(b"\n") if line):
        options = frozenset(unescape(f[5] + b"," + f[-1]).split(","))
        out.append(Mount(int(f[0]), int(f[1]), f[2].decode(), unescape(f[3]), unescape(f[4]), unescape(f[f.index(b"-") + 1]), options))
    return out


def is_below(path: str, directory: str) -> bool:
    """Return whether ``path`` is ``directory`` or inside it."""
    return f"{path}/".startswith(directory.rstrip("/") + "/")


def relative(path: str, directory: str) -> str:
    """Return ``path`` as a process sees it whose root is ``directory``, which contains it."""
    return path[len(directory.rstrip("/")) :] or "/"


def _joined(directory: str, path: str) -> str:
    return (directory.rstrip("/") + path).rstrip("/") or "/"


def visible(table: Sequence[Mount]) -> list[Mount]:
    """Return the mounts that no other mount covers."""
    children: dict[int, list[Mount]] = {}
    ids = {m.id for m in table}
    for m in table:
        children.setdefault(m.parent if m.parent in ids and m.parent != m.id else -1, []).append(m)
    out, todo = [], [-1]
    while todo:
        siblings = children.get(todo.pop(), [])
        for m in siblings:
            if not any(o.where != m.where and is_below(m.where, o.where) for o in siblings):
                todo.append(m.id)
                out += [] if any(c.where == m.where for c in children.get(m.id, [])) else [m]
    return out


def at(mounts: Sequence[Mount], path: str) -> Mount | None:
    """Return the one of the :func:`visible` ``mounts`` that contains ``path``."""
    return max((m for m in mounts if is_below(path, m.where)), key=lambda m: len(m.where), default=None)


def below(mounts: Sequence[Mount], root: str) -> list[Mount]:
    """Return the :func:`visible` ``mounts`` as a process sees them whose root is ``root``."""
    inside = [m._replace(where=relative(m.where, root)) for m in mounts if is_below(m.where, root)]
    if (top := at(mounts, root)) is not None and top.where != root:
        inside.append(top._replace(where="/", source=_joined(top.source, relative(root, top.where))))
    return inside


def proc_access(mounts: Sequence[Mount]) -> str:
    """Return ``rw`` or ``ro`` if the view has procfs at /proc, otherwise ""."""
    m = at(mounts, PROC)
    return "" if m is None or m.kind != "proc" else "ro" if "ro" in m.options else "rw"


def unlike_a_cell(mounts: Sequence[Mount]) -> str:
    """Return how the view's procfs differs from what a cell can provide, or ""."""
    for m in mounts:
        if m.kind == "proc" and "subset=pid" in m.options:
            return "a /proc that shows only processes"
        if m.kind == "proc" and _joined(PROC, m.source) != m.where:
            return f"a proc file system at {m.where}"
        if m.kind != "proc" and m.where != PROC and is_below(m.where, PROC) and not any(is_below(m.where, h) for h in _HARMLESS):
            return f"a mount over {m.where}"
    return ""


def conflicting_alias(mounts: Sequence[Mount], is_placeholder: Callable[[str], bool] = lambda _: False) -> tuple[str, str] | None:
    """Return two paths that lead to the same file, but differ in being writable or in the mounts below them; or None.

    A host has one inode for a file under both, so a descriptor from the read-only path could change its attributes
    (:mod:`mig.homefs.bind_mounts`). That does not matter if ``is_placeholder`` holds for both paths.
    """

    def contents(path: str) -> set[tuple[str, str, str, bool]]:
        return {(m.where, m.device, m.source, "ro" in m.options) for m in below(mounts, path)}

    for pair in combinations((m for m in mounts if m.kind not in _DEVICES and not is_below(m.where, PROC)), 2):
        outer, inner = sorted(pair, key=lambda m: len(m.source))
        if outer.device == inner.device and is_below(inner.source, outer.source):
            alias = _joined(outer.where, relative(inner.source, outer.source))
            differs = at(mounts, alias) == outer and contents(alias) != contents(inner.where)
            if differs and not (is_placeholder(alias) and is_placeholder(inner.where)):
                return alias, inner.where
    return None
