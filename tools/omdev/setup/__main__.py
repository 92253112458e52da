"""``python -m omdev.setup [GROUP…]``: installs whatever this clone is missing."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

from omtools.setup import cockpit, criu, debian, helpers, isolation, starter
from omtools.setup.base import reported

from omdev.setup import condor, emulator, packages, python_env, unpacked
from omdev.setup.clone import PLACE, compile_sources


def bring(more: list[str]) -> None:
    """Install what is missing, including the package groups ``more``; raise :class:`SetupError` on failure."""
    debian.install(packages.of(["clone", "demo", *more]))
    debian.load_fuse()
    python_env.create()
    with ThreadPoolExecutor(1) as background:  # pip takes as long as these steps together
        installed = background.submit(python_env.install)
        compile_sources()
        helpers.build(PLACE.libexec)
        unpacked.fetch(more)
        installed.result()
    starter.put(PLACE.python.parent, PLACE.libexec)
    isolation.isolate(PLACE.python.parent, PLACE.libexec)
    criu.install(PLACE)
    if "thorough" in more:
        cockpit.fetch(PLACE.libexec)
    if "soak" in more:
        condor.fetch()
    if "machines" in more:
        emulator.fetch()


if __name__ == "__main__":
    sys.exit(reported(lambda: bring(sys.argv[1:])))
