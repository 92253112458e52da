"""All timeouts, in seconds on an ordinary machine.

A much slower machine multiplies them by a scale factor, which is 1 on ordinary machines. omdiscd measures the factor at startup or takes
it from the setting ``patience``. Its helpers inherit the factor and gossip spreads it. Where two nodes must agree, as in a move, the
larger factor applies (:func:`adopt_peer_factor`, or an argument).

The class of a timeout bounds how far it scales:

* :class:`Work`: waits for a live process that is computing, while no user process is frozen. It scales without bound.
* :class:`Silence`: waits for a silent peer on another node. It scales to at most 30 s, because a network outage must be noticed.
* :class:`WhileFrozen`: runs while a user's process is frozen. It also scales to at most 30 s; aborting a move does no harm.

Waits that do not depend on a machine's speed (a person, a gossip interval) are not listed here.
"""

from __future__ import annotations

import os

from mig import paths

LARGEST = 100.0
"""The upper bound of the scale factor, whatever a peer or the configuration says."""
_SLOW, _SPARE = 10.0, 4.0
"""Scaling starts at machines ``_SLOW`` times slower than a standard one. The timeouts have a safety margin of ``_SPARE`` times."""
_NAME, _GRACE = "MIG_PATIENCE", "MIG_ORPHAN_GRACE"


def by_slowness(times: float) -> float:
    """Return the scale factor for a machine that is ``times`` slower than a standard one. Moderate slowness fits in the safety margin."""
    return 1.0 if times < _SLOW else sane(round(times / _SPARE, 1))


def sane(factor: float) -> float:
    """Clamp a scale factor, which may come from another node, to the valid range."""
    return min(max(1.0, factor), LARGEST) if factor == factor else 1.0


def factor() -> float:
    """Return the scale factor of this process: from the environment or, for a command typed by a user, from the file that omdiscd
    publishes.
    """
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
    """Set the scale factor of this process and of all that it starts."""
    os.environ[_NAME] = f"{sane(factor):g}"


def adopt_peer_factor(other: float) -> None:
    """Raise this process's scale factor to that of a peer node, if the peer's is larger."""
    if other > factor():
        use(other)


def grace() -> float:
    """Return the seconds for which the link between a guest and its home may be silent: ``orphan_grace`` of the omdiscd that started us."""
    return float(os.environ.get(_GRACE, 300))


def use_grace(seconds: float) -> None:
    """Set the value of :func:`grace` for this process and all that it starts."""
    os.environ[_GRACE] = f"{seconds:g}"


def publish_factor(factor: float) -> None:
    """Publish the scale factor in a file for this machine's commands. The file is absent if the factor is 1."""
    file, text = paths.RUN / "patience", f"{sane(factor):g}\n"
    if text == "1\n":
        file.unlink(missing_ok=True)
    elif not file.exists() or file.read_text() != text:
        fresh = file.with_suffix(".new")
        fresh.write_text(text)
        os.replace(fresh, file)


class Limit:
    """A timeout. Calling it returns its scaled length in seconds; ``beside`` is the scale factor of the node that is waited for."""

    most = float("inf")

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def __call__(self, beside: float = 1.0) -> float:
        return max(self.seconds, min(self.seconds * max(factor(), sane(beside)), self.most))


class Work(Limit):
    """A timeout for a live process that is computing."""


class Silence(Limit):
    """A timeout for a silent peer on another node."""

    most = 30.0


class WhileFrozen(Limit):
    """A timeout that runs while a user's process is frozen."""

    most = 30.0


# -- omdiscd and its clients ------------------------------------------------------------------------------------------------------

HELPER = Work(20.0)
"""Timeout for a helper to import its modules and appear. It restarts while the helper makes progress (:mod:`mig.progress`)."""
FORK = Work(5.0)
"""Timeout for the fork server to fork a helper, which takes 2 ms."""
STANDBY = Work(0.5)
"""How long a job waits for a helper that is cleaning up after its last guest. A new helper, with empty caches, costs about as much."""
BETTER_PLACE = Work(5.0)
"""How long a new job waits at home for a better node that is busy with other starts."""
HOLDER = Work(10.0)
"""Timeout for the exec holder to attach to a job that starts on another node."""
EXEC = Work(30.0)
"""Timeout for mosrun to call exec."""
UNDONE = Work(30.0)
"""Extra time after a move's timeout, for it to be rolled back or reported as in doubt."""
SAVED = Work(60.0)
"""Timeout for a checkpoint's dump to finish; the guest cannot move until then."""
UNDOING = Work(3600.0)
"""Timeout for rolling home's files back to a checkpoint."""
MOUNT_ANSWERS = Work(2.0)
"""How long a restart takes before the job's file systems are probed, and how long each may then take before it is reported as hung."""
RECOVERED = Work(15.0)
"""Timeout for resolving a move whose agent died."""
FIRST_ORDER = Work(60.0)
"""Timeout for a new agent to receive its first order, which omdiscd sends right after starting it."""
LOCAL = Work(5.0)
"""Timeout for one of our processes to accept a connection or message from another on the same node."""
SHELVED = Work(10.0)
"""Timeout for a keeper to freeze or thaw its guest on request."""
CONNECTED = Work(2.0)
"""Timeout for omdiscd to accept a command's connection."""
ANSWERED = Work(10.0)
"""Timeout for omdiscd to answer a request that involves no other node."""
STARTED = Work(60.0)
"""Timeout for omdiscd to start or restart and see the other nodes."""
PLACED = Work(60.0)
"""Timeout for omdiscd to place a job. That is slow on a node that is overloaded or starts a hundred jobs at once."""

