"""The home agent's side of :mod:`mig.checkpoints.files`: a job restarts with the files that it had, or fails and names the changed ones."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import time
from collections.abc import Callable
from typing import Any

from mig import timeouts
from mig.agent.resources.fileserver_link import WHO_KILLED, FileServerLink
from mig.agent.resources.resources import Resources
from mig.checkpoints import hung_mounts
from mig.checkpoints.disk import CheckpointDir, Damaged, State
from mig.checkpoints.files import ACCESSES, COPIES, accesses, findings, other_jobs, outdated, removed, scratch
from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import USED, Entry
from mig.checkpoints.files.verify import Inputs
from mig.checkpoints.home_files import user_of
from mig.errors import CannotMove
from mig.homefs.undo import records
from mig.homefs.undo.rollback import progress
from mig.kernel import procfs
from mig.messages import file_server as f
from mig.tasks import paced

log = logging.getLogger(__name__)

_NAMED = 10
"""The most files that one error names."""
_TOO_LONG = "it has read a file whose path is longer than 4095 bytes"
_START_AGAIN = "start it again; its changes to files were undone"


class JobFiles:
    """Tracks and verifies the files of the job whose checkpoints are ``kept``."""

    def __init__(self, kept: CheckpointDir, resources: Resources) -> None:
        self._kept, self._resources = kept, resources
        self._untracked = True
        """Whether the job ran before its file server began to track it."""
        self._introduced = False
        self._large: set[tuple[int, int]] = set()
        self._synced: set[bytes] = set()
        self._left: set[bytes] = set()
        """Temporary files that other jobs restore, or whose copies are outdated. The job is told if it misses one."""
        self._reverted: set[bytes] = set()
        """Temporary files that were restored from outdated copies."""
        self._undo_warnings: list[str] = []
        self._scanner = outdated.Scanner(kept)
        self._inputs: Inputs | None = None
        self._offsets: dict[int, tuple[FileServerLink, dict[int, int]]] = {}
        """By checkpoint: the file server that can rewind the shared offsets to it, and what they were."""

    # -- taking a checkpoint -----------------------------------------------------------------------------------------------------------

    def rename(self, kept: CheckpointDir) -> None:
        """Continue with a new, empty directory."""
        self._kept, self._introduced, self._synced, self._inputs = kept, False, set(), None
        self._scanner = outdated.Scanner(kept)

    def track_from_start(self, *, has_run: bool) -> None:
        """Have the file server track the job's files from its first move on.  ``has_run``: the job has run untracked before that."""
        self._untracked = has_run
        self._resources.track_files()

    async def prepare(self) -> None:
        """Copy what can be copied while the guest still runs, to shorten the checkpoint's pause."""
        if not self._introduced:
            about = self._kept.about()
            words = [part for word in about.command for part in word.split("=", 1)]
            paths = [os.fsencode(os.path.join(about.directory, word)) for word in ["", *words]]
            began = int(about.began * 1e9)
            if self._untracked:  # that time is late by as long as the first move took, and a script makes its temporary files first
                began = min(began, time.time_ns() - int(procfs.age_s(about.pid) * 1e9) - 2 * records.COARSE_NS)
            await self._track(began=began, paths=paths, untracked=self._untracked)
            self._introduced = True
        await self.manifest()

    async def manifest(self) -> list[dict[str, Any]]:
        """Return the list of the job's files; see :class:`mig.messages.file_server.ListFiles`."""
        return (await self._resources.files.ask(f.ListFiles(directory=str(self._kept.directory)), f.Listed, wait=timeouts.SAVED())).files

    async def mark(self, number: int, temporary: list[bytes] | None = None) -> None:
        """Log the guest's reads as following checkpoint ``number`` from now on. That has to keep the ``temporary`` paths."""
        if temporary:
            await self._track(paths=temporary)
        self._offsets[number] = self._resources.files, self._shared_offsets()
        await self._track(number=number)

    def _shared_offsets(self) -> dict[int, int]:
        """Return the offsets that the job shares with processes at home, by our descriptor. Those of logs do not matter."""
        flags = {fd: fcntl.fcntl(fd, fcntl.F_GETFL) for fd in self._resources.externals.files().values()}
        return {fd: os.lseek(fd, 0, os.SEEK_CUR) for fd in flags if not (flags[fd] & os.O_APPEND and flags[fd] & os.O_WRONLY)}

    async def _track(self, **what: Any) -> bytes:
        order = f.TrackFiles(directory=str(self._kept.directory), **what)
        return (await self._resources.files.ask(order, f.Tracking, wait=timeouts.SAVED())).unwritten

    def sync(self, manifest: list[dict[str, Any]]) -> None:
        """Flush the manifest's new file copies to disk. Blocks."""
        entries = [Entry.from_map(m) for m in manifest]
        Copies(self._kept.directory / COPIES).sync([e for e in entries if e.digest not in self._synced])
        self._synced = {e.digest for e in entries}

    def forget(self, before: int) -> None:
        """Remove the logs and copies that only checkpoints older than ``before`` needed. Blocks."""
        accesses.forget(self._kept.directory / ACCESSES, before)
        self._offsets = {number: mark for number, mark in self._offsets.items() if number >= before}
        needed: list[Entry] = []
        for number in self._kept.numbers():
            with contextlib.suppress(Damaged):  # a damaged checkpoint is never used
                needed += map(Entry.from_map, self._kept.state(number).files or ())
        Copies(self._kept.directory / COPIES).keep_only(needed)

    async def scan(self, adopted: CheckpointDir | None = None) -> None:
        """Record which temporary files others have changed since the checkpoints; those in ``adopted``, before their undo, if given."""
        try:
            await asyncio.to_thread((self._scanner if adopted is None else outdated.Scanner(adopted)).scan)
        except (OSError, RuntimeError, Damaged, records.Damaged) as e:  # RuntimeError: no thread. The next scan makes up for it
            log.warning("others' changes to its temporary files cannot be recorded: %s", e)

    async def scan_periodically(self) -> None:
        """Call :meth:`scan` until cancelled."""
        while True:
            async with paced(outdated.SCAN_S):
                await self.scan()

    # -- restarting --------------------------------------------------------------------------------------------------------------------

    def check_offsets(self, number: int) -> None:
        """Raise :class:`CannotMove` if a shared offset has moved since this checkpoint, and only a killed file server knew who moved it."""
        server, then = self._offsets.get(number, (None, {}))
        if server is not self._resources.files and (moved := [fd for fd, at in self._shared_offsets().items() if then.get(fd, at) != at]):
            reasons = [f"it shares its position in {os.readlink(f'/proc/self/fd/{fd}')} with another process" for fd in moved]
            hint = f"start it again with its own redirection (mosrun -A 10 CMD > FILE); {WHO_KILLED}"
            raise CannotMove("its file server was killed, so its file positions cannot be rewound", reasons=reasons, hint=hint)

    def on_undone(self, warnings: list[str]) -> None:
        """Keep the warnings of a rollback, also for a later recovery in case this restart fails. Blocks."""
        if warnings:
            self._undo_warnings += warnings
            findings.add_warnings(self._kept, warnings)

    async def resume(self, number: int, state: State) -> bytes:
        """Have the file server, which may be a new one, track the job from this checkpoint on. Return the log records that it could not
        write.
        """
        entries = [Entry.from_map(m) for m in state.files or ()]
        self._offsets[number] = self._resources.files, self._shared_offsets()
        paths, guesses = [e.path for e in entries if e.use & USED and not e.is_guess], [e.path for e in entries if e.is_guess]
        gone = [] if self._kept.about().root or state.facts.has_view else await asyncio.to_thread(removed.missing, entries)
        gone += await asyncio.to_thread(lambda: self.removed)
        self._introduced, self._untracked = state.files is not None and number > 0, state.files is None
        return await self._track(number=number, paths=paths, guesses=guesses, removed=gone, began=int(self._kept.about().began * 1e9))

    @property
    def removed(self) -> list[bytes]:
        """The temporary paths that :meth:`check` has found missing after a boot. Blocks."""
        return [path for path in self._left if not os.path.lexists(path)] + [path.rstrip(b"/") for path in self._scanner.vanished]

    def check(
        self, kept: CheckpointDir, number: int, state: State, *, unwritten: bytes = b"", booted: bool = False, force: bool = False
    ) -> None:
        """After the undo, restore /tmp if home has ``booted``, and verify the job's inputs. Raises :class:`CannotMove`. Blocks."""
        user, root, lost = user_of(kept), kept.about().root, []
        view, left, vanished = self._resources.view, set[bytes](), set[bytes]()
        if booted and not root and view is None:
            entries = [Entry.from_map(m) for m in state.files or ()]
            self._reverted, left = outdated.after_boot(kept, number, state.taken, entries)
            left |= other_jobs.left_to_others(kept, number, entries)
            self._reverted |= outdated.deleted_guesses(kept, state.taken, entries) - left
            findings.add_warnings(kept, self._reverted_warning())
            lost = scratch.restore([e for e in entries if e.path not in left], Copies(kept.directory / COPIES), user)
            other_jobs.note_restored(kept, entries)
            lost += scratch.split_links(entries, accesses.since(kept.directory / ACCESSES, number).changed, user)
            vanished = outdated.vanished(kept, number, state.taken)
            progress.record_recreated(str(kept.undo), scratch.inode_numbers(entries, user))
        found = findings.add_paths(kept, state.taken, left, vanished)
        self._left.update(found.left)
        self._scanner.vanished = self._scanner.vanished.union(found.vanished)
        self._inputs = Inputs(kept, number, state, user, root, unwritten, "/" if view is None else view.path)
        verdict, self._large = self._inputs.check(), self._inputs.large
        unmounted = [f"{point} no longer has what was mounted there at the checkpoint" for point in verdict.unmounted]
        unknown = [_TOO_LONG] * verdict.is_incomplete
        if verdict.fatal or (not force and (unmounted or lost or verdict.changed)):
            reasons = unmounted + verdict.fatal + ([] if force else unknown + lost + verdict.changed)
            more = [f"and {len(reasons) - _NAMED} more"] if len(reasons) > _NAMED else []
            hint = f"{'mount it again' if unmounted else 'put them back as they were'}, then: mosctl recover {kept.name}"
            hint += "" if verdict.fatal else f"; or resume with them as they are now: mosctl recover --force {kept.name}"
            hint = hint if number else _START_AGAIN
            raise CannotMove("files that it uses are not as they were at its checkpoint", reasons=reasons[:_NAMED] + more, hint=hint)
        if unknown and not force:
            hint = f"if nobody has changed its inputs since the checkpoint: mosctl recover --force {kept.name}" if number else _START_AGAIN
            raise CannotMove("its inputs cannot be compared with those at its checkpoint", reasons=unknown, hint=hint)

    def on_adopted(self) -> None:
        """Drop the logs of reads, because a new process has adopted the checkpoint."""
        accesses.forget_reads(self._kept.directory / ACCESSES, self._large)

    @property
    def old(self) -> dict[str, str]:
        """The paths of files that were replaced after the checkpoint, with the copies of their old contents that the job continues to
        use.
        """
        old = self._inputs.verdict.old if self._inputs is not None else {}
        return {path: str(self._kept.directory / COPIES / os.path.basename(copy)) for path, copy in old.items()}

    @property
    def doubts(self) -> list[str]:
        """The warnings of the rollback, and about inputs that :meth:`check` has accepted."""
        found = self._undo_warnings + self._reverted_warning()
        if self._inputs is not None and (points := self._inputs.verdict.unmounted_idle):
            found.append(f"{', '.join(points)} no longer had what was mounted there at its checkpoint; check its results")
        if self._inputs is not None and (sampled := self._inputs.verdict.sampled):
            found.append(f"{', '.join(sampled)} was compared only by size, time and samples; if it has changed, rerun the job")
        if self._inputs is not None and (upgraded := self._inputs.verdict.upgraded):
            more = f" and {len(upgraded) - 1} other libraries" if upgraded[1:] else ""
            found.append(f"it repeats its work since the checkpoint with another version of {upgraded[0]}{more}; check its results")
        if self._inputs is not None and (relisted := self._inputs.verdict.relisted):
            found.append(f"it was listing {', '.join(relisted)}, and may get some names there twice; check its results")
        return found

    def _reverted_warning(self) -> list[str]:
        names = sorted(path.decode(errors="replace") for path in self._reverted)
        more = f" and {len(names) - _NAMED} more" if names[_NAMED:] else ""
        what = f"{', '.join(names[:_NAMED])}{more}, which others had changed or deleted,"
        return [f"{what} came back as of its checkpoint; check its results"] if names else []

    async def are_unchanged(self, show: Callable[[str], None], seconds: float) -> bool:
        """Return whether the job's inputs are unchanged since :meth:`check`; the job may have waited long for a node.

        ``show``: see :func:`mig.checkpoints.hung_mounts.watched`.  ``seconds``: see :meth:`Inputs.still_hold`.
        """
        if self._inputs is None:
            return True
        async with hung_mounts.watched(self._kept, show):
            return await asyncio.to_thread(self._inputs.still_hold, seconds)

    def on_running(self) -> None:
        """Stop verifying, because the restarted job has opened its files."""
        self._inputs, self._reverted, self._undo_warnings = None, set(), []
