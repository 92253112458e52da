"""The end of a job on its guard, for the processes at home that have waited for it and share its pipes, terminal and open files."""

from __future__ import annotations

import socket

from mig import job_stderr
from mig.agent.guest import HomeGuest
from mig.agent.resources.externals import Externals
from mig.agent.termination.exit_report import UNRELIABLE
from mig.checkpoints.disk import CheckpointDir
from mig.checkpoints.files import findings
from mig.guard.job_output import DIVERTED


def settle(guest: HomeGuest, externals: Externals, kept: CheckpointDir, status: int) -> int:
    """Set the shared offsets and print the warnings, once the results are at home.  Return the wait status for the job's ``status``."""
    outputs = [e for e in guest.facts.externals if not e.is_service and e.type != socket.SOCK_DGRAM and "w" in e.dir]
    is_unreliable = True
    with guest.reporting_errors():
        inputs = externals.skip_guards_output()
        warnings = [text for text in findings.read(kept).warnings if outputs or not text.startswith(DIVERTED)]
        warnings += [f"its position in {path} has stayed on its guard, so others may get again what it has read there" for path in inputs]
        job_stderr.warn(guest.pid, guest.name, warnings)
        is_unreliable = any(inputs.values()) or any(e.carries_results for e in outputs)
    return status or (UNRELIABLE << 8) * is_unreliable
