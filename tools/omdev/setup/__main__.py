"""``python -m omdev.setup [GROUP…]``: installs whatever this clone is missing."""

from __future__ import annotations

import sys

from omtools.setup import cockpit, criu, debian, helpers, starter
from omtools.setup.base import reported

from omdev.setup import condor, emulator, packages, python_env, unpacked
from omdev.setup.clone import PLACE


def bring(more: list[str]) -> None:
    """Install what is missing, including the package groups ``more``; raise :class:`SetupError` on failure."""
    debian.install(packages.of(["clone", "demo", *more]))
    debian.load_fuse()
    python_env.create()
    helpers.build(PLACE.libexec)
    starter.put(PLACE.python.parent, PLACE.libexec)
    criu.install(PLACE)
    unpacked.fetch(more)
    if "thorough" in more:
        cockpit.fetch(PLACE.libexec)
    if "soak" in more:
        condor.fetch()
    if "machines" in more:
        emulator.fetch()


if __name__ == "__main__":
    sys.exit(reported(lambda: bring(sys.argv[1:])))
