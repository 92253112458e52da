"""How long is waited: every limit that keeps something from waiting for ever, in seconds of an ordinary machine, with its kind.

A machine that is much slower has a factor by which its limits grow, at least 1 and exactly 1 on ordinary ones.  omdiscd finds it when it
starts (:func:`omdiscd.load.resources.patience`), or is told it by the setting ``patience``; whatever it starts inherits it, and gossip
tells the other nodes.  Where two nodes have to agree, as in a move, the larger factor of both counts (:func:`meet`, or an argument).

The kind says who waits for what, and so how far a limit may grow:

* :class:`Work`: for somebody who lives and computes, while nobody stands still.  As far as the machine is slow.
* :class:`Silence`: how long a partner on another node is believed in who says nothing.  At most half a minute: a cut must be noticed.
* :class:`Still`: while it passes, somebody's process stands still.  The same: a move that is given up does no harm.

What waits for something else than a machine's work (a person, a gossip interval) is not here.
"""

from __future__ import annotations

import os

from mig import paths

LARGEST = 100.0
"""No factor is larger, whoever says so."""
_SLOW, _SPARE = 10.0, 4.0
"""A machine is slow that takes so many times as long as a standard one; and so much the limits have to spare."""
_NAME, _GRACE = "MIG_PATIENCE", "MIG_ORPHAN_GRACE"


def by_slowness(times: float) -> float:
    """The factor of a machine that takes ``times`` as long as a standard one: the limits have room for what is slower by less."""
    return 1.0 if times < _SLOW else sane(round(times / _SPARE, 1))


def sane(factor: float) -> float:
    """What ``factor`` counts, which another node may have said."""
    return min(max(1.0, factor), LARGEST) if factor == factor else 1.0


def factor() -> float:
    """That of this process: inherited or set, else, in a command that somebody typed, what omdiscd has left for it."""
    text = os.environ.get(_NAME)
    if text is None:
        try:
            text = (paths.RUN / "patience").read_text()
        except OSError:
            return 1.0
    try:
        return sane(float(text))
    except ValueError:
        return 1.0


def use(factor: float) -> None:
    """From now on this is the factor of this process and of all that it starts."""
    os.environ[_NAME] = f"{sane(factor):g}"


def meet(other: float) -> None:
    """This process has to do with a node of that factor."""
    if other > factor():
        use(other)


def grace() -> float:
    """Seconds for which what connects a guest with its home may be silent: ``orphan_grace`` of the omdiscd that started this process."""
    return float(os.environ.get(_GRACE, 300))


def use_grace(seconds: float) -> None:
    """For all that this process starts from now on."""
    os.environ[_GRACE] = f"{seconds:g}"


def tell_commands(factor: float) -> None:
    """Leave the factor for the commands of this machine: no file where it is 1."""
    file, text = paths.RUN / "patience", f"{sane(factor):g}\n"
    if text == "1\n":
        file.unlink(missing_ok=True)
    elif not file.exists() or file.read_text() != text:
        fresh = file.with_suffix(".new")
        fresh.write_text(text)
        os.replace(fresh, file)


class Limit:
    """A limit of time; called, it says how many seconds it has now.  ``beside``: the factor of a node that is waited for."""

    most = float("inf")

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def __call__(self, beside: float = 1.0) -> float:
        return max(self.seconds, min(self.seconds * max(factor(), sane(beside)), self.most))


class Work(Limit):
    """For somebody who lives and computes."""


class Silence(Limit):
    """How long a silent partner on another node is believed in."""

    most = 30.0


class Still(Limit):
    """While somebody's process stands still."""

    most = 30.0


# -- omdiscd, and who asks it -----------------------------------------------------------------------------------------------------

