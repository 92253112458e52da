"""Roll a job's files back from the replica of its undo log (:mod:`mig.homefs.undo.writer.replica`), after its node has crashed.

This runs in a process of the job's user, without privileges, so a forged replica can do nothing that its user cannot.  The replica is
repaired like a log after a power failure.  The job's last lease bounds the time of that failure.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from pathlib import Path

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback import progress
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.history import History, path_of
from mig.homefs.undo.rollback.restore import Result, read_history, undo
from mig.homefs.undo.rollback.rights import ROOT
from mig.homefs.undo.writer.generation import directory_of, numbers_in, read_seen
from mig.homefs.undo.writer.replica import COMPLETE, LEASE, LEASE_AT, LEASE_NS, WRITE_BACK_NS
from mig.kernel import strictfs
from mig.kernel.fullio import pwrite_all

_OWN_RIGHTS = ROOT
"""The rollback does not switch credentials for this user."""
_LAST_BEAT = "last-beat"
"""A link to the newest ``seen`` as the job left it.  Its timestamp is the time of the last lease by the clock of the file system."""


def complete_marks(directory: str) -> list[int]:
    """Return the marks to which the replica can roll back, oldest first."""
    numbers = (name.removeprefix(COMPLETE) for name in os.listdir(directory) if name.startswith(COMPLETE))
    return sorted(int(n) for n in numbers if n.isdigit())


def wait_for_lease(directory: str) -> None:
    """Wait until the lease of a job that was just fenced has expired."""
    time.sleep(max(0, min(_lease(directory)[1] - time.time_ns(), LEASE_NS)) / 1e9)


def roll_back(directory: str, mark: int) -> Result:
    """Undo the changes since one of the :func:`complete_marks`.  Raises ``OSError``; calling it again resumes."""
    directory = os.path.realpath(directory)
    if not (numbers := [n for n in numbers_in(directory) if n >= mark]):
        return Result([f"there is no mark {mark}"] if mark else [])
    to, is_begun = mark or numbers[0], progress.begun(directory) is not None
    if not is_begun and (why := _damage(directory, to, numbers)):
        return Result([f"the log of what the job has changed since is damaged: {why}"])
    settled, expires = _lease(directory)
    failed = expires + (r.BUSY_NS if expires > settled else 0)
    with contextlib.suppress(FileExistsError, FileNotFoundError):
        os.link(f"{directory_of(directory, numbers[-1])}/seen", f"{directory}/{_LAST_BEAT}")
    if reasons := repair(directory, to, failed, booted=True, user=_OWN_RIGHTS):
        return Result(reasons)
    if not is_begun:
        history, reasons = read_history(directory, [n for n in numbers_in(directory) if n >= to], _OWN_RIGHTS, None)
        if reasons := reasons or _accept_remote_files(directory, history, os.stat(f"{directory}/{_LAST_BEAT}").st_mtime_ns, settled):
            return Result(reasons)
    for later in (n for n in complete_marks(directory) if n > mark):  # the rollback removes their generations
        os.unlink(f"{directory}/{COMPLETE}{later}")
    return undo(directory, to, user=_OWN_RIGHTS, booted=True)


def _lease(directory: str) -> tuple[int, int]:
    """Return when the job's last lease began and ended, in ns since 1970."""
    found = [(0, 0)]
    for number in numbers_in(directory):
        with contextlib.suppress(FileNotFoundError):
            slots = read_seen(directory_of(directory, number))[1].ljust(r.SLOT_SIZE, b"\0")
            found.append((r.SETTLED.unpack_from(slots, r.SETTLED_AT)[0], LEASE.unpack_from(slots, LEASE_AT)[0]))
    return max(found)


def _damage(directory: str, to: int, numbers: list[int]) -> str:
    """Return the damage, or "", that the repair would take for a write which the crash has torn."""
    if missing := sorted({to, *(n for n in complete_marks(directory) if n >= to)} - set(numbers)):
        return f"the part after mark {missing[0]} is missing"
    for number in set(numbers) & {to, *complete_marks(directory)}:
        path = directory_of(directory, number)
        try:
            list(r.read(Path(path, "log").read_bytes()))
            if not all(strictfs.exists(Path(path, name)) for name in ("data", "seen", "sums")):
                return f"{path} is incomplete"
        except (r.Damaged, FileNotFoundError) as e:
            return str(e)
    return ""


def _accept_remote_files(directory: str, history: History, last_beat: int, settled: int) -> list[str]:
    """Attribute the state of files on a remote file system to the job, or return the conflicts.

    Their checksums are of no use, because the crash has lost any part of the job's last writes.  Their timestamps come from the server's
    clock, which showed ``last_beat`` when the job's showed ``settled``, and may be as late as the write-back.
    """
    slots = {s.record.key: (s.generation, s.record.slot) for s in history.steps if isinstance(s.record, (r.Found, r.New)) and not s.refused}
    conflicts, accepted = list[str](), dict[r.Key, int]()
    for name, key in history.names.items():
        if key not in history.left or (contents := history.contents[key]).state != r.REMOTE:
            continue
        with contextlib.suppress(OSError):  # the rollback reports it
            st = os.lstat(path := path_of(*name))
            if (st.st_dev, st.st_ino) != key or not stat.S_ISREG(st.st_mode):
                continue
            if st.st_ctime_ns >= last_beat - r.BUSY_NS:  # the slots may not know of this change
                is_own = st.st_ctime_ns <= last_beat + LEASE_NS + r.BUSY_NS
            else:
                is_in_time = st.st_ctime_ns - last_beat <= history.left[key].done - settled + WRITE_BACK_NS
                is_own = is_in_time and st.st_size <= max(contents.size, contents.next_size)
            if is_own:
                accepted[key] = st.st_ctime_ns
            else:
                conflicts.append(f"{os.fsdecode(path)}: somebody else has changed it")
    for key, ctime in accepted.items() if not conflicts else ():
        generation, slot = slots[key]
        seen = history.left[key]._replace(busy=0, done=ctime)
        unshared = r.SLOT.pack(*seen[:7]) + bytes([seen.unchanged, 0])  # a second repair would ask for its checksum
        for file, data in (("seen", unshared), ("sums", r.CONTENTS.pack(*r.Contents()))):
            with open(f"{directory_of(directory, generation)}/{file}", "r+b", buffering=0) as f:
                pwrite_all(f.fileno(), data, slot * r.SLOT_SIZE)
    return conflicts
