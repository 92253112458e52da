"""Name the file system that keeps a job's restart waiting, such as an NFS mount whose server is gone."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from mig import timeouts
from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.checkpoints.files import ACCESSES, accesses, other_jobs
from mig.checkpoints.files.entry import Entry
from mig.checkpoints.home_files import user_of
from mig.homefs.undo import records
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.sandbox import mount_table

log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def watched(kept: CheckpointDir, show: Callable[[str], None]) -> AsyncIterator[None]:
    """While the context lasts, call ``show`` with a message when one of the job's file systems hangs, and with "" when that is over."""
    shown = ""

    async def watch() -> None:
        nonlocal shown
        probes: dict[str, threading.Thread] = {}
        while True:
            await asyncio.sleep(timeouts.MOUNT_ANSWERS())
            try:
                point = await asyncio.to_thread(_find_hung, kept, probes)
            except (OSError, RuntimeError, Damaged, records.Damaged) as e:  # RuntimeError: no thread
                log.info("the file systems of %s cannot be probed: %s", kept.name, e)
                continue
            if (why := point and f"the file system at {point} does not answer; its restart continues when that does") != shown:
                show(shown := why)

    watching = asyncio.create_task(watch())
    try:
        yield
    finally:
        watching.cancel()
        if shown:
            show("")


def _find_hung(kept: CheckpointDir, probes: dict[str, threading.Thread]) -> str:
    """Return the first of the job's mount points that does not answer, or "".  ``probes`` keeps the blocked threads, one for each."""
    user = user_of(kept)
    for point in _mount_points(kept):
        if point not in probes or not probes[point].is_alive():
            probes[point] = threading.Thread(target=_probe, args=(point, user), name="mount probe", daemon=True)
            probes[point].start()
            probes[point].join(timeouts.MOUNT_ANSWERS())
        if probes[point].is_alive():
            return point
    return ""


def _mount_points(kept: CheckpointDir) -> list[str]:
    """Return the mount points on the paths that the job has used, parents first."""
    about = kept.about()
    paths = {os.fsencode(about.directory), *(path for path, _ in other_jobs.changes(str(kept.undo)))}
    paths.update(e.path for e in accesses.since(kept.directory / ACCESSES, 0).read)
    paths.update(Entry.from_map(m).path for number in kept.numbers()[-1:] for m in kept.state(number).files or ())
    points = {m.where for m in mount_table.parse(Path("/proc/self/mountinfo").read_bytes())}
    names = [about.root] if about.root else list(map(os.fsdecode, paths))
    return sorted(point for point in points if any(mount_table.is_below(name, point) for name in names))


def _probe(point: str, user: User) -> None:
    with contextlib.suppress(OSError), acting_as(user):  # an error is an answer
        os.statvfs(point)  # unlike stat(2), it is never answered from a cache
