"""The journal of a conversion, and recovery of a process whose converter died halfway.

The journal holds what only the converter knew: each thread's registers and signal mask, and what it created inside the process. The
process itself is either parked (see :mod:`mig.deputy.convert`) or already a deputy.
"""

from __future__ import annotations

import errno
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mig import paths, timeouts
from mig.deputy.convert import MARK, Conversion, Deputy, DeputyError, nothing, retake_link
from mig.kernel import procfs
from mig.kernel.ptrace import NR, Tracee, TraceeDied, user_regs_struct


def journal_path(pid: int) -> Path:
    """Return the path of the journal for the conversion of ``pid``."""
    return paths.CONVERSIONS / f"{pid}.json"


class Journal:
    """The ``journal`` callback for :func:`mig.deputy.convert.convert`, which atomically writes the conversion's state to a file.

    If the disk is full the journal is left empty and the conversion continues, because the guest already runs and needs its deputy.
    """

    def __init__(self, pid: int) -> None:
        self.path = journal_path(pid)
        self.start = procfs.stat(pid).start
        self.descriptors = sorted(map(int, os.listdir(f"/proc/{pid}/fd")))
        paths.CONVERSIONS.mkdir(mode=0o700, parents=True, exist_ok=True)

    def __call__(self, job: Conversion) -> None:
        text = json.dumps(
            {
                "pid": job.pid, "start": self.start, "insn": job.insn, "descriptors": self.descriptors,
                "threads": {t.tid: [bytes(t.saved).hex(), t.mask] for t in job.threads.values()}, "cloexec": sorted(job.cloexec),
                "children": job.children,
                "opened": job.opened, "areas": job.areas, "tid_state": job.tid_state, "holder": job.holder,
                "ready": job.ready, "covered": None if job.covered is None else job.covered.hex(),
            }
        )  # fmt: skip
        new = self.path.with_suffix(".new")
        try:
            new.write_text(text)
        except OSError as e:
            if e.errno != errno.ENOSPC:
                raise
            new.write_text("")
        new.rename(self.path)


def repair(pid: int, thaw: Callable[[], None] = nothing, freeze: Callable[[], None] = nothing) -> Deputy:
    """Recover from a dead converter: return the deputy if the exec has happened, and otherwise roll back.

    The process may be frozen or not. ``thaw`` and ``freeze`` are called as in :func:`mig.deputy.convert.convert`.

    Raises:
        DeputyError: the process was rolled back (and frozen again, with ``freeze``), or it is lost.
    """
    path = journal_path(pid)
    try:
        record: dict[str, Any] = json.loads(path.read_text())
    except FileNotFoundError:
        raise DeputyError(f"the converter of process {pid} died before it changed anything") from None
    except json.JSONDecodeError:
        path.unlink()
        raise DeputyError(f"process {pid} is parked: its converter died, and had no room for its journal", rolled_back=False) from None
    try:
        if procfs.state(pid) in (None, "Z") or procfs.stat(pid).start != record["start"]:
            raise DeputyError(f"process {pid} ended while it was made a deputy", rolled_back=False)
        if record["ready"]:
            thaw()
            _wait_for_exec(pid)
        if is_deputy(pid):
            peer = record["opened"][1]
            return Deputy(pid, retake_link(pid, peer), peer, record["holder"])
        _roll_back(record, thaw, freeze)
    except (ProcessLookupError, TraceeDied) as e:
        raise DeputyError(f"process {pid} ended while it was made a deputy: {e}", rolled_back=False) from e
    finally:
        path.unlink(missing_ok=True)
    raise DeputyError(f"the converter of process {pid} died; the process is as it was before")


def is_deputy(pid: int) -> bool:
    """Return whether the process has exec'd the deputy, judging by its environment. Raises ``ProcessLookupError``."""
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().startswith(MARK)
    except FileNotFoundError:
        raise ProcessLookupError(errno.ESRCH, f"no process {pid}") from None


def _wait_for_exec(pid: int) -> None:
    """Wait until the leader is parked or has become a deputy. An exec in progress continues without the tracer."""
    end = time.monotonic() + timeouts.CONVERSION_EXEC()
    while not is_deputy(pid) and ((call := procfs.syscall(pid, pid)) is None or call.nr != NR["pause"]):
        if time.monotonic() > end:
            raise DeputyError(f"process {pid} is neither parked nor a deputy", rolled_back=False)
        time.sleep(0.0005)


def _roll_back(record: dict[str, Any], thaw: Callable[[], None], freeze: Callable[[], None]) -> None:
    pid = int(record["pid"])
    job = Conversion(pid)
    job.insn = record["insn"]
    job.cloexec = set(record["cloexec"])
    job.areas = [(int(a), int(n)) for a, n in record["areas"]]
    job.covered = None if record["covered"] is None else bytes.fromhex(record["covered"])
    job.tid_state, job.holder = tuple(record["tid_state"]) if record["tid_state"] else None, record["holder"]
    for key, (regs, mask) in record["threads"].items():
        t = job.threads[int(key)] = Tracee(int(key))
        t.stop()
        t.saved, t.mask, t.insn = user_regs_struct.from_buffer_copy(bytes.fromhex(regs)), mask, job.insn
    thaw()
    # whatever the process has now and had not before is ours: no thread of it has run meanwhile
    job.adopt(set(record["descriptors"]), set(record["children"]))
    job.roll_back(freeze)
