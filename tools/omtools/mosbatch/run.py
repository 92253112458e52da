"""``mosbatch run``: runs a queue's job, exports its checkpoints to a shared directory, and resumes it at the next start."""

from __future__ import annotations

import json
import math
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import FrameType
from typing import NoReturn

from mig.checkpoints.disk import KEPT, CheckpointDir
from mig.errors import BadInput, MigError
from mig.kernel import pidfd
from omtools import mosctl_export, mosrun, output
from omtools.client import Client, Lost
from omtools.mosbatch import job_directory
from omtools.mosbatch.job_directory import RunDirectory, say
from omtools.mosctl_export import READY, RESUMED

EXPORTED = 85
"""The exit status after an export. A queue can be told to restart a job that exits with it."""
_COMMAND, _OUTPUT = "command", "output"
_INTERRUPTED = (128 + signal.SIGKILL, 128 + signal.SIGTERM)
"""Exit statuses after which the next run continues from the last checkpoint."""
_POLL_S = 0.1
_ASK_S, _RETRY_S, _OVERDUE_S = 0.5, 30.0, 60.0
"""Seconds between queries for a begun checkpoint, after a failed export, and beyond two intervals before a warning."""
_MARGIN_S = 1.0
"""Seconds by which a queue's SIGTERM may reach the job earlier than this process."""


class Run:
    """One run of ``command``, whose checkpoint is kept in ``directory``. ``every`` is the seconds between checkpoints."""

    def __init__(self, directory: Path, command: list[str], every: float, output_file: Path | None) -> None:
        self._directory, self._command, self._every = directory, command, every
        self._output = output_file or directory / _OUTPUT
        self._is_warned = False  # SIGUSR1 has arrived
        self._terminated_at = 0.0  # wall time of the first SIGTERM
        self._ask_at = 0.0  # monotonic time before which no periodic checkpoint is exported
        self._overdue_at = math.inf

    def run(self) -> int:
        """Start or resume the job, and return its exit status, or :data:`EXPORTED`. Raises :class:`MigError` or ``OSError``."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with job_directory.locked(self._directory):
            signal.signal(signal.SIGUSR1, self._on_signal)
            signal.signal(signal.SIGTERM, self._on_signal)
            pid, run = self._start()
            status = self._supervise(pid, CheckpointDir.of(pidfd.identity(pid)).name, run)
            if run.is_fenced:
                raise MigError(f"another run has taken over the job in {self._directory}; this one has ended")
            if status is None or not (self._terminated_at or status in _INTERRUPTED):
                run.remove()
                if status == 0:
                    (self._directory / RESUMED).unlink(missing_ok=True)
        if status is not None:
            return status
        if not self._terminated_at and (job := os.environ.get("SLURM_JOB_ID")):
            _requeue(job)
        return EXPORTED

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if number == signal.SIGUSR1:
            self._is_warned = True
        elif not self._terminated_at:
            self._terminated_at = time.time()

    def _start(self) -> tuple[int, RunDirectory]:
        """Resume the job if the directory has a checkpoint, and otherwise start it. Return its PID and the directory of this run."""
        described, file = json.dumps({"command": self._command, "directory": os.getcwd()}), self._directory / _COMMAND
        if job_directory.has_job(self._directory) and (not file.exists() or file.read_text() != described):
            why = f"{self._directory} holds the checkpoint of another command or working directory; nothing was started"
            raise BadInput(why, hint="give each job its own directory, or remove this one")
        job_directory.recover(self._directory)
        is_resumed = job_directory.has_job(self._directory)
        if not is_resumed:
            with open(file, "w") as f:
                f.write(described)
                f.flush()
                os.fsync(f.fileno())
        run = RunDirectory.create(self._directory, is_resumed=(self._directory / READY).exists())
        try:
            if is_resumed:
                on_sigint = signal.getsignal(signal.SIGINT)
                pid = mosctl_export.resume(self._directory, replica=str(run.path)).pid
                signal.signal(signal.SIGINT, on_sigint)
                say(f"resumed from {self._directory} on {os.uname().nodename}")
                return pid, run
            with open(self._output, "wb") as out, open(os.devnull, "rb") as nothing:
                if not (pid := os.fork()):
                    self._become_job(nothing.fileno(), out.fileno(), run)
        except (MigError, OSError):
            run.remove()
            raise
        return pid, run

    def _become_job(self, stdin: int, out: int, run: RunDirectory) -> NoReturn:
        """Execute the command as ``mosrun -h -A`` does. It gets its own output file, because the queue also writes to ours."""
        status = 1
        try:
            for number in (signal.SIGUSR1, signal.SIGTERM):
                signal.signal(number, signal.SIG_DFL)
            sys.stderr = open(os.dup(2), "w", buffering=1)  # noqa: SIM115  # for mosrun's warnings; the exec closes it
            for fd, to in ((stdin, 0), (out, 1), (out, 2)):
                os.dup2(fd, to)
            options = mosrun.Options(self._command, home=True, save_s=self._every, keep=KEPT, replica=str(run.path))
            status = output.run(lambda: mosrun.start(options), "mosbatch")
        finally:
            os._exit(status)

    def _supervise(self, pid: int, name: str, run: RunDirectory) -> int | None:
        """Wait for the job with the checkpoints ``name``. Return its exit status, or None if it was exported."""
        self._overdue_at = time.monotonic() + self._every + _OVERDUE_S
        while not self._terminated_at and _is_running(pid):
            if time.monotonic() >= self._ask_at:
                if run.is_fenced:
                    break
                self._export_periodic(name, run)
            if self._is_warned:
                self._is_warned = False
                if self._export(pid):
                    return None
                if not _is_running(pid):
                    return _wait(pid)  # its local checkpoints may be the only ones
            time.sleep(_POLL_S)
        if run.is_fenced:  # its local checkpoints must not roll back the files of the other run
            os.kill(pid, signal.SIGKILL)
            status = _wait(pid)
            _drop(name)
            return status
        if not self._terminated_at and _status(pid):
            time.sleep(_MARGIN_S)  # the queue's SIGTERM may have killed it
        if self._terminated_at and (_is_running(pid) or _status(pid)):
            if (checkpoint := _last_before(name, self._terminated_at - _MARGIN_S)) and self._export(checkpoint):
                return None
            say("the job ends without a new checkpoint in its directory")
            os.kill(pid, signal.SIGTERM)
            return _wait(pid)
        if status := _wait(pid):
            _drop(name)
        return status

    def _export_periodic(self, name: str, run: RunDirectory) -> None:
        """Export the job's last checkpoint if the directory lacks it, and report what leaves the job without a recent one."""
        self._ask_at = time.monotonic() + _ASK_S
        try:
            if (wanted := run.unexported()) and (ready := sorted({int(c.partition("/")[2]) for c in _checkpoints(name)} & {*wanted})):
                run.export(name, ready[-1])
                self._overdue_at = time.monotonic() + 2 * self._every + _OVERDUE_S
        except (MigError, Lost, OSError) as e:
            say(f"a checkpoint did not reach {self._directory}: {e}")
            self._ask_at = time.monotonic() + min(_RETRY_S, self._every)
        if time.monotonic() > self._overdue_at:
            say(f"{self._directory} has no recent checkpoint, so a crash of this node would lose more work; mosctl events may say why")
            self._overdue_at = math.inf

    def _export(self, job: int | str) -> bool:
        try:
            mosctl_export.export(job, self._directory)
        except MigError as e:
            output.complain(e, "mosbatch")
            return False
        say(f"stopped, with its checkpoint in {self._directory}")
        return True


