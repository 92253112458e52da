"""The cgroups of a process in all mounted hierarchies: v2, and on a hybrid machine those of v1."""

from __future__ import annotations

import functools
import os
import re
from pathlib import Path

from mig import paths
from mig.kernel import cgroup, mounts
from mig.records import record

_OURS_V2 = re.compile(rf"{paths.CAPTURED_GROUP}\d+(-lent)?")
_OURS_V1 = re.compile(rf"{paths.AGE_GROUP}\d+")


@record(frozen=True)
class Membership:
    """A process's cgroup in one hierarchy: its directory ``path``, the hierarchy's ``mount`` point, and its v1 ``controllers``."""

    controllers: tuple[str, ...]
    mount: Path
    path: Path

    def upwards(self) -> list[Path]:
        """Return the group and its ancestors, excluding the mount point, whose limits are those of the whole node."""
        return [self.path, *self.path.parents][: len(self.path.parts) - len(self.mount.parts)]


@functools.cache
def _mounted() -> list[tuple[frozenset[str] | None, str, Path]]:
    """Return the superblock options (None for v2), root group and mount point of each cgroup mount."""
    found = []
    for fields in (line.split(b" ") for line in Path("/proc/self/mountinfo").read_bytes().splitlines()):
        kind, _, options = fields[fields.index(b"-") + 1 :][:3]
        if kind in (b"cgroup", b"cgroup2"):
            v1 = frozenset(os.fsdecode(options).split(",")) if kind == b"cgroup" else None
            found.append((v1, mounts.unescape(fields[3]), Path(mounts.unescape(fields[4]))))
    return found


def of(pid: int | str = "self") -> list[Membership]:
    """Return the cgroups of ``pid`` in all hierarchies. A child group that we created for a move or a CPU share counts as its parent.

    A hierarchy is omitted if it is not mounted, or if the group is outside the mounted part. Raises ``ProcessLookupError``.
    """
    return [m for controllers, name in cgroup.memberships(pid) if (m := _membership(tuple(controllers), name)) is not None]


@functools.lru_cache(maxsize=256)
def _membership(controllers: tuple[str, ...], name: str) -> Membership | None:
    group = Path(name.removesuffix(" (deleted)"))
    if (_OURS_V1 if controllers else _OURS_V2).fullmatch(group.name):
        group = group.parent
    for options, top, where in _mounted():
        same = options.issuperset(controllers) and bool(controllers) if options is not None else not controllers
        if same and ".." not in group.parts and group.is_relative_to(top):
            return Membership(controllers, where, where / group.relative_to(top))
    return None


def find(groups: list[Membership], controller: str = "") -> Membership | None:
    """Return the membership in the v1 hierarchy of ``controller``, or in v2 if no controller is given. None if there is none."""
    return next((g for g in groups if (controller in g.controllers if controller else not g.controllers)), None)


def captured(pid: int) -> Path:
    """Return the path of the v2 group that holds the tree of ``pid`` during its first move. Raises ``OSError``.

    It is a child of the tree's own group, which thus keeps its limits and never looks empty: systemd would stop an empty scope.
    """
    own = cgroup.of(pid)
    return (own.parent if _OURS_V2.fullmatch(own.name) else own) / f"{paths.CAPTURED_GROUP}{pid}"


def frozen(groups: list[Membership]) -> bool:
    """Whether somebody has frozen one of these groups or an ancestor, as ``systemctl freeze`` does.  Raises ``OSError``."""
    if (v1 := find(groups, "freezer")) is not None and v1.upwards() and (v1.path / "freezer.state").read_text().strip() != "THAWED":
        return True
    return (v2 := find(groups)) is not None and cgroup.Cgroup(v2.path).is_freeze_requested()
