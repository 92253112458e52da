"""Restarts jobs of ``mosrun -A`` from their last checkpoint, unattended, after a reboot, a takeover or the death of their agent.

Each job is started by running ``mosctl recover`` as its user. Its terminal is gone, so its output goes to a file in its start directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import subprocess
import sys
from collections.abc import Iterator

from mig import eventloop
from mig.agent.cgroups import Placement
from mig.checkpoints import disk, hung_mounts
from mig.checkpoints.disk import About, CheckpointDir, Damaged
from mig.guard import failback
from mig.guard.files.as_user import as_user
from mig.guard.job_output import open_output
from mig.kernel import libc, pidfd, portable, priority, strictfs
from mig.model import ProcessId
from mig.tasks import Tasks
from omdiscd.events import Events
from omdiscd.failover import restart_cgroups

log = logging.getLogger(__name__)

_scheduled: set[str] = set()
waiting: dict[str, str] = {}
"""The reason and remedy for each job that cannot restart here until someone decides, by checkpoint name."""
SETTLED_S = 5.0
"""Seconds to wait after omdiscd starts, so that the nodes on which jobs can resume are known."""
RETRIES = 3
"""How often a restart is repeated that was interrupted, for example by a restart of omdiscd or the death of a helper."""
_MOSCTL = sys.executable, "-P", "-s", "-c", "from omtools.mosctl import main; raise SystemExit(main())"
"""Imports nothing from the job's directory or the user's site-packages."""
_REDIRECT = 'read _; exec </dev/null >>"$0" 2>&1; cd "${0%/*}/" && exec "$@"'
"""Runs its arguments in the directory of the file ``$0``, which gets their output."""


async def after_reboot(events: Events) -> None:
    """Restart all jobs with periodic checkpoints that a reboot interrupted."""
    await asyncio.sleep(SETTLED_S)
    for kept in disk.everything():
        with contextlib.suppress(Damaged):
            if strictfs.exists(kept.start) and kept.about().boot != pidfd.boot_id():
                await _remove_if_never_saved(kept)
    await asyncio.gather(*(start(kept, about, events) for kept, about in _interrupted_jobs()))


async def after_agent_death(who: ProcessId, events: Events) -> None:
    """Restart job ``who`` from its last periodic checkpoint, after its agent was killed and its deputy and guest died with it."""
    kept = CheckpointDir.of(who)
    try:
        if kept.numbers() and _restarts_by_itself(about := kept.about()):
            await start(kept, about, events)
        elif strictfs.exists(kept.start):
            await _remove_if_never_saved(kept)
    except Damaged as e:
        log.warning("%s", e)


async def _remove_if_never_saved(kept: CheckpointDir) -> None:
    """Remove the directory of a job that has ended with its agent before its first checkpoint. Only that agent could use it."""
    if not kept.numbers() and not kept.about().guarded:
        await asyncio.to_thread(kept.forget)


async def retry_interrupted(events: Events) -> None:
    """Repeat the restarts that have ended without a result, until cancelled."""
    retries: dict[int, int] = {}  # by inode, because a restart renames the directory
    tasks = Tasks()
    while True:
        await asyncio.sleep(SETTLED_S)
        before, retries = retries, {}
        for kept in disk.everything():
            with contextlib.suppress(OSError, Damaged):  # it is locked by a recovery, or has just been renamed by one
                if not kept.is_restart_pending:
                    continue
                inode, about = kept.directory.stat().st_ino, kept.about()
                retries[inode] = before.get(inode, 0)
                if not _is_abandoned(kept, about):
                    continue
                retries[inode] += 1
                if retries[inode] <= RETRIES:
                    tasks.spawn(start(kept, about, events))
                else:
                    kept.clear_restart()
                    why = f"its restart has failed {RETRIES + 1} times; to try again: mosctl recover {kept.name}"
                    events.add("recover", pid=about.pid, comm=about.comm, outcome="failed", reason=why)


def _is_abandoned(kept: CheckpointDir, about: About) -> bool:
    """Return whether nobody works on the job's restart."""
    if kept.name in _scheduled or kept.elsewhere or not _restarts_by_itself(about):
        return False
    with kept.recovery_lock():
        return not any(pidfd.still(ProcessId(p[0], p[1], about.boot)) for p in ((about.pid, about.start), about.agent) if p)


def _restarts_by_itself(about: About) -> bool:
    return bool(about.every) and not about.failed and not about.flags.get("queued")