HELPER = Work(20.0)
"""A helper that was started appears: it imports Python modules.  Counted anew as long as it gets on (:mod:`mig.progress`)."""
FORK = Work(5.0)
"""The nursery forks a helper, which takes 2 ms."""
BETTER_PLACE = Work(5.0)
"""A job waits at home for a better node that is just busy with other starts."""
HOLDER = Work(10.0)
"""A holder has attached to a job that starts elsewhere."""
EXEC = Work(30.0)
"""mosrun has called exec."""
UNDONE = Work(30.0)
"""Beyond the time-out of a move: it is rolled back, or somebody says that he does not know."""
SAVED = Work(60.0)
"""A guest stands dumped for a checkpoint: until then it cannot be moved."""
UNDOING = Work(3600.0)
"""Home's files are put back to where they were at a checkpoint."""
RECOVERED = Work(15.0)
"""What an agent left that died in the middle of a move is resolved."""
FIRST_ORDER = Work(60.0)
"""An agent gets its first order; omdiscd has one when it starts it."""
LOCAL = Work(5.0)
"""A process of ours takes a connection or a message of another one on the same node."""
SHELVED = Work(10.0)
"""A keeper has frozen its guest, or let it go on."""
CONNECTED = Work(2.0)
"""A daemon that lives has taken a command's connection."""
ANSWERED = Work(10.0)
"""It answers what needs no other node."""
STARTED = Work(60.0)
"""omdiscd has started, or started anew, and sees the other nodes."""
PLACED = Work(60.0)
"""It has found a place for a job: a node that is overloaded, or starts a hundred jobs at once, takes a while."""

# -- between nodes ----------------------------------------------------------------------------------------------------------------

PROOF = Silence(10.0)
"""A connection and its proof: milliseconds as a rule, but nodes are busy, which is our normal case."""
STRANGER = Silence(2.0)
STRANGER.most = PROOF.most / 3
"""A certificate that nobody knows is waited for: two rounds of gossip.  That is a part of PROOF, and who wants to join waits as well."""
ASKED = Silence(2.0)
"""Another omdiscd says how it is."""
STEERED = Silence(5.0)
"""Another omdiscd begins to do what it is asked."""
SILENCE = Silence(10.0)
"""A silent partner of a move: a process stands frozen meanwhile, and giving up only means rolling back.  Both ends count the same."""
VERDICT = Silence(5.0)
"""A destination's omdiscd says what became of a move."""
ABORTED = Silence(3.0)
"""A destination has dropped its copy.  The end of the connection tells it to as well."""
GREETING = Silence(10.0)
"""Whoever connects to an agent or to home's file server says who he is."""
INVITED = Silence(30.0)
"""A machine that wants to join a pool, and the node that has invited it, say what they have to say."""
FACTS = Silence(5.0)
"""A guest's host says what it sees of the guest."""

# -- the steps of a move ----------------------------------------------------------------------------------------------------------

STEPS: dict[str, Limit] = {
    "ask": Work(60.0), "capture": Work(30.0), "pre-copy": Work(60.0), "hold": Still(10.0), "freeze": Still(10.0), "dump": Still(120.0),
    "drain": Still(20.0), "locks": Still(5.0), "ship": Still(600.0), "restore": Still(120.0), "fill": Still(600.0), "verify": Still(5.0),
}  # fmt: skip
"""By the step's name.  Not there to judge speed: the steps inside the freeze whose length depends on memory (dump, ship, restore, fill)
have the time that a slow link needs, the others what a loaded machine needs.  pre-copy: without
progress; it ends by itself."""
GO = Still(10.0)
"""The answer to GO; then the destination's node is asked on a new connection."""
DOUBT = Work(15.0)
"""In doubt before the caller is told so; a restarted omdiscd or a short cut resolves itself in less."""
BETWEEN = Still(3.0)
"""A tree that starts programs or connects all the time is caught between two of them; each takes a millisecond."""
EXITING = Still(0.5)
"""A process that is about to end has ended."""
WRITTEN = Still(3.0)
"""Somebody reads what has no room in a pipe; afterwards the write stays as short as it is."""
LOCK_HOLDER = Still(1.0)
"""Who holds a lock for the guest's copy, and has just been killed, has ended."""
LOCKS_TAKEN = Still(10.0)
"""Home's file server takes over the record locks of one process."""
LOCK_LOST = Still(5.0)
"""The guest stands still for a lock that somebody has got all the same."""
TERMINAL_QUEUE = Still(1.0)
"""The kernel brings bytes to the other side of a terminal, which takes it 0.05 ms."""

