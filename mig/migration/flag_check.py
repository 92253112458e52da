"""Verify after a dump that the flags of the mappings, which were read before the freeze, were still current.

Reading them takes 8 ms/GiB, so the dump helper does it while the destination restores, or after a checkpoint's pause.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from mig.criu.dumper import Dumper
from mig.criu.process_attrs import Setting


async def begin(dumper: Dumper | None, saved: Iterable[Setting]) -> None:
    """Start the check. ``saved`` are the process attributes that go with the images."""
    if dumper is not None:
        with contextlib.suppress(ConnectionError):  # the images are complete without the helper
            await dumper.begin_recheck([s.tid for s in saved if s.sealed or s.keyed])


async def finish(dumper: Dumper | None) -> str:
    """Wait for the check, if it was started, and return why the images are outdated, or "" if they are not."""
    pids = await dumper.outdated() if dumper is not None else []
    return f"process {pids[0]} changed the attributes of its memory just before the freeze" if pids else ""
