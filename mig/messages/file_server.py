"""Home agent to its file server.

The file server is the helper that serves home's files to the guest's host (``mig.agent.fileserver``). It handles one request at a time
and sends one reply to each.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.model import HeldLock, Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Identity(Mapped):
    """The guest's credentials at home."""

    uid: int
    gid: int
    uids: list[int]
    """The user IDs of all the guest's processes, including the first."""
    gids: list[int]
    """The group IDs of all the guest's processes, including supplementary groups."""
    privileged: bool
    """Whether the guest may assume any user ID."""


@record(frozen=True, kw_only=True)
class Listening(Message, op="listening", by="the file server"):
    """The first message: the guest's host can connect."""

    port: int
    """The TCP port, which never changes while the file server runs."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="error", by="the file server"):
    """The reply to any request that failed or was not understood."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class GroupsKnown(Message, op="groups", by="the file server"):
    """The file server has recorded the supplementary groups."""


@record(frozen=True, kw_only=True)
class Groups(Message, op="groups", by="the agent", answered=(GroupsKnown,)):
    """These users have these supplementary groups from now on."""

    groups: dict[int, list[int]]
    """The supplementary groups, by user ID."""


@record(frozen=True, kw_only=True)
class GuestKnown(Message, op="guest", by="the file server"):
    """The file server has recorded the guest's credentials."""


@record(frozen=True, kw_only=True)
class Serve(Message, op="guest", by="the agent", answered=(GuestKnown,)):
    """Set the credentials with which the host's requests are served. Sent before the host mounts the file system."""

    guest: Identity
    leaving: list[int] | None = None
    """The processes that are leaving a cell at home, which do not count as other users of the guest's files."""


@record(frozen=True, kw_only=True)
class Shared(Message, op="shared", by="the file server"):
    """The file server has duplicated the descriptors named in ``share``."""


@record(frozen=True, kw_only=True)
class Share(Message, op="share", by="the agent", answered=(Shared,)):
    """Register the open files whose offset the guest shares with processes at home. Sent before any host mounts the file system."""

    pid: int
    """The PID of the agent, which has the files open."""
    fds: dict[int, int]
    """The agent's descriptor for each file, by index in the guest's facts."""
    leaving: list[int] | None = None
    """Before the guest's first move: its processes, whose open files keep their inode numbers."""
    has_exited: bool | None = None
    """After the guest's exit: answer when its host has released the previous ones that were open for writing."""


@record(frozen=True, kw_only=True)
class Expired(Message, op="expired", by="the file server"):
    """The hosts' cached directory entries have been invalidated."""

    complete: bool
    """Whether all hosts have confirmed the invalidation, or what they had cached has timed out."""
    misnamed: list[str]
    """Paths under which hosts know open files that were renamed or replaced at home."""


@record(frozen=True, kw_only=True)
class Expire(Message, op="expire", by="the agent", answered=(Expired,)):
    """Invalidate the directory entries that the guest's next host may have cached before the freeze."""

    heard: bool = True
    """Whether to include entries for which the host would get an invalidation on a change anyway."""


@record(frozen=True, kw_only=True)
class Misnamed(Message, op="misnamed", by="the file server"):
    """The paths under which hosts know open files that were renamed or replaced at home. Hosts look these up again."""

    misnamed: list[str]
    databases: list[str] = field(default_factory=list)
    """SQLite databases that the guest has open under two device numbers (:mod:`mig.homefs.special.databases`)."""


@record(frozen=True, kw_only=True)
class AskMisnamed(Message, op="misnamed", by="the agent", answered=(Misnamed,)):
    """Which open files of the guest were renamed or replaced at home?"""


@record(frozen=True, kw_only=True)
class AskReplaced(Message, op="replaced", by="the agent", answered=(Misnamed,)):
    """Which paths of the guest's open files refer to other files now?"""


@record(frozen=True, kw_only=True)
class Kept(Message, op="kept", by="the file server"):
    """The file server has saved the socket files named in ``keep``."""

    count: int
    """The number of socket files that the file server can restore."""


