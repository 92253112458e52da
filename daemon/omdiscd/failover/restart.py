"""After a restart of this machine, or the death of a home agent, jobs of ``mosrun -A`` go on from their last checkpoint, with nobody there.

Each is started as ``mosctl recover`` would be by its user, whose terminal is gone: it writes into a file where it was started.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import Iterator

from mig.agent.cgroups import Placement
from mig.checkpoints import disk
from mig.checkpoints.disk import About, Damaged, Kept
from mig.guard import failback
from mig.guard.files.as_user import as_user
from mig.guard.job_output import open_output
from mig.kernel import pidfd
from mig.model import ProcessId
from omdiscd.events import Events
from omdiscd.failover import restart_cgroups

log = logging.getLogger(__name__)

_started: set[str] = set()
waiting: dict[str, str] = {}
"""Jobs that may not go on here as long as nobody decides: why, and what to do, by the name of their checkpoints."""
SETTLED_S = 5.0
"""Seconds after the start of omdiscd: it knows the other nodes then, on which the jobs go on."""


async def revive(events: Events) -> None:
    """Start them all again."""
    await asyncio.sleep(SETTLED_S)
    await asyncio.gather(*(_permitted(kept, about, events) for kept, about in _waiting()))


async def go_on(who: ProcessId, events: Events) -> None:
    """The agent of this process was killed, and its deputy and guest have ended with it."""
    kept = Kept.of(who)
    try:
        if kept.numbers() and (about := kept.about()).every and not about.failed:
            await _permitted(kept, about, events)
    except Damaged as e:
        log.warning("%s", e)


def _waiting() -> Iterator[tuple[Kept, About]]:
    for kept in disk.everything():
        try:
            about = kept.about()
        except Damaged as e:
            log.warning("%s", e)
            continue
        if about.every and about.boot != pidfd.boot_id() and (kept.numbers() or about.guarded) and not (kept.elsewhere or about.failed):
            yield kept, about


async def _permitted(kept: Kept, about: About, events: Events) -> None:
    """Start one again, if it has no guard that has taken it over."""
    said = ""
    try:
        while (why := await failback.refused(kept, about)) is not None:
            if why.message != said:
                said = why.message
                events.add("recover", pid=about.pid, comm=about.comm, outcome="waits", reason="; ".join([why.message, *why.reasons]))
            if why.final:
                if not about.root:
                    kept.goes_elsewhere("taken")
                return
            waiting[kept.name] = "; ".join([*why.reasons, why.hint])
            await asyncio.sleep(SETTLED_S)
            if not kept.directory.exists():
                return  # somebody has decided
    finally:
        waiting.pop(kept.name, None)
    await start(kept, about, events)


def output(kept: Kept, about: About, *, on_guard: bool) -> str:
    """Create the file for what the job wrote to pipes and terminal, as its user; returns the path.  Blocking; raises ``OSError``."""
    fd, path = as_user(str(kept.directory), lambda: open_output(about, on_guard=on_guard))
    os.close(fd)
    return path


async def start(kept: Kept, about: About, events: Events) -> None:
    """Have it go on, and wait for its end; once, whoever asks for it."""
    if kept.name in _started:
        return
    _started.add(kept.name)
    what = f"{about.comm} ({about.pid})"
    child = None
    try:
        file = await asyncio.to_thread(output, kept, about, on_guard=bool(about.root))
        command = [sys.executable, "-c", "from omtools.mosctl import main; raise SystemExit(main())", "recover", kept.name]
        child = await asyncio.create_subprocess_exec(
            "/bin/sh", "-c", 'read _; exec "$@" </dev/null >>"$0" 2>&1', file, *command, user=about.uid, group=about.gid,
            extra_groups=about.groups, cwd=os.path.dirname(file), stdin=asyncio.subprocess.PIPE, start_new_session=True,
        )  # fmt: skip
        assert child.stdin is not None
        with contextlib.closing(child.stdin):  # it waits for that
            was = Placement.from_map(about.placement)
            # on a guard the record is another machine's word: it names no group of this one
            if why := await restart_cgroups.place(child.pid, about.uid, Placement(limits=was.limits) if about.root else was):
                events.add("limits", pid=about.pid, comm=about.comm, outcome="failed", reason=f"it goes on without its limits: {why}")
    except OSError as e:
        events.add("recover", pid=about.pid, comm=about.comm, outcome="failed", error=str(e), reason=f"{kept.name} stays")
        return
    finally:
        if child is None:
            _started.discard(kept.name)
    log.info("%s goes on from its checkpoint %s; it writes to %s", what, kept.name, file)
    status = await child.wait()
    _started.discard(kept.name)
    if status:
        events.add("recover", pid=about.pid, comm=about.comm, outcome="ended", status=status, reason=f"its last words are in {file}")
