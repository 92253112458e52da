"""The hooks that a queue runs before and after each job. Each job has its own named block, so the node reopens after the last one.

A hook always succeeds: Slurm drains a node whose prolog fails, and HTCondor puts the job on hold. Problems go to the system log.
"""

from __future__ import annotations

import os
import sys
import syslog

from mig.errors import MigError, NotPermitted
from mig.kernel import procfs
from omtools.client import Client, Lost

WAIT_S = 60.0
"""Seconds for which a job waits for the guests to leave. After that it starts, and the eviction continues."""
GRACE_S = 0.6
"""The same for guests that use little memory. With the hook's own start, they delay a job by less than a second."""
CONDOR_ENDINGS = ("exit", "remove", "hold", "evict")
"""The arguments with which HTCondor calls its hook after a job."""


def slurm(context: str) -> int:
    """Act as Slurm's ``Prolog`` or ``Epilog``, according to ``context``, the value of ``SLURM_SCRIPT_CONTEXT``."""
    if context in ("prolog_slurmd", "epilog_slurmd"):
        _switch(f"slurm:{os.environ.get('SLURM_JOB_ID', '')}", is_starting=context == "prolog_slurmd")
    else:
        _warn(f"Slurm has run it as {context}, but it works only as Prolog and Epilog; nothing was done")
    return 0


def condor(ending: str | None) -> int:
    """Act as HTCondor's hook before a job, or after one with this ``ending``. Raises :class:`NotPermitted` outside of a job.

    HTCondor runs hooks as the job's user, so this runs itself again through sudo.
    """
    starter = _starter()
    if os.geteuid() == 0:
        _switch(f"condor:{starter}", is_starting=ending is None)
        return 0
    import subprocess

    command = ["/usr/bin/sudo", "-n", os.path.abspath(sys.argv[0]), *([ending] if ending else [])]
    try:
        if (done := subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)).returncode:
            _warn(f"{' '.join(command)} failed: {done.stderr.strip()}")
    except OSError as e:
        _warn(f"{command[0]}: {e.strerror}")
    return 0


def _starter() -> int:
    """Return the PID of the condor_starter above this process. Its real user is root, which no user's program of that name can match."""
    pid = os.getppid()
    while pid > 1:
        if procfs.comm(pid) == "condor_starter" and procfs.status(pid).uids[0] == 0:
            return pid
        pid = procfs.stat(pid).ppid
    raise NotPermitted("this is a hook, and neither slurmd nor a condor_starter has started it", hint="see mosbatch --help")


def _switch(name: str, *, is_starting: bool) -> None:
    try:
        with Client() as client:
            if is_starting:
                client.call("expel for", wait=WAIT_S, name=name, grace_s=GRACE_S)
            else:
                client.call("noblock for", wait=WAIT_S, name=name)
    except (MigError, Lost, OSError) as e:
        why = "; ".join([str(e), *getattr(e, "reasons", [])])
        if is_starting:
            _warn(f"job {name} starts although guests may be on this node: {why}")
        else:
            _warn(f"this node may stay closed to guests until `mosctl noblock --for {name}`: {why}")


def _warn(text: str) -> None:
    syslog.openlog("mosbatch", syslog.LOG_PID, syslog.LOG_DAEMON)
    syslog.syslog(syslog.LOG_WARNING, text)
    print(f"mosbatch: {text}", file=sys.stderr)
