"""Withhold privileged groups from a guest on its host: remove them from the images before the restore, and add them back when it leaves.

On the host's kernel a group grants what it grants a local user: a local process of the same user could make a guest in group ``disk``
open the disk for it. Access to home's files is unaffected, because home checks it against its own record of the guest.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.errors import MigError
from mig.kernel import strictfs
from mig.model import ProcessFacts


class Withheld:
    """The groups ``gids`` that one guest does not have on this host.

    All its processes have the same groups (``ProcessFacts.groups``), and so do their children, because none is privileged.
    """

    def __init__(self, gids: Collection[int]) -> None:
        self.gids = frozenset(gids)
        self._all: list[int] = []

    def take(self, img_dir: str | os.PathLike[str]) -> None:
        """Remove the withheld groups from the images. Raises :class:`MigError` if the threads' groups differ."""
        if not self.gids:
            return
        for path, magic, core in _threads(img_dir):
            creds = core.thread_core.creds
            groups = sorted(creds.groups)
            self._all = self._all or groups
            if groups != self._all:
                raise MigError("one of its threads is in other groups than the others", hint="let all of them be in the same groups")
            creds.groups[:] = [g for g in groups if g not in self.gids]
            images.write_entries(path, magic, [core])

    def without(self, groups: Collection[int]) -> list[int]:
        """Return the groups that a guest keeps which starts here with ``groups``."""
        self._all = sorted(groups)
        return [g for g in self._all if g not in self.gids]

    def give_back(self, img_dir: str | os.PathLike[str]) -> None:
        """Add the withheld groups back to the images of a guest that is leaving."""
        if not self.gids:
            return
        for path, magic, core in _threads(img_dir):
            core.thread_core.creds.groups[:] = self._all
            images.write_entries(path, magic, [core])

    def whole(self, facts: ProcessFacts) -> dict[str, Any]:
        """Return the fields to replace in the leaving guest's facts so that they include the withheld groups."""
        return {"groups": self._all, "gids": sorted({*facts.gids, *self._all})} if self.gids else {}


def _threads(img_dir: str | os.PathLike[str]) -> Iterator[tuple[Path, bytes, Any]]:
    """Yield the path, magic and core entry of every thread's image. Zombies have no credentials and are skipped."""
    for path in sorted(strictfs.glob(Path(img_dir), "core-*.img")):
        magic, (core,) = images.read_entries(path, layout.image("core").core_entry)
        if core.HasField("thread_core") and core.thread_core.HasField("creds"):
            yield path, magic, core
