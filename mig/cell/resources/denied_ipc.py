"""Detect that a guest was denied one of home's IPC objects (:mod:`mig.cell.namespaces.ipc`).

At home the call would have succeeded, and a program may ignore the error: fakeroot's library then reports the real owners of files.
"""

from __future__ import annotations

import errno
from pathlib import Path

from mig.cell.resources.local_calls import NOT_CRIU, OnFailure
from mig.kernel import ipc
from mig.kernel.tracepoints import Counter
from mig.messages.migration import Taken

_QUEUE = "a POSIX message queue"
_NAMES = {"shm": "System V shared memory", "sem": "System V semaphores", "msg": "a System V message queue"}
_CALLS = {
    _NAMES["shm"]: ("shmget", "shmat"),  # not shmctl: PostgreSQL takes its EACCES for another's segment, and tries the next key
    _NAMES["sem"]: ("semget", "semop", "semtimedop", "semctl"),
    _NAMES["msg"]: ("msgget", "msgsnd", "msgrcv"),
    _QUEUE: ("mq_open",),
}


class DeniedIpc:
    """The denials of one guest on ``node``. Only the calls for those kinds of objects that home has are traced."""

    def __init__(self, node: str, on_failure: OnFailure) -> None:
        self._node, self._on_failure = node, on_failure
        self._cgroup: Path | None = None
        self._wanted: set[str] = set()
        self._counters: dict[str, list[Counter]] = {}

    def start(self, cgroup: Path, homes: Taken) -> None:
        """Begin to trace, before the guest runs."""
        self._cgroup = cgroup
        self.follow(homes)

    def follow(self, homes: Taken) -> None:
        """Trace the calls for home's present objects, before these get their placeholders."""
        self._wanted |= {_NAMES[kind] for kind, _, _ in homes.objects if kind in ipc.KINDS} | ({_QUEUE} if homes.queues else set())
        for what in self._wanted - self._counters.keys() if self._cgroup is not None else ():
            counters = self._counters[what] = []
            try:
                for call in _CALLS[what]:
                    counters.append(Counter(f"syscalls/sys_exit_{call}", f"ret == -{errno.EACCES} && {NOT_CRIU}", cgroup=str(self._cgroup)))
            except OSError as e:
                self._on_failure(e)

    def take(self) -> list[str]:
        """Return a reason to distrust the guest's result for each kind of object that it was denied, once."""
        denied = [what for what, counters in self._counters.items() if any(counter.read() for counter in counters)]
        for counter in (counter for what in denied for counter in self._counters[what]):
            counter.close()
        why = "which no other node can use; run it at home (mosrun -h)"
        return [f"on {self._node} it was denied {what} of its home, {why}" for what in denied]

    def close(self) -> None:
        """Stop tracing. Idempotent."""
        self._cgroup = None
        for counter in (counter for counters in self._counters.values() for counter in counters):
            counter.close()