def _interrupted_jobs() -> Iterator[tuple[CheckpointDir, About]]:
    for kept in disk.everything():
        try:
            about = kept.about()
        except Damaged as e:
            log.warning("%s", e)
            continue
        if _restarts_by_itself(about) and about.boot != pidfd.boot_id() and (kept.numbers() or about.guarded) and not kept.elsewhere:
            yield kept, about


async def start(kept: CheckpointDir, about: About, events: Events) -> None:
    """Restart a job as soon as that is permitted and wait for its exit, unless another node has it or this daemon is at it already."""
    with contextlib.suppress(OSError):  # a full disk prevents only the retries
        kept.record_restart()
    if kept.name in _scheduled:
        return
    _scheduled.add(kept.name)
    try:
        if await _wait_for_permission(kept, about, events):
            await _run(kept, about, events)
    finally:
        _scheduled.discard(kept.name)


async def _wait_for_permission(kept: CheckpointDir, about: About, events: Events) -> bool:
    """Wait for the job's guard, and return whether the job may restart here."""
    reported = ""
    try:
        while (why := await failback.refused(kept, about)) is not None:
            if why.message != reported:
                reported = why.message
                events.add("recover", pid=about.pid, comm=about.comm, outcome="waits", reason="; ".join([why.message, *why.reasons]))
            if why.final:
                if not about.root:
                    kept.record_takeover("taken")
                kept.clear_restart()
                return False
            waiting[kept.name] = "; ".join([*why.reasons, why.hint])
            await asyncio.sleep(SETTLED_S)
            if not strictfs.exists(kept.directory):
                return False  # the checkpoint was recovered or dropped by hand
    finally:
        waiting.pop(kept.name, None)
    return True


def output(kept: CheckpointDir, about: About, *, on_guard: bool) -> str:
    """Create, as the job's user, the file that replaces the job's pipes and terminal, and return its path. Blocks; raises ``OSError``."""
    fd, path = as_user(str(kept.directory), lambda: open_output(about, on_guard=on_guard))
    os.close(fd)
    return path


def _as_owner(about: About) -> list[str]:
    """Return the prefix that runs a command as the job's user, with the capability to choose a child's PID.

    The user cannot trace a process that has a capability, and mosctl drops it as soon as it has forked the job's process.
    """
    groups = f"--groups={','.join(f'+{gid}' for gid in about.groups)}" if about.groups else "--clear-groups"
    command = ["/usr/bin/setpriv", f"--reuid=+{about.uid}", f"--regid=+{about.gid}", groups]  # without the sign, a name would come first
    if about.uid and libc.is_capable(libc.CAP_CHECKPOINT_RESTORE):
        command += [f"--{kind}-caps=+cap_{libc.CAP_CHECKPOINT_RESTORE}" for kind in ("inh", "ambient")]
    return command


async def _run(kept: CheckpointDir, about: About, events: Events) -> None:
    """Run ``mosctl recover`` for a job, and wait for it to exit."""
    what = f"{about.comm} ({about.pid})"

    def show(why: str) -> None:
        waiting.pop(kept.name, None)
        if why:
            waiting[kept.name] = why
            events.add("recover", pid=about.pid, comm=about.comm, outcome="waits", reason=why)

    try:
        async with hung_mounts.watched(kept, show):
            file = await asyncio.to_thread(output, kept, about, on_guard=bool(about.root))
        child = subprocess.Popen(  # it must outlive omdiscd, and asyncio kills a child whose transport is collected
            [*_as_owner(about), "/bin/sh", "-c", _REDIRECT, file, *_MOSCTL, "recover", kept.name],
            cwd="/", stdin=subprocess.PIPE, start_new_session=True,
        )  # fmt: skip
        assert child.stdin is not None
        with contextlib.closing(child.stdin):  # the shell waits for EOF before it execs
            priority.ordinary(child.pid)
            was = Placement.from_map(about.placement)
            # on a guard, the record comes from another machine and must not name a local cgroup
            if why := await restart_cgroups.place(child.pid, about.uid, Placement(limits=was.limits) if about.root else was):
                events.add("limits", pid=about.pid, comm=about.comm, outcome="failed", reason=f"it resumes without its limits: {why}")
    except OSError as e:
        events.add("recover", pid=about.pid, comm=about.comm, outcome="failed", error=str(e), reason=f"{kept.name} stays")
        return
    log.info("%s is restarted from its checkpoint %s; it writes to %s", what, kept.name, file)
    with open(portable.pidfd_open(child.pid), "rb", buffering=0) as exited:
        await eventloop.readable(exited.fileno())
    if status := child.wait():
        events.add("recover", pid=about.pid, comm=about.comm, outcome="ended", status=status, reason=f"its last output is in {file}")