@record(frozen=True, kw_only=True)
class Keep(Message, op="keep", by="the agent", answered=(Kept,)):
    """Save the socket files at these paths of the guest, before the restore of the copy rebinds the paths."""

    names: list[str]


@record(frozen=True, kw_only=True)
class NamesSettled(Message, op="names", by="the file server"):
    """The saved socket files have been restored or discarded."""


@record(frozen=True, kw_only=True)
class Names(Message, op="names", by="the agent", answered=(NamesSettled,)):
    """Restore or discard the socket files that ``keep`` saved."""

    back: bool
    """Whether to restore the paths to the guest's sockets, because the move was aborted."""
    done: bool
    """Whether to discard the saved files, because the move is over."""


@record(frozen=True, kw_only=True)
class Locks(Message, op="locks", by="the file server"):
    """All file locks that the guest holds."""

    locks: list[HeldLock]


@record(frozen=True, kw_only=True)
class AskLocks(Message, op="locks", by="the agent", answered=(Locks,)):
    """List the guest's file locks."""


@record(frozen=True, kw_only=True)
class Mounts(Message, op="mounts", by="the file server"):
    """The IDs of the connected mounts."""

    mounts: list[str]


@record(frozen=True, kw_only=True)
class AskMounts(Message, op="mounts", by="the agent", answered=(Mounts,)):
    """Which mounts of hosts are connected?"""


@record(frozen=True, kw_only=True)
class Inherited(Message, op="inherit", by="the file server"):
    """The file server has registered the processes named in ``inherit``."""


@record(frozen=True, kw_only=True)
class Inherit(Message, op="inherit", by="the agent", answered=(Inherited,)):
    """Let the guest's copy inherit the open files and locks of these frozen processes at home when it requests them."""

    pids: list[int]
    locked: bool = True
    """Whether the processes hold any lock. If not, the slow scan of their descriptors is skipped."""


@record(frozen=True, kw_only=True)
class HandedOver(Message, op="handed over", by="the file server"):
    """The guest's locks are ready for its copy to take."""


@record(frozen=True, kw_only=True)
class HandOver(Message, op="hand over", by="the agent", answered=(HandedOver,)):
    """Prepare the lock handover: the guest is frozen on its host, and its copy on another node will request the same locks."""


@record(frozen=True, kw_only=True)
class ArrivalKnown(Message, op="arrived", by="the file server"):
    """The file server has recorded that the copy owns the locks."""


@record(frozen=True, kw_only=True)
class Arrived(Message, op="arrived", by="the agent", answered=(ArrivalKnown,)):
    """Complete the lock handover: the copy has become the guest and owns the locks."""


@record(frozen=True, kw_only=True)
class LocksBack(Message, op="given up", by="the file server"):
    """The guest holds its locks again after an aborted move."""

    lost: int
    """The number of locks that other processes took in the meantime."""


@record(frozen=True, kw_only=True)
class GivenUp(Message, op="given up", by="the agent", answered=(LocksBack,)):
    """Roll back the lock handover: the move was aborted, and the copy will not run."""


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the file server"):
    """The files that the guest may not open."""

    files: list[str]


@record(frozen=True, kw_only=True)
class AskRefused(Message, op="refused", by="the agent", answered=(Refused,)):
    """May the guest open these files at home?"""

    files: list[Any]
    """Path and kind of access of each."""


@record(frozen=True, kw_only=True)
class Gone(Message, op="let go", by="the file server"):
    """The reply to ``let go``: whether all hosts have confirmed that they dropped the file's pages."""

    done: bool


@record(frozen=True, kw_only=True)
class LetGo(Message, op="let go", by="the agent", answered=(Gone,)):
    """Make all hosts drop their cached pages of a file that the frozen guest has mapped and a process at home also uses."""

    file: tuple[int, int]
    """Device and inode."""


@record(frozen=True, kw_only=True)
class Moved(Message, op="listen", by="the file server"):
    """The file server listens on the new address."""


