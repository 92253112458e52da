"""Home agent to its file server.

The helper that serves home's files to the guest's host (``mig.agent.fileserver``).  One answer to each order, one order at a time.
"""

from __future__ import annotations

from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.model import HeldLock, Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Identity(Mapped):
    """Who the guest is at home."""

    uid: int
    gid: int
    uids: list[int]
    """All that its processes have, the first one's too."""
    gids: list[int]
    """Likewise, supplementary ones too."""
    privileged: bool
    """Whether it may become anybody."""


@record(frozen=True, kw_only=True)
class Listening(Message, op="listening", by="the file server"):
    """The first message: the guest's host can connect."""

    port: int
    """The same for life."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="error", by="the file server"):
    """The answer to any order that was not understood, or failed."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class GroupsKnown(Message, op="groups", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Groups(Message, op="groups", by="the agent", answered=(GroupsKnown,)):
    """These users have these supplementary groups from now on."""

    groups: dict[int, list[int]]
    """By user id."""


@record(frozen=True, kw_only=True)
class GuestKnown(Message, op="guest", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Serve(Message, op="guest", by="the agent", answered=(GuestKnown,)):
    """In whose name its host asks: before it is mounted there."""

    guest: Identity


@record(frozen=True, kw_only=True)
class Shared(Message, op="shared", by="the file server"):
    """It has duplicates."""


@record(frozen=True, kw_only=True)
class Share(Message, op="share", by="the agent", answered=(Shared,)):
    """The open files whose position the guest shares with processes at home: before it is mounted anywhere."""

    pid: int
    """Of the agent, which has them open."""
    fds: dict[int, int]
    """Its descriptor for each, by index in the guest's facts."""


@record(frozen=True, kw_only=True)
class Expired(Message, op="expired", by="the file server"):
    """Hosts look up every name again."""

    complete: bool
    """Whether all of them have confirmed it."""
    misnamed: list[str]
    """Paths by which they know open files though home has given them away."""


@record(frozen=True, kw_only=True)
class Expire(Message, op="expire", by="the agent", answered=(Expired,)):
    """The guest's next host may know names that it has looked up before the freeze."""

    heard: bool = True
    """Also those of which it would be told if they changed."""


@record(frozen=True, kw_only=True)
class Misnamed(Message, op="misnamed", by="the file server"):
    """As in ``expired``; hosts look these up again."""

    misnamed: list[str]


@record(frozen=True, kw_only=True)
class AskMisnamed(Message, op="misnamed", by="the agent", answered=(Misnamed,)):
    """Which open files of the guest were renamed or replaced at home?"""


@record(frozen=True, kw_only=True)
class AskReplaced(Message, op="replaced", by="the agent", answered=(Misnamed,)):
    """Of which are the names those of other files now?"""


@record(frozen=True, kw_only=True)
class Kept(Message, op="kept", by="the file server"):
    """It remembers them."""

    count: int
    """How many of them it can put back."""


@record(frozen=True, kw_only=True)
class Keep(Message, op="keep", by="the agent", answered=(Kept,)):
    """Remember to what these names of the guest's sockets lead, before the copy's restore takes them away."""

    names: list[str]


@record(frozen=True, kw_only=True)
class NamesSettled(Message, op="names", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Names(Message, op="names", by="the agent", answered=(NamesSettled,)):
    """What becomes of the names that it has kept."""

    back: bool
    """The copy is given up: they lead to the guest's sockets again."""
    done: bool
    """The move is over: they are forgotten."""


@record(frozen=True, kw_only=True)
class Locks(Message, op="locks", by="the file server"):
    """All of them."""

    locks: list[HeldLock]


@record(frozen=True, kw_only=True)
class AskLocks(Message, op="locks", by="the agent", answered=(Locks,)):
    """Which locks has the guest?"""


@record(frozen=True, kw_only=True)
class Mounts(Message, op="mounts", by="the file server"):
    """Their ids."""

    mounts: list[str]


@record(frozen=True, kw_only=True)
class AskMounts(Message, op="mounts", by="the agent", answered=(Mounts,)):
    """Which mounts of hosts are connected?"""


@record(frozen=True, kw_only=True)
class Inherited(Message, op="inherit", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Inherit(Message, op="inherit", by="the agent", answered=(Inherited,)):
    """What these frozen processes at home have open and locked is the copy's when it asks for it."""

    pids: list[int]
    locked: bool = True
    """Whether they hold any lock: to look at what each of them has open takes a while."""


@record(frozen=True, kw_only=True)
class HandedOver(Message, op="handed over", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class HandOver(Message, op="hand over", by="the agent", answered=(HandedOver,)):
    """The guest stands frozen on its host, and its copy elsewhere will ask for the same locks."""


@record(frozen=True, kw_only=True)
class ArrivalKnown(Message, op="arrived", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Arrived(Message, op="arrived", by="the agent", answered=(ArrivalKnown,)):
    """The copy is the guest, and the locks are its own."""


@record(frozen=True, kw_only=True)
class LocksBack(Message, op="given up", by="the file server"):
    """The guest has its locks as before."""

    lost: int
    """But for so many, which others have taken."""


@record(frozen=True, kw_only=True)
class GivenUp(Message, op="given up", by="the agent", answered=(LocksBack,)):
    """The copy will not run."""


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the file server"):
    """Those that it may not."""

    files: list[str]


@record(frozen=True, kw_only=True)
class AskRefused(Message, op="refused", by="the agent", answered=(Refused,)):
    """May the guest open these files at home?"""

    files: list[Any]
    """Path and kind of access of each."""


@record(frozen=True, kw_only=True)
class Gone(Message, op="let go", by="the file server"):
    """Whether all hosts have confirmed it."""

    done: bool


@record(frozen=True, kw_only=True)
class LetGo(Message, op="let go", by="the agent", answered=(Gone,)):
    """The guest stands still and has this file mapped, which home uses too: no host is to have a page of it."""

    file: tuple[int, int]
    """Device and inode."""


@record(frozen=True, kw_only=True)
class Moved(Message, op="listen", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Listen(Message, op="listen", by="the agent", answered=(Moved, Failed)):
    """Home has another address: listen there, on the same port."""

    addr: str


@record(frozen=True, kw_only=True)
class ServiceFile(Message, op="service", by="the file server"):
    """The file server's descriptor of it."""

    fd: int
    """-1: it is not offered any more."""


@record(frozen=True, kw_only=True)
class Service(Message, op="service", by="the agent", answered=(ServiceFile,)):
    """Where is the unix socket that a host was offered under this number?"""

    number: int


@record(frozen=True, kw_only=True)
class Marked(Message, op="marked", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Mark(Message, op="mark", by="the agent", answered=(Marked, Failed)):
    """The guest stands still at a checkpoint, and all that it wrote has arrived: what it changes from now on can be undone."""

    number: int
    """Of the checkpoint: higher than any before."""
    directory: str
    """Of root's, on home's disk, where the undo log lies: the same for all marks."""


@record(frozen=True, kw_only=True)
class Tracking(Message, op="tracking", by="the file server"):
    """It is done."""

    unwritten: bytes = b""
    """Records of what the guest has read for which the disk had no room."""


@record(frozen=True, kw_only=True)
class TrackFiles(Message, op="track files", by="the agent", answered=(Tracking, Failed)):
    """The guest has checkpoints: track what it uses in /tmp, and what it reads (:mod:`mig.checkpoints.files`).  May be repeated."""

    directory: str = ""
    """Of its checkpoints."""
    number: int | None = None
    """What it reads from now on is logged for this checkpoint."""
    began: int = 0
    """When the job was started, in nanoseconds since 1970."""
    paths: list[bytes] | None = None
    """That it is known to use."""
    untracked: bool = False
    """Whether it has run before it was tracked."""


@record(frozen=True, kw_only=True)
class Listed(Message, op="listed", by="the file server"):
    """The manifest of a checkpoint."""

    files: list[Any]
    """Each as :class:`mig.checkpoints.files.entry.Entry`."""


@record(frozen=True, kw_only=True)
class ListFiles(Message, op="list files", by="the agent", answered=(Listed, Failed)):
    """List and copy what the guest has open, and what it keeps in /tmp."""

    directory: str
    """Of its checkpoints."""


@record(frozen=True, kw_only=True)
class UseNoted(Message, op="use noted", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class NoteUse(Message, op="note use", by="the agent", answered=(UseNoted, Failed)):
    """The job has a guard, who needs copies of the files and directories that it uses: note which those are."""

    file: str
    """Where: it is made, or goes on."""


@record(frozen=True, kw_only=True)
class MarksForgotten(Message, op="marks forgotten", by="the file server"):
    """It is done."""


@record(frozen=True, kw_only=True)
class ForgetMarks(Message, op="forget marks", by="the agent", answered=(MarksForgotten,)):
    """Checkpoints are not needed any more."""

    before: int
    """Those with a lower number; -1: all, and nothing is noted from now on."""


@record(frozen=True, kw_only=True)
class Undone(Message, op="undone", by="the file server"):
    """Home's files are as they were; or, with conflicts, as the guest has left them."""

    conflicts: list[str]
    """A line for each path that somebody else has changed too, or what else is in the way."""
    files: int
    """Files and directories that were put back."""
    bytes: int
    """Of contents written back."""


@record(frozen=True, kw_only=True)
class Undo(Message, op="undo", by="the agent", answered=(Undone, Failed)):
    """The guest's host is dead or cut off: none of its mounts can come back, and all that the guest has changed since a mark is undone."""

    to: int
    """The number of that mark, which is as if it had just been made."""
    directory: str = ""
    """Where the changes were noted, if not by this file server but by one that was killed."""


@record(frozen=True, kw_only=True)
class Bye(Message, op="bye", by="the file server"):
    """It ends."""


@record(frozen=True, kw_only=True)
class Quit(Message, op="quit", by="the agent", answered=(Bye,)):
    """End."""


@record(frozen=True, kw_only=True)
class Original(Mapped):
    """An unlinked file that the guest shares with a process at home."""

    ino: int
    """As the guest's host shows it."""
    path: str
    """The name that it had."""
    link: str
    """The file server's descriptor of it, below /proc."""
    writes: bool
    """Whether the guest has it open for writing."""
    holder: str
    """Name and pid of that process."""


@record(frozen=True, kw_only=True)
class Originals(Message, op="originals", by="the file server"):
    """These."""

    files: list[Original]


@record(frozen=True, kw_only=True)
class AskOriginals(Message, op="originals?", by="the agent", answered=(Originals,)):
    """The guest is frozen: which unlinked files does it share with processes at home?"""


ORDERS = (
    Groups, Serve, Expire, AskMisnamed, AskReplaced, Keep, Names, AskLocks, AskMounts, Inherit, HandOver, Arrived, GivenUp, AskRefused,
    LetGo, Listen, Service, NoteUse, TrackFiles, ListFiles, Mark, ForgetMarks, Undo, Share, Quit, AskOriginals,
)  # fmt: skip
