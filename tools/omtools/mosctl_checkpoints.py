"""mosctl's verbs for checkpoints."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from mig.errors import BadInput
from omtools import output

if TYPE_CHECKING:
    import argparse

Add = Callable[..., None]

COLUMNS: tuple[output.Column, ...] = (
    ("CHECKPOINT", "|", lambda c: str(c["checkpoint"])),
    ("PID", ">", lambda c: str(c["pid"])),
    ("TAKEN", "<", lambda c: time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(float(c["taken"])))),
    ("SIZE", ">", lambda c: output.size(float(c["bytes"]))),
    ("JOB", "<", lambda c: _job(c)),
    ("COMMAND", "<", lambda c: str(c["command"])),
)


def _job(c: dict[str, Any]) -> str:
    if c.get("guarded"):
        return f"guarded for {c['home']}"
    if c.get("elsewhere"):
        return f"on {c['guard']}"
    return "runs" if c["runs"] else "waits" if c.get("waits") else "gone"


def add_verbs(verb: Add) -> None:
    """Register ``checkpoints``, ``recover``, ``export`` and ``resume`` through mosctl's ``verb`` function."""
    verb(
        "checkpoints", _checkpoints, "show the checkpoints on this machine's disk, or remove those of a job that is gone",
        ("action", {"metavar": "drop", "nargs": "?", "choices": ("drop",), "help": "remove them"}),
        ("name", {"metavar": "CHECKPOINT", "nargs": "?", "help": "the job whose checkpoints are removed"}),
    )  # fmt: skip
    verb(
        "recover", _recover, "restart a job from its checkpoint, for example after a reboot; exits with the job's status",
        ("name", {"metavar": "CHECKPOINT", "help": "as mosctl checkpoints shows it; without /NUMBER, the job's latest"}),
        ("--force", {"action": "store_true", "help": "even after a power failure, with changed inputs, or if a silent node may run it"}),
    )  # fmt: skip
    verb(
        "export", _export, "stop a job and move its checkpoint into a directory, from which any node can resume it",
        ("job", {"metavar": "PID|CHECKPOINT", "help": "a process, of which a new checkpoint is taken, or an existing checkpoint"}),
        ("directory", {"metavar": "DIR", "help": "created if it is missing"}),
    )  # fmt: skip
    verb(
        "resume", _resume, "continue your job from the directory that export has written; exits with the job's status",
        ("directory", {"metavar": "DIR", "help": "the directory with the checkpoint"}),
        ("--force", {"action": "store_true", "help": "even if it was resumed before, or the job's files have changed"}),
    )  # fmt: skip


def _checkpoints(a: argparse.Namespace) -> int:
    from omtools.client import Client

    if bool(a.action) != bool(a.name):
        raise BadInput("say which: mosctl checkpoints drop CHECKPOINT")
    with Client() as client:
        if a.action:
            print(f"{client.call('drop checkpoint', checkpoint=a.name)['dropped']} is removed")
            return 0
        rows: list[dict[str, Any]] = client.call("checkpoints")["checkpoints"]
    if a.json:
        output.print_json(rows)
    elif rows:
        output.table(rows, COLUMNS)
        for pid, why in {int(r["pid"]): str(r["waits"]) for r in rows if r.get("waits")}.items():
            output.paragraph(f"{pid} waits: {why}")
    return 0


def _recover(a: argparse.Namespace) -> int:
    from omtools import mosctl_recover

    return mosctl_recover.start(a.name, force=a.force).wait()


def _export(a: argparse.Namespace) -> int:
    from pathlib import Path

    from omtools import mosctl_export

    is_pid = a.job.isascii() and a.job.isdigit() and len(a.job) < 10
    done = mosctl_export.export(int(a.job) if is_pid else a.job, Path(a.directory))
    if a.json:
        output.print_json({"pid": done["pid"], "comm": done["comm"], "directory": a.directory})
    else:
        print(output.plain(f"{done['comm']} ({done['pid']}) has stopped; to continue it on any node: mosctl resume {a.directory}"))
    return 0


def _resume(a: argparse.Namespace) -> int:
    from pathlib import Path

    from omtools import mosctl_export
    from omtools.mosbatch import job_directory

    job_directory.recover_unless_running(Path(a.directory), force=a.force)
    return mosctl_export.resume(Path(a.directory), force=a.force).wait()
