"""Requests whose meaning depends on the calling thread, which only the guest's keeper can inspect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

AT_POSITION, AT_OFFSET, MUST_NOT_ENTER = "position", "offset", "border"
"""Queries about a thread: is it in a call that uses the file position; in one with an explicit offset; must it stay out of this
directory?
"""
OPENS_PIPE, WILL_LOCK, LOCKED_DIRECTORY = "pipe", "locker", "locked"
"""More queries: is the thread opening this named pipe; is it flock(1) or a shell, which open a directory only to lock it; has any
process of the guest locked a directory?
"""
OPENS_DEVICE, PROBES_DEVICE = "device", "probes device"
"""The query whether a thread is opening this device. With the first, the guest then comes home and repeats the call there."""
CLOSED_PIPE = "closed pipe"
"""The query whether no process of the guest has this named pipe open."""
BY_DESCRIPTOR = "fstat"
"""The query whether a thread asks for the status of a descriptor, not of a name."""
BY_NAME = "named"
"""The query whether a thread is in a call that reads or changes the attributes of a file that it has given by name."""
MODIFIES = "modifies"
"""The query whether a thread is in a call that would modify the file whose name it looks up."""
RUNS = "runs"
"""The query whether a thread is in a call that would execute the file whose name it looks up, or asks whether it may."""
USES_PATH = "uses path"
"""The query whether a thread links the file with the path ``name``, or changes attributes by a descriptor that has this path."""
CREATES = "creates"
"""The query whether a thread looks up the new name of a mkdir(2), mknod(2), link(2) or symlink(2)."""
CONNECTS = "connects"
"""The query whether a thread connects or sends to the unix socket whose name it looks up."""
IS_TOO_LONG = "long"
"""The query whether the host's kernel takes a thread's file for longer than ``name`` bytes. For lseek(2) the keeper corrects that first."""
EXECUTES = "executes"
"""The query whether any process of the guest has the file as its program."""
MAY_MAP = "maps"
"""The query whether any process of the guest has the file mapped, or the guest has exited, so that nobody can tell."""
STALE_OFFSET = "stale"
"""Not a query: the thread is about to use a shared file position that differs from the host's offset, so lseek(2) will mislead it."""
STALE_END, OVERWROTE_END = "appended", "overwrote"
"""Reports that the thread's write went to the host's end of the file, which is not home's, with or without O_APPEND. On the host it ends
at offset ``name``. The answer is whether it is an append with so many buffers that the host may split it.
"""
REPORT_BURST, REPORT_INTERVAL_S = 8, 1.0
"""For each thread and file, home reports at least this many such writes in a row, and then one per interval."""
READS_PID = "pid"
"""Not a query: the thread opens a PID file that names process ``name``."""
OPENS_GETCPU = "getcpu"
"""Not a query: the thread opens the program or library ``name``, which asks for CPU numbers, and its host has more CPUs than home."""
LINKS_TO_PROC = "proc"
"""Not a query: the thread reads or follows a symbolic link into /proc/``name``, or with 0 to /proc itself."""
LINKS_TO_ROOT = "root link"
"""Not a query: the thread reads or follows a symbolic link to /."""
USES_LOCKS = "uses locks"
"""Not a query, and only for the agent: the guest makes its first request for a file lock on this mount."""
RENAMED = "renamed"
"""Not a query: home has moved a directory to the path ``name``. Until the host looks that up, ``..`` and getcwd(2) follow the old one."""
HAS_CLOSED, UNLOCK_CLOSED = "closed", "unlock"
"""The agent's query whether the guest has closed the shared file with the index ``ino``. The second also releases that file's locks."""
WITH_NUMBER = (IS_TOO_LONG, STALE_END, OVERWROTE_END, READS_PID, LINKS_TO_PROC)
WITH_PATH = (RENAMED, USES_PATH, OPENS_GETCPU)
COMES_HOME = {
    OPENS_PIPE: "it opens the named pipe {}, which works only at home",
    OPENS_DEVICE: "it opens the device {}, which works only at home",
    WILL_LOCK: "it opens the directory {} to lock it, which works only at home",
    LOCKED_DIRECTORY: "it has locked a directory, and the lock has not excluded processes on other nodes until now",
}
"""The reason for bringing the guest home, by the query that was answered with yes (:mod:`mig.homefs.special.home_only`)."""


class AskCaller(Protocol):
    """A callback that sends the query ``what`` about thread ``tid`` and the file ``ino``, ``name`` to the keeper.  ``then`` receives the
    answer in any thread; it is False if nobody could tell.
    """

    def __call__(self, what: str, tid: int, ino: int, then: Callable[[bool], None], name: str = "") -> None: ...


def default_answer(what: str, tid: int, ino: int, then: Callable[[bool], None], name: str = "") -> None:
    """Answer a query with its default, for a server without a home agent."""
    then(what == AT_POSITION)


def check_stale_mapping(ask: AskCaller, warn: Callable[[str], None], ino: int, path: str) -> None:
    """Warn if the guest maps a file that home has opened while its host was silent. A dead host never answers, and needs no warning."""

    def answered(is_mapped: bool) -> None:
        if is_mapped:
            what = f"a program at home opened {path} while its host did not answer"
            warn(f"{what}; through a mapping of that file, one of them may have read old data; check their results")

    ask(MAY_MAP, 0, ino, answered)