@record(frozen=True, kw_only=True)
class Listen(Message, op="listen", by="the agent", answered=(Moved, Failed)):
    """Home has another address: listen there, on the same port."""

    addr: str


@record(frozen=True, kw_only=True)
class ServiceFile(Message, op="service", by="the file server"):
    """The file server's descriptor for what ``service`` or ``description?`` has named."""

    fd: int
    """The descriptor, or -1 if the socket is no longer offered."""


@record(frozen=True, kw_only=True)
class AskDescription(Message, op="description?", by="the agent", answered=(ServiceFile,)):
    """Where is the shared open file description with this index?"""

    index: int


@record(frozen=True, kw_only=True)
class Service(Message, op="service", by="the agent", answered=(ServiceFile,)):
    """Where is the unix socket that a host was offered under this number?"""

    number: int


@record(frozen=True, kw_only=True)
class Marked(Message, op="marked", by="the file server"):
    """The checkpoint mark has been set in the undo log."""


@record(frozen=True, kw_only=True)
class Mark(Message, op="mark", by="the agent", answered=(Marked, Failed)):
    """Set a checkpoint mark in the undo log, so that the guest's later changes can be undone.

    The guest is frozen for the checkpoint, and all its writes have reached home.
    """

    number: int
    """The checkpoint's number, higher than all earlier ones."""
    directory: str
    """The root-owned directory at home that contains the undo log; the same for all marks."""


@record(frozen=True, kw_only=True)
class Tracking(Message, op="tracking", by="the file server"):
    """The file server is tracking the guest's files."""

    unwritten: bytes = b""
    """Records of the guest's reads that could not be written because the disk was full."""


@record(frozen=True, kw_only=True)
class TrackFiles(Message, op="track files", by="the agent", answered=(Tracking, Failed)):
    """The guest has checkpoints: track what it uses in /tmp, and what it reads (:mod:`mig.checkpoints.files`).  May be repeated."""

    directory: str = ""
    """The directory of the guest's checkpoints."""
    number: int | None = None
    """The checkpoint for which the guest's reads are logged from now on."""
    began: int = 0
    """When the job was started, in nanoseconds since 1970."""
    paths: list[bytes] | None = None
    """Paths that the guest is known to use."""
    untracked: bool = False
    """Whether the guest ran before tracking began."""
    removed: list[bytes] | None = None
    """Paths that a boot has removed, and that the guest must not miss without a report."""
    guesses: list[bytes] | None = None
    """Paths that the guest may have created before tracking began."""


@record(frozen=True, kw_only=True)
class Listed(Message, op="listed", by="the file server"):
    """The manifest of a checkpoint."""

    files: list[Any]
    """Each as :class:`mig.checkpoints.files.entry.Entry`."""


@record(frozen=True, kw_only=True)
class ListFiles(Message, op="list files", by="the agent", answered=(Listed, Failed)):
    """List and copy what the guest has open, and what it keeps in /tmp."""

    directory: str
    """The directory of the guest's checkpoints."""


@record(frozen=True, kw_only=True)
class UseNoted(Message, op="use noted", by="the file server"):
    """The file server is logging the paths that the job uses."""


@record(frozen=True, kw_only=True)
class NoteUse(Message, op="note use", by="the agent", answered=(UseNoted, Failed)):
    """Log the files and directories that the job uses, because its guard needs replicas of them."""

    file: str
    """The log file, which is created or appended to."""


@record(frozen=True, kw_only=True)
class Replicating(Message, op="replicating", by="the file server"):
    """The file server replicates the undo log."""


@record(frozen=True, kw_only=True)
class Replicate(Message, op="replicate", by="the agent", answered=(Replicating, Failed)):
    """Replicate the undo log from the next mark on, so that another node can roll the job's files back."""

    directory: str
    """A directory of the job's user on a shared file system."""
    uid: int
    """The user who has named the directory. The order is refused if the guest has other rights."""


