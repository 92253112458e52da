"""Jobs, the processes that ``mosrun`` started, and the file in the runtime directory by which they survive a restart of omdiscd."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping
from dataclasses import field
from typing import Any

from mig import paths
from mig.kernel import procfs
from mig.model import Mapped
from mig.records import record

FILE = "jobs.json"


@record()
class Job(Mapped):
    """A process that ``mosrun`` started, with its options.

    ``nodes`` are the only nodes that it may run on (empty: any). ``save_s``, ``strict``, ``keep``, ``queued`` and ``replica`` are as in
    :class:`mig.messages.control.Flags`; ``guarded`` is a :class:`mig.guard.state.Guarded` as a map.
    """

    pid: int
    start: int
    uid: int
    comm: str = ""
    home: bool = False
    locked: bool = False
    placed: bool = False
    quiet: bool = False
    nodes: list[str] = field(default_factory=list)
    save_s: float = 0.0
    strict: bool = False
    guarded: dict[str, Any] = field(default_factory=dict)
    keep: int = 0
    queued: bool = False
    replica: str = ""
    children: bool = False
    """Whether the balancer moves only its descendants."""
    command: str = ""
    """See :func:`command_of`."""

    @property
    def flags(self) -> dict[str, Any]:
        """Return the placement options that are restored when the job is recovered from a checkpoint."""
        return {name: getattr(self, name) for name in ("home", "locked", "placed", "quiet", "nodes", "queued", "replica")}

    @property
    def has_free_steps(self) -> bool:
        """Whether the balancer may choose the nodes on which its descendants start."""
        return not (self.home or self.locked or self.save_s or self.placed)


def command_of(pid: int, uid: int) -> str:
    """Return a digest of the user, command line and directory of a ``mosrun``, or "" if they cannot be read."""
    try:
        directory = os.readlink(b"/proc/%d/cwd" % pid)
        return hashlib.blake2b(b"\0".join([b"%d" % uid, directory, *procfs.cmdline(pid)]), digest_size=8).hexdigest()
    except OSError:
        return ""


def load() -> dict[int, Job]:
    """Return the saved jobs by PID. Raises ``OSError``, and for a damaged file ``ValueError`` or ``TypeError``."""
    return {job.pid: job for job in map(Job.from_map, json.loads(procfs.read(paths.RUN / FILE)))}


def save(table: Mapping[int, Job]) -> None:
    """Replace the saved jobs."""
    temporary = (paths.RUN / FILE).with_suffix(".new")
    temporary.write_text(json.dumps([job.to_map() for job in table.values()]))
    os.replace(temporary, paths.RUN / FILE)


def above(pid: int, table: Mapping[int, Job]) -> Job | None:
    """Return the job of the nearest ancestor of ``pid`` that is one; None also if it is a job itself. Raises ``ProcessLookupError``."""
    at = pid
    while at and table:
        st = procfs.stat(at)
        if (job := table.get(at)) is not None and job.start == st.start:
            return job if at != pid else None
        at = st.ppid
    return None
