"""The cgroup of a cell, with the groups that it has elsewhere.

At home the guest's group lies in the unit of its deputy; on a host it may have groups in v1 hierarchies.  Their paths are kept in an
extended attribute of the cell's group, so that whoever ends a cell after its keeper's death finds them.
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
"""The owner of a unit removes all of its groups once it is empty."""


class CellGroup(Cgroup):
    """Killing and removing it include the groups that were attached."""

    def attach(self, path: Path) -> Cgroup:
        """Create a group elsewhere that belongs to this cell; idempotent.  Raises ``OSError``."""
        known = [g.path for g in self._attached()]
        if path not in known:
            os.setxattr(self.path, _ATTRIBUTE, b"\0".join(map(os.fsencode, [*known, path])))
        path.mkdir(exist_ok=True)
        return Cgroup(path)

    def begin_to_kill(self) -> None:
        """As :meth:`Cgroup.begin_to_kill`; pid 1 first, by which others tell that the whole cell is ending."""
        super().begin_to_kill()
        for group in self._attached():
            with _unless_gone():  # v1 has no such file, and its members are in a group of v2, too
                group.begin_to_kill()

    def events(self) -> dict[str, str]:
        """As :meth:`Cgroup.events`; it is populated while one of its groups is."""
        events = super().events()
        for group in self._attached():
            with _unless_gone():
                if group.populated():
                    events["populated"] = "1"
        return events

    def remove(self, timeout: float = 5.0) -> None:
        """As :meth:`Cgroup.remove`."""
        for group in self._attached():
            group.remove(timeout)
        super().remove(timeout)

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
