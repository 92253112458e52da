"""Confines an imported job to the CPUs and resource limits of the process that resumes it, which a queue has set for this allocation."""

from __future__ import annotations

import os
from pathlib import Path

from mig.checkpoints.disk import CheckpointDir
from mig.criu import images, layout
from mig.criu.process_attrs import Settings

_UNLIMITED = (1 << 64) - 1


def confine(kept: CheckpointDir, number: int, pid: int, *, is_queued: bool) -> None:
    """Rewrite the verified checkpoint ``number``, so that the job gets no more than process ``pid`` has. Blocks; raises ``OSError``.

    A thread keeps its CPU affinity if that is within the caller's, unless a queue has chosen it for an earlier allocation.
    """
    state = kept.state(number)
    settings = Settings.from_wire(state.settings)
    settings.confine(os.sched_getaffinity(pid), keep=not is_queued)
    state.settings = [s.to_map() for s in settings.came or ()]
    for path in images.of_kind(kept.images(number), "core"):
        _lower_limits(Path(path), pid)
    kept.amend(number, state)


def _lower_limits(path: Path, pid: int) -> None:
    magic, (core,) = images.read_entries(path, layout.image("core").core_entry)
    rows = Path(f"/proc/{pid}/limits").read_text().splitlines()[1:]  # prlimit(2) would need CAP_SYS_RESOURCE
    for limit, row in zip(core.tc.rlimits.rlimits, rows, strict=False):  # a thread's image has none
        hard = row[26:].split()[1]
        limit.max = min(limit.max, _UNLIMITED if hard == "unlimited" else int(hard))
        limit.cur = min(limit.cur, limit.max)
    images.write_entries(path, magic, [core])
