"""A cell's cgroup, together with the groups that belong to the cell elsewhere in the hierarchies.

At home the guest's group is inside its deputy's unit; on a host it may have groups in v1 hierarchies. Their paths are stored in an
extended attribute of the cell's group, so that they can be cleaned up after the keeper's death.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from mig.kernel.cgroup import Cgroup

_ATTRIBUTE = "user.mig.groups"
_GONE = (errno.ENOENT, errno.ENODEV)
"""The errnos for a removed cgroup. A unit's manager removes all its groups once it is empty."""


class CellGroup(Cgroup):
    """A cell's cgroup. Killing or removing it also covers the groups that were attached to it."""

    def attach(self, path: Path) -> Cgroup:
        """Create a group elsewhere that belongs to this cell; idempotent.  Raises ``OSError``."""
        known = [g.path for g in self._attached()]
        if path not in known:
            os.setxattr(self.path, _ATTRIBUTE, b"\0".join(map(os.fsencode, [*known, path])))
        path.mkdir(exist_ok=True)
        return Cgroup(path)

    def begin_to_kill(self) -> None:
        """Send SIGKILL to all groups without waiting. PID 1 is killed first, because its exit signals that the whole cell is dying."""
        super().begin_to_kill()
        for group in self._attached():
            with _unless_gone():  # v1 has no such file, and its members are in a group of v2, too
                group.begin_to_kill()

    def events(self) -> dict[str, str]:
        """Return cgroup.events, with ``populated`` set if any attached group is populated."""
        events = super().events()
        for group in self._attached():
            with _unless_gone():
                if group.populated():
                    events["populated"] = "1"
        return events

    def remove(self, timeout: float = 5.0) -> None:
        """Remove the attached groups, then this one."""
        for group in self._attached():
            group.remove(timeout)
        super().remove(timeout)

    def reset(self, guest: Cgroup) -> None:
        """Remove all of an empty cell's groups but its child ``guest``, and restore the settings of new groups. Raises ``OSError``."""
        self._wait("populated", "0", 1.0)  # a process may still count just after it was reaped
        for group in (attached := self._attached()):
            group.remove()
        if attached:
            os.removexattr(self.path, _ATTRIBUTE)
        for path in set(self.subtree()) - {self.path, guest.path}:
            Cgroup(path).remove()
        if controllers := (self.path / "cgroup.subtree_control").read_text().split():  # their limits and charges go with them
            self._write("cgroup.subtree_control", " ".join(f"-{name}" for name in controllers))
        for name, value in (("cpu.idle", "0"), ("cpu.weight", "100")):
            with contextlib.suppress(FileNotFoundError):  # no cpu controller
                self._write(name, value)
        guest.thaw()
        os.utime(self.path)  # omdiscd removes an empty group that is old and has no work directory

    def _attached(self) -> list[Cgroup]:
        try:
            return [Cgroup(os.fsdecode(p)) for p in os.getxattr(self.path, _ATTRIBUTE).split(b"\0")]
        except OSError as e:
            if e.errno in (errno.ENODATA, errno.EOPNOTSUPP, *_GONE):
                return []
            raise


@contextlib.contextmanager
def _unless_gone() -> Iterator[None]:
    try:
        yield
    except OSError as e:
        if e.errno not in _GONE:
            raise