# -- between nodes ----------------------------------------------------------------------------------------------------------------

PROOF = Silence(10.0)
"""Timeout for connecting and authenticating to a node. It usually takes milliseconds, but busy nodes are our normal case."""
STRANGER = Silence(2.0)
STRANGER.most = PROOF.most / 3
"""How long to wait for gossip to deliver an unknown peer's certificate: two rounds. It is part of PROOF, and delays joining nodes too."""
ASKED = Silence(2.0)
"""Timeout for another omdiscd to report its state."""
SUSPICION = Silence(5.0)
"""How long an order that names a suspect node waits for a sign of life from it."""
STEERED = Silence(5.0)
"""Timeout for another omdiscd to acknowledge an administrative order."""
SILENCE = Silence(10.0)
"""Timeout for a silent peer during a move, the same at both ends. The process is frozen meanwhile, and expiry only rolls the move back."""
VERDICT = Silence(5.0)
"""Timeout for the destination's omdiscd to report the outcome of a move."""
ABORTED = Silence(3.0)
"""Timeout for the destination to confirm that it dropped its copy. Closing the connection has the same effect."""
GREETING = Silence(10.0)
"""Timeout for a client of an agent or file server to identify itself."""
INVITED = Silence(30.0)
"""Timeout for the exchange between a joining machine and the node that invited it."""
FACTS = Silence(5.0)
"""Timeout for a host to report the facts of its guest."""
ARRIVAL = Silence(30.0)
"""How long a resumed guest's file request waits for its new keeper's first report. Then it proceeds unchecked, with a warning."""

# -- the steps of a move ----------------------------------------------------------------------------------------------------------

STEPS: dict[str, Limit] = {
    "ask": Work(60.0), "capture": Work(30.0), "pre-copy": Work(60.0), "hold": WhileFrozen(10.0), "freeze": WhileFrozen(10.0),
    "dump": WhileFrozen(120.0), "drain": WhileFrozen(20.0), "locks": WhileFrozen(5.0), "ship": WhileFrozen(600.0),
    "restore": WhileFrozen(120.0), "fill": WhileFrozen(600.0), "verify": WhileFrozen(5.0),
}  # fmt: skip
"""The timeout of each step of a move, by name. Steps whose length depends on memory size (dump, ship, restore, fill) allow for a slow
link, the others for a loaded machine. The timeouts of pre-copy and locks count only time without progress.
"""
GO = WhileFrozen(10.0)
"""Timeout for the answer to GO. After it, the destination's omdiscd is asked on a new connection."""
DOUBT = Work(15.0)
"""How long a move may be in doubt before the caller is told. A restart of omdiscd or a short outage resolves sooner."""
BETWEEN = WhileFrozen(3.0)
"""Timeout for catching a tree between two of its execs or connects, each of which takes a millisecond."""
TUNNEL = WhileFrozen(6.0)
"""Timeout for the datagrams between a frozen guest and its home to arrive, within the step "freeze". After it, the user is warned."""
EXITING = WhileFrozen(0.5)
"""Timeout for an exiting process to finish."""
WRITTEN = WhileFrozen(3.0)
"""Timeout for a reader to drain the rest of a blocked write. After it, the write remains short and the move fails."""
LOCK_HOLDER = WhileFrozen(1.0)
"""Timeout for a killed process that held a lock for the guest's copy to exit."""
LOCKS_TAKEN = WhileFrozen(10.0)
"""Timeout for home's file server to take over the record locks of one process."""
LOCK_LOST = WhileFrozen(5.0)
"""How long the guest stays frozen waiting for a lock that another process acquired during the handover."""
TERMINAL_QUEUE = WhileFrozen(1.0)
"""Timeout for the kernel to pass bytes to the other side of a terminal, which takes 0.05 ms."""

# -- agent, keeper, cell ----------------------------------------------------------------------------------------------------------

