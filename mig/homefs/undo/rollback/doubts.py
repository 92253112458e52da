"""Preserve changes of which the log cannot tell, after a power failure, whether they are the guest's or another process's.

Refusing the rollback would stop every job whose output somebody merely had open, so it goes ahead, and the user gets a copy.  The
warnings about others' changes of metadata are here too.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import tempfile
from typing import NamedTuple

from mig.homefs.undo import files
from mig.homefs.undo.rollback import rights

_PLACE = "/var/tmp"
_NAMED = 10
"""The most files that the warnings about one rollback name."""


class Doubt(NamedTuple):
    """A file whose last change may be another process's, with its attributes before the rollback."""

    path: bytes
    st: os.stat_result
    is_write: bool
    """Whether the change may be one of its contents, and not only of its mode or owner."""


class Copies:
    """Copies of the doubtful files of the job ``pid``, made with the rights of its ``user`` in a directory that only that user can read."""

    def __init__(self, pid: int, user: rights.User) -> None:
        self._pid, self._user = pid, user
        self._directory = ""
        self._copies: dict[bytes, str] = {}

    def make(self, doubts: list[Doubt]) -> list[str]:
        """Copy the files that another process may have written to, and return a reason for each that could not be copied."""
        reasons = []
        with rights.acting_as(self._user):
            for number, doubt in enumerate((d for d in doubts if d.is_write), 1):
                try:
                    self._copies[doubt.path] = self._copy(doubt.path, number)
                except OSError as e:
                    why = f"another process may have written to it just before the power failure, and it cannot be copied to {_PLACE}"
                    reasons.append(f"{os.fsdecode(doubt.path)}: {why} ({e.strerror}); mosctl recover --force rolls it back without a copy")
        return reasons

    def _copy(self, path: bytes, number: int) -> str:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            if os.fstat(fd).st_size > shutil.disk_usage(_PLACE).free // 2:  # the job needs room too
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._directory = self._directory or tempfile.mkdtemp(prefix=f"mosrun-{self._pid}.before-rollback.", dir=_PLACE)
            copy = f"{self._directory}/{number}-{os.fsdecode(os.path.basename(path)[:200])}"
            files.copy(fd, None, os.fsencode(copy))
        finally:
            os.close(fd)
        files.sync(self._directory)
        files.sync(_PLACE)
        return copy

    def discard(self) -> None:
        """Remove the copies, because nothing was rolled back."""
        if self._directory:
            with rights.acting_as(self._user), contextlib.suppress(FileNotFoundError):
                shutil.rmtree(self._directory)

    def warnings(self, doubts: list[Doubt]) -> list[str]:
        """Return the warnings for a rollback that has been done."""
        lines = [self._describe(doubt) for doubt in doubts[:_NAMED]]
        if more := len(doubts[_NAMED:]):
            copies = f", whose copies are in {self._directory}" if self._directory else ""
            lines.append(f"the same holds for {more} more file(s){copies}")
        return lines

    def _describe(self, doubt: Doubt) -> str:
        what = "what another process wrote to" if doubt.is_write else "another process's change of the mode or owner of"
        before = f"it {_describe_attributes(doubt.st)}"
        if copy := self._copies.get(doubt.path):
            before += f", and its contents are kept in {copy}"
        return f"the rollback may have removed {what} {os.fsdecode(doubt.path)} just before the power failure; {before}"


def describe_overridden(found: dict[bytes, os.stat_result]) -> list[str]:
    """Return the warnings for files, given by path with their state before the rollback, that lose attributes which others have set."""
    groups: dict[str, list[bytes]] = {}
    for path, st in found.items():
        groups.setdefault(_describe_attributes(st), []).append(path)
    what = "the rollback has removed another process's change of the permissions or attributes of"
    lines = [f"{what} {_names(paths)}; {'each' if paths[1:] else 'it'} {had}" for had, paths in sorted(groups.items())]
    return lines[:_NAMED] + [f"{what} further files"] * (len(lines) > _NAMED)


def describe_unproven(paths: list[bytes]) -> list[str]:
    """Return the warning, if any, for files in which a change of metadata may hide a write."""
    return [f"another process has changed the metadata of {_names(paths)}; if it has also written there, rerun the job"] if paths else []


def _names(paths: list[bytes]) -> str:
    more = f" and {len(paths) - _NAMED} more" if paths[_NAMED:] else ""
    return ", ".join(path.decode(errors="replace") for path in sorted(paths)[:_NAMED]) + more


def _describe_attributes(st: os.stat_result) -> str:
    return f"had mode {stat.S_IMODE(st.st_mode):04o} and owner {st.st_uid}:{st.st_gid}"