# -- agent, keeper, cell ----------------------------------------------------------------------------------------------------------

CELL = Work(20.0)
"""A cell stands ready, which takes 0.1 s: more means that home's files do not answer."""
CELL_REAPED = Work(1.0)
"""The process that reaps a cell's pid 1 has ended."""
DYING = Still(2.0)
"""A keeper says whether its cell is being killed, while a close of its guest waits that would free a lock."""
NAMES = Still(1.0)
"""Home says which of the guest's files have lost their names.  Within the step "verify"."""
AGENT = Still(10.0)
"""The home agent answers its keeper."""
LAST_WORDS = Work(600.0)
"""The other ends of connections that a guest had closed take what it had said; its host keeps their socket so long."""
CHANNELS = Work(10.0)
"""The channels of a new cell have connected to the agent."""
OUTPUT = Work(30.0)
"""Output of an ended guest reaches a reader at home that does not read."""
CONVERSION = Work(30.0)
"""The original becomes the deputy: milliseconds as a rule, but the exec frees the old memory (0.1 s a GiB)."""
CONVERSION_EXEC = Work(20.0)
"""The exec in it."""
DEPUTY = Work(5.0)
"""The deputy's first word."""
DEPUTY_REACHES = Work(10.0)
"""It has connected to a unix socket of home, which never waits."""
DEPUTY_ENDED = Work(10.0)
"""The deputy has ended as its guest did; then it is killed."""
HOLDER_ENDED = Work(30.0)
"""A killed process has freed its memory."""
POLLING = Work(1.0)
"""A guest that is never seen waiting, as it only polls, is given one line of the terminal all the same."""

# -- home's files -----------------------------------------------------------------------------------------------------------------

FILES = Work(30.0)
"""The file server says its port: it imports Python modules.  As HELPER."""
FILES_ANSWER = Still(10.0)
"""It answers its agent."""
FILES_ENDED = Work(3.0)
"""It has ended."""
MOUNTED = Work(10.0)
"""It takes a mount's connections."""
HOLDINGS = Still(5.0)
"""It has looked what the frozen original holds."""
DROPPED = Silence(5.0)
"""A program at home waits for a host to drop what it keeps of a file.  It then goes on, and the guest may read what the file was until its
host can be reached again."""
NOTICED = Silence(2.0)
"""Answers are held back until the host has done what it was told; it may be waiting for these very answers."""
BARRIER = Silence(5.0)
"""A host works through all that it was told."""
INTERRUPT = Silence(10.0)
"""An interrupt is remembered that overtook its request (they travel on different connections)."""
GOING = Silence(5.0)
"""Who must not wait for a lock waits all the same where a process has it that the guest was at home, and that is about to end."""

# -- memory -----------------------------------------------------------------------------------------------------------------------

ROUNDS = Work(600.0)
"""Until the beginning of the last round of pre-copy: at 1 Gbit/s enough to send 70 GB once."""
PAGER = Work(15.0)
"""The pager is connected to the page source."""
PAGER_CONNECTS = Silence(5.0)
"""One connection of it."""
PAGER_READY = Still(10.0)
"""It knows what will be missing; it has the userfaultfd of every process."""
PAGER_ENDED = Work(6.0)
"""It has ended."""
SOURCE_SILENT = Silence(2.0)
"""Without a word from the page source: worth telling."""
TRACKED = Work(10.0)
"""The injector has made a process watch its own writes."""
STOPPED = Still(0.1)
"""All threads of a process come to a stop, in which those that did already wait.  One in vfork() or on a dead disk does not."""
CELL_ENDED = Work(30.0)
"""All that was in a cell is gone, before a guardian lets go of its memory."""