@record(frozen=True, kw_only=True)
class MarksForgotten(Message, op="marks forgotten", by="the file server"):
    """The checkpoint marks have been discarded."""


@record(frozen=True, kw_only=True)
class ForgetMarks(Message, op="forget marks", by="the agent", answered=(MarksForgotten,)):
    """Discard the undo log of checkpoints that are no longer needed."""

    before: int
    """Marks with a lower number are discarded; -1 discards all and stops logging."""


@record(frozen=True, kw_only=True)
class Undone(Message, op="undone", by="the file server"):
    """Home's files have been rolled back, or left unchanged if there are conflicts."""

    conflicts: list[str]
    """One line for each path that another process has changed too, and for each other obstacle."""
    files: int
    """The number of files and directories that were restored."""
    bytes: int
    """Bytes of file contents that were restored."""
    warnings: list[str] | None = None
    """Other processes' changes of attributes that the rollback has removed."""


@record(frozen=True, kw_only=True)
class Undo(Message, op="undo", by="the agent", answered=(Undone, Failed)):
    """Undo the guest's changes since a checkpoint mark, and bar its mounts from reconnecting: its host is dead or unreachable."""

    to: int
    """The number of the mark to roll back to. The mark then behaves as if it had just been set."""
    directory: str = ""
    """The undo log's directory, if an earlier file server that was killed wrote the log."""


@record(frozen=True, kw_only=True)
class Bye(Message, op="bye", by="the file server"):
    """The file server is exiting."""


@record(frozen=True, kw_only=True)
class Quit(Message, op="quit", by="the agent", answered=(Bye,)):
    """Tell the file server to exit."""


@record(frozen=True, kw_only=True)
class Original(Mapped):
    """An unlinked file that the guest shares with a process at home."""

    ino: int
    """The file's inode number as the guest's host shows it."""
    path: str
    """The file's path before it was unlinked."""
    link: str
    """The path below /proc of the file server's descriptor for the file."""
    writes: bool
    """Whether the guest has it open for writing."""
    holder: str
    """Name and PID of the process at home that has the file open."""


@record(frozen=True, kw_only=True)
class Originals(Message, op="originals", by="the file server"):
    """The unlinked files that the guest shares with processes at home."""

    files: list[Original]
    databases: list[str] = field(default_factory=list)
    """SQLite databases to which the guest has a connection that it opened on a host."""


@record(frozen=True, kw_only=True)
class AskOriginals(Message, op="originals?", by="the agent", answered=(Originals,)):
    """The guest is frozen: which unlinked files does it share with processes at home?"""


@record(frozen=True, kw_only=True)
class Parked(Message, op="parked", by="the file server"):
    """The file server has tried to release everything that belonged to its guest."""

    done: bool
    """Whether it can serve another guest."""


@record(frozen=True, kw_only=True)
class Park(Message, op="park", by="the agent", answered=(Parked,)):
    """The guest has exited: release everything but its host's mount (``mig.standby``)."""


@record(frozen=True, kw_only=True)
class Unparked(Message, op="unparked", by="the file server"):
    """The file server serves the next guest."""

    mount: str = ""
    """The ID of the parked mount, unless that has ended."""


@record(frozen=True, kw_only=True)
class Unpark(Message, op="unpark", by="the agent", answered=(Unparked,)):
    """Serve another guest with the same credentials, and log to the agent's new standard error."""

    token: bytes
    """The secret that new connections present."""
    deputy: int
    """The PID of the guest's deputy."""
    questions: int
    """The agent's descriptor of the socket for the file server's queries."""


ORDERS = (
    Groups, Serve, Expire, AskMisnamed, AskReplaced, Keep, Names, AskLocks, AskMounts, Inherit, HandOver, Arrived, GivenUp, AskRefused,
    LetGo, Listen, Service, NoteUse, TrackFiles, ListFiles, Mark, ForgetMarks, Undo, Share, Quit, AskOriginals, Replicate, AskDescription,
    Park, Unpark,
)  # fmt: skip