def _requeue(job: str) -> None:
    try:
        subprocess.run(["scontrol", "requeue", job], check=True, preexec_fn=lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    except (OSError, subprocess.CalledProcessError) as e:  # the requeue's own SIGTERM may reach scontrol, which therefore ignores it
        say(f"job {job} could not be requeued ({e}); submit it again to continue")


def _last_before(name: str, moment: float) -> str:
    """Return the last checkpoint of job ``name`` that was complete at ``moment``, or "". A later one may show the job as it terminates."""
    try:
        found = [(taken, checkpoint) for checkpoint, taken in _checkpoints(name).items() if taken < moment]
    except (MigError, Lost) as e:
        say(str(e))
        return ""
    return max(found)[1] if found else ""


def _checkpoints(name: str) -> dict[str, float]:
    """Return the wall time of each checkpoint that this node has of the job ``name``."""
    with Client() as client:
        return {r["checkpoint"]: r["taken"] for r in client.call("checkpoints")["checkpoints"] if r["checkpoint"].startswith(f"{name}/")}


def _drop(name: str) -> None:
    try:
        mosctl_export.drop(name)
    except (MigError, Lost) as e:
        say(f"checkpoints {name} may remain on {os.uname().nodename}: {e}")


def _is_running(pid: int) -> bool:
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None


def _status(pid: int) -> int:
    """Return the exit status or signal of a child that has exited, without reaping it."""
    result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert result is not None
    return result.si_status


def _wait(pid: int) -> int:
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code if code >= 0 else 128 - code
