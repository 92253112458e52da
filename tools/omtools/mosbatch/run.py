"""``mosbatch run``: runs a queue's job with checkpoints, exports one when the queue ends the job, and resumes it at the next start."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import FrameType
from typing import NoReturn

from mig.checkpoints.disk import KEPT, CheckpointDir
from mig.errors import BadInput, CannotMove, MigError
from mig.kernel import pidfd
from omtools import mosctl_export, mosrun, output
from omtools.client import Client, Lost
from omtools.mosctl_export import READY, RESUMED

EXPORTED = 85
"""The exit status after an export. A queue can be told to restart a job that exits with it."""
_LOCK, _COMMAND, _OUTPUT = "lock", "command", "output"
_POLL_S = 0.1
_MARGIN_S = 1.0
"""Seconds by which a queue's SIGTERM may reach the job earlier than this process."""


class Run:
    """One run of ``command``, whose checkpoint is kept in ``directory``. ``every`` is the seconds between local checkpoints."""

    def __init__(self, directory: Path, command: list[str], every: float, output_file: Path | None) -> None:
        self._directory, self._command, self._every = directory, command, every
        self._output = output_file or directory / _OUTPUT
        self._is_warned = False  # SIGUSR1 has arrived
        self._terminated_at = 0.0  # wall time of the first SIGTERM

    def run(self) -> int:
        """Start or resume the job, and return its exit status, or :data:`EXPORTED`. Raises :class:`MigError` or ``OSError``."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(self._directory / _LOCK, "w") as lock:
            _lock(lock.fileno(), self._directory)
            signal.signal(signal.SIGUSR1, self._on_signal)
            signal.signal(signal.SIGTERM, self._on_signal)
            pid = self._start()
            status = self._supervise(pid, CheckpointDir.of(pidfd.identity(pid)).name)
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

    def _start(self) -> int:
        """Resume the job if the directory has a checkpoint, and otherwise start it. Return its PID."""
        described, file = json.dumps({"command": self._command, "directory": os.getcwd()}), self._directory / _COMMAND
        if any((self._directory / name).exists() for name in (READY, RESUMED)):
            if not file.exists() or file.read_text() != described:
                why = f"{self._directory} holds the checkpoint of another command or working directory; nothing was started"
                raise BadInput(why, hint="give each job its own directory, or remove this one")
            job = mosctl_export.resume(self._directory)
            _say(f"resumed from {self._directory} on {os.uname().nodename}")
            return job.pid
        file.write_text(described)
        with open(self._output, "wb") as out, open(os.devnull, "rb") as nothing:
            if not (pid := os.fork()):
                self._become_job(nothing.fileno(), out.fileno())
        return pid

    def _become_job(self, stdin: int, out: int) -> NoReturn:
        """Execute the command as ``mosrun -h -A`` does. It gets its own output file, because the queue also writes to ours."""
        status = 1
        try:
            for number in (signal.SIGUSR1, signal.SIGTERM):
                signal.signal(number, signal.SIG_DFL)
            sys.stderr = open(os.dup(2), "w", buffering=1)  # noqa: SIM115  # for mosrun's warnings; the exec closes it
            for fd, to in ((stdin, 0), (out, 1), (out, 2)):
                os.dup2(fd, to)
            options = mosrun.Options(self._command, home=True, save_s=self._every, keep=KEPT, queued=True)
            status = output.run(lambda: mosrun.start(options), "mosbatch")
        finally:
            os._exit(status)

    def _supervise(self, pid: int, name: str) -> int | None:
        """Wait for the job with the checkpoints ``name``. Return its exit status, or None if it was exported."""
        while not self._terminated_at and _is_running(pid):
            if self._is_warned:
                self._is_warned = False
                if self._export(pid):
                    return None
                if not _is_running(pid):
                    return _wait(pid)  # its local checkpoints may be the only ones
            time.sleep(_POLL_S)
        if not self._terminated_at and _status(pid):
            time.sleep(_MARGIN_S)  # the queue's SIGTERM may have killed it
        if self._terminated_at and (_is_running(pid) or _status(pid)):
            if (checkpoint := _last_before(name, self._terminated_at - _MARGIN_S)) and self._export(checkpoint):
                return None
            _say("the job ends without a new checkpoint in its directory")
            os.kill(pid, signal.SIGTERM)
            return _wait(pid)
        if status := _wait(pid):
            _drop(name)
        return status

    def _export(self, job: int | str) -> bool:
        try:
            mosctl_export.export(job, self._directory)
        except MigError as e:
            output.complain(e, "mosbatch")
            return False
        _say(f"stopped, with its checkpoint in {self._directory}")
        return True


def _requeue(job: str) -> None:
    try:
        subprocess.run(["scontrol", "requeue", job], check=True, preexec_fn=lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    except (OSError, subprocess.CalledProcessError) as e:  # the requeue's own SIGTERM may reach scontrol, which therefore ignores it
        _say(f"job {job} could not be requeued ({e}); submit it again to continue")


def _lock(fd: int, directory: Path) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise CannotMove(f"another job is using {directory}; nothing was started", hint="give each job its own directory") from None
    except OSError as e:
        if e.errno not in (errno.ENOLCK, errno.ENOSYS):
            raise
        _say(f"{directory} cannot be locked ({e.strerror}): make sure that no other job uses it")


def _last_before(name: str, moment: float) -> str:
    """Return the last checkpoint of job ``name`` that was complete at ``moment``, or "". A later one may show the job as it terminates."""
    try:
        with Client() as client:
            rows = client.call("checkpoints")["checkpoints"]
    except (MigError, Lost) as e:
        _say(str(e))
        return ""
    found = [(r["taken"], r["checkpoint"]) for r in rows if r["checkpoint"].startswith(f"{name}/") and r["taken"] < moment]
    return str(max(found)[1]) if found else ""


def _drop(name: str) -> None:
    try:
        mosctl_export.drop(name)
    except (MigError, Lost) as e:
        _say(f"checkpoints {name} may remain on {os.uname().nodename}: {e}")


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


def _say(text: str) -> None:
    print(f"mosbatch: {output.plain(text)}", file=sys.stderr)