CELL = Work(20.0)
"""Timeout for a cell to become ready. That takes 0.1 s unless home's file server does not answer."""
CELL_REAPED = Work(1.0)
"""Timeout for the init of a killed cell to exit."""
DYING = WhileFrozen(2.0)
"""Timeout for a keeper to say whether its cell is being killed, while a guest's close that would release a lock is blocked."""
NAMES = WhileFrozen(1.0)
"""Timeout for home to report which of the guest's files were renamed or unlinked, within the step "verify"."""
AGENT = WhileFrozen(10.0)
"""Timeout for the home agent to answer its keeper."""
LAST_WORDS = Work(600.0)
"""How long a former host keeps a socket that the guest closed, so that the peer can receive the remaining data."""
STALLED_PEER = Work(60.0)
"""How long a guest's exit waits for a peer that accepts no data. The peer may itself be waiting for that exit."""
CHANNELS = Work(10.0)
"""Timeout for the channels of a new cell to connect to the agent."""
OUTPUT = Work(30.0)
"""How long the output of an exited guest waits for a reader at home that is not reading."""
CONVERSION = Work(30.0)
"""Timeout for converting the original process into the deputy. It takes milliseconds, plus 0.1 s per GiB for the exec to free the
memory.
"""
CONVERSION_EXEC = Work(20.0)
"""Timeout for the exec within the conversion into a deputy."""
KILLED = Silence(5.0)
"""Timeout for a host to confirm that SIGKILL has ended a guest. The guest's parent waits that long."""
DEPUTY = Work(5.0)
"""Timeout for the deputy's first message. In a conversion it restarts while the deputy is starved."""
DEPUTY_REACHES = Work(10.0)
"""Timeout for the deputy to connect to a unix socket at home; that connect never blocks."""
DEPUTY_ENDED = Work(10.0)
"""Timeout for the deputy to exit with its guest's status. After it, the deputy is killed unless it is stopped or starved."""
HOLDER_ENDED = Work(30.0)
"""Timeout for a killed process to free its memory."""
POLLING = Work(1.0)
"""Time after which a guest that only polls its terminal, and so is never seen blocked in a read, is given one line of input anyway."""

# -- home's files -----------------------------------------------------------------------------------------------------------------

FILES = Work(30.0)
"""Timeout for the file server to start and report its port. Like HELPER, it restarts on progress."""
FILES_ANSWER = WhileFrozen(10.0)
"""Timeout for the file server to answer its agent."""
FILES_ENDED = Work(3.0)
"""Timeout for the file server to exit."""
MOUNTED = Work(10.0)
"""Timeout for the file server to accept a mount's connections."""
HOLDINGS = WhileFrozen(5.0)
"""Timeout for the file server to list the files that the frozen original has open."""
DROPPED = Silence(5.0)
"""How long a program at home waits for a host to invalidate its cached copy of a file. After that the program continues, and the guest
may read stale contents until its host is reachable again. It restarts while writes arrive that the guest has seen succeed.
"""
LATE_WRITES = Work(120.0)
"""How long such a program waits at most. The writes may be those to another file, or depend on that program."""
NOTICED = Silence(2.0)
"""How long replies are held back at least until the host has applied pending invalidations. They are sent when its caches have timed out
too, because the invalidations may wait for these very replies.
"""
BARRIER = Silence(5.0)
"""Timeout for a host to process all pending invalidations."""
INTERRUPT = Silence(10.0)
"""How long a FUSE interrupt that overtook its request is remembered; the two use different connections."""
LAST_CLOSE = Silence(2.0)
"""How long the start of a program waits for its writers at home. One may stand for another guest's descriptor that is already closed."""
GOING = Silence(5.0)
"""How long a non-blocking lock request waits anyway if the lock's holder is the guest's former process at home, which is about to exit."""

# -- memory -----------------------------------------------------------------------------------------------------------------------

ROUNDS = Work(600.0)
"""Timeout for reaching the last round of pre-copy: enough to send 70 GB once at 1 Gbit/s."""
PAGER = Work(15.0)
"""Timeout for the pager to start and connect to the page source."""
PAGER_CONNECTS = Silence(5.0)
"""Timeout for each connection from the pager to the page source."""
PAGER_READY = WhileFrozen(10.0)
"""Timeout for the pager to learn which pages are missing, and to obtain the userfaultfd of every process."""
PAGER_ENDED = Work(6.0)
"""Timeout for the pager to exit."""
SOURCE_SILENT = Silence(2.0)
"""Silence of the page source after which the stall is reported."""
TRACKED = Work(10.0)
"""Timeout for the injector to set up dirty page tracking in a process."""
STOPPED = WhileFrozen(0.1)
"""Timeout for all threads of a process to stop; those already stopped wait meanwhile. A thread in vfork() or on a dead disk never stops."""
CELL_ENDED = Work(30.0)
"""Timeout for all processes of a cell to exit before an fd holder closes their userfaultfds."""
