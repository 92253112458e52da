"""Who else has to do with a move: the destination's keeper and omdiscd, the home agent, who resolves what a dead agent left, and power.

Rules name the files and functions that they stand for.  What a node says of a move is the product's own ``journal.verdict``.
"""

from __future__ import annotations

import functools
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import pidfd
from mig.migration import journal
from tests.support.models.explore import Step
from tests.support.models.move_world import Helper, Leg, Rules, Slip, World, begun, source_steps

_GONE = ("", "dead")
_UNLINKED = (*_GONE, "prepares")
_ACCEPTED = ("accepted", "thawed", "answered", "keeps")
_SETTLING = ("arrived", "note", "tell", "forget")


def steps(rules: Rules, w: World) -> Iterator[Step[World]]:
    """All that may happen next."""
    yield from source_steps(rules, w)
    yield from _destination(rules, w)
    yield from _question(rules, w)
    yield from _agent(rules, w)
    if rules.leg is Leg.FIRST:
        yield from _recovery(rules, w)
    else:
        yield from _given_up_before(rules, w)
    yield from _mishaps(rules, w)


# -- the destination --------------------------------------------------------------------------------------------------------------


def _destination(rules: Rules, w: World) -> Iterator[Step[World]]:
    """keeper.py: Keeper._receive_guest and _supervise; keeper_base.py: KeeperBase._abort."""
    word, rest = w.out[:1], w.out[1:]
    match w.keeper:
        case "prepares":
            late = "" if w.late == "linked" else w.late  # the newer link counts
            yield Step("the cell is prepared", _say(w._replace(keeper="cell", late=late), "prepared"))
        case "cell" | "barrier" if word:
            if word == ("images",) and w.keeper == "cell":
                yield Step("the copy is restored and stands frozen", _say(w._replace(out=rest, keeper="barrier", there="frozen"), "ready"))
            elif word == ("go",) and w.keeper == "barrier":
                yield Step("GO is heard, and RUNNING written", w._replace(out=rest, keeper="accepted", notes="RUNNING"))
            else:
                yield Step("the copy is killed as its source says, and its journal forgotten", _keeper_dead(w)._replace(notes=""))
        case "accepted":
            yield Step("the copy is thawed", w._replace(keeper="thawed", there="runs", ran=rules.slip is Slip.HOME_UNTOLD))
        case "thawed":
            yield Step("the destination answers RUNNING", _say(w._replace(keeper="answered"), "running"))
        case "answered":
            yield Step("the home agent is told that the copy runs", w._replace(keeper="keeps", heard="sent" if w.agent else ""))
        case "keeps":
            if word == ("known",):
                yield Step("the destination forgets its journal", w._replace(out=rest, notes=""))
            if not w.agent:  # Keeper._read_agent
                yield Step("the copy is ended, as its home agent is gone", _keeper_dead(w))
        case "gives up" if rules.slip is Slip.TOMBSTONE_FIRST:
            yield Step("ABORTED is written", w._replace(keeper="has given up", notes="ABORTED"))
        case "gives up":
            yield Step("the copy is killed", w._replace(keeper="has given up", there=""))
        case "has given up":
            tombstone = "RUNNING ABORTED" if "RUNNING" in w.notes else "ABORTED"
            notes = w.notes if rules.slip is Slip.TOMBSTONE_FIRST else tombstone
            yield Step("the keeper ends and leaves a tombstone", _keeper_dead(w)._replace(notes=notes))
        case "dead" if w.notes and "RUNNING" not in w.notes:
            yield Step("the journal of a dead keeper is swept away", w._replace(notes=""))  # sweep.py: _unneeded
    if w.keeper in ("cell", "barrier") and (w.cut or not w.near):  # what was on its way may be lost
        yield Step("the destination sees the end of the connection", w._replace(out=(), keeper="gives up"))
    if w.keeper in ("prepares", "cell", "barrier", "accepted", "thawed"):
        pardoned = w.pardoned or w.keeper in _ACCEPTED
        yield Step("something fails at the destination", w._replace(keeper="gives up", pardoned=pardoned), mishap=True)


def _say(w: World, word: str) -> World:
    return w._replace(back=(*w.back, word)) if w.near and w.far and not w.cut else w


def _keeper_dead(w: World) -> World:
    """The copy dies with it (cell.py), and its connections end."""
    return w._replace(keeper="dead", there="", far=False, out=())


@functools.cache
def _verdict(notes: str, lives: bool) -> str:
    """What the product says of a journal with these records, whose keeper ``lives`` or not."""
    with tempfile.TemporaryDirectory() as d:
        log, me = journal.Journal("m", "destination", Path(d)), pidfd.identity(os.getpid())
        if notes:
            log.write(journal.PREPARED, keeper=me.pid, start=me.start, boot=me.boot if lives else "another")
        for name in notes.split():
            log.write(name)
        return journal.verdict("m", Path(d))


def _says(rules: Rules, w: World) -> str:
    """The destination's omdiscd, when it is asked (peers.py: PeerServer._answer); "" while it cannot be, or does not know."""
    said = _verdict(w.notes, w.keeper not in _GONE)
    if said == "pending":
        said = "aborted" if rules.slip is Slip.ABORTED_WHILE_PENDING else ""
    return said if w.power else ""


def _question(rules: Rules, w: World) -> Iterator[Step[World]]:
    """An answer may be late: much can happen before the source has it."""
    if w.source is None or w.source.wants != "ask" or w.answer:
        return
    said = _says(rules, w)
    if said == "aborted" and rules.slip is not Slip.HOME_UNTOLD:
        if w.heard == "heard":
            said = "running"
        elif not w.agent:
            return
    if said:
        yield Step(f"the destination's omdiscd is asked, and says: {said}", w._replace(answer=said))


# -- home -------------------------------------------------------------------------------------------------------------------------


def _agent(rules: Rules, w: World) -> Iterator[Step[World]]:
    """agent.py: Agent._keeper_says, _keeper_gone, _arrival and _lost."""
    if not w.agent:
        if w.home == "deputy":  # app.py: Daemon._agent_gone
            yield Step("home's omdiscd ends the deputy", w._replace(home=""))
        left = rules.leg is Leg.FIRST and w.here == "frozen" and w.log in ("", "ARRIVED")
        if left and rules.slip is not Slip.ORIGINAL_LEFT:  # recovery.py: Recovery.end_original
            yield Step("home's omdiscd ends the frozen original", w._replace(here="", home=""))
        if w.source is not None:  # keeper.py: Keeper._read_agent
            yield Step("the guest is ended, as its home agent is gone", _source_dead(w))
        return
    if w.heard == "sent":
        log = "HEARD" if w.log == "COMMIT" and rules.leg is Leg.FIRST and rules.slip is not Slip.HOME_UNTOLD else w.log
        yield Step("the home agent hears that the copy runs, and lets in what it does", w._replace(heard="heard", log=log, ran=True))
    if w.said in ("arrived", "rolled back"):
        yield Step(f"the home agent hears: {w.said}", w._replace(said=f"heard {w.said}"))
    unlinked = w.keeper in _GONE or w.late == "gone"
    if rules.leg is Leg.FIRST:
        assert w.source is not None
        if w.source.wants == "guest away" and (unlinked or not w.home):
            yield Step("the home agent sees the guest lost or killed, and ends", _source_dead(w)._replace(agent=False, here="", home=""))
        elif unlinked and w.heard == "heard" and w.source.wants not in _SETTLING:
            yield Step("the home agent sees the guest lost, and ends in the middle of the move", _source_dead(w)._replace(agent=False))
    elif (w.keeper in _GONE and w.heard == "heard") or (unlinked and w.said == "heard arrived" and w.heard != "heard"):
        yield Step("the home agent sees the guest lost, and ends with the deputy", w._replace(agent=False, home=""))
    elif w.source is None and w.heard != "heard" and (w.keeper in _GONE or w.said == "heard rolled back"):
        yield Step("the home agent sees the host gone, and ends with the deputy", w._replace(agent=False, home=""))


def _source_dead(w: World) -> World:
    """At home the process stays as it is; in a cell it dies with its keeper (cell.py)."""
    return w._replace(source=None, near=False, back=(), answer="", here=w.here if w.home == "process" else "")


def _given_up_before(rules: Rules, w: World) -> Iterator[Step[World]]:
    """The next order, while the keeper of the last one has not connected yet; switchboard.py: Switchboard._hello."""
    if w.agent and w.said == "heard rolled back" and w.source and w.keeper == "prepares" and w.here == "runs":
        yield Step("another move is ordered", begun(rules)._replace(late="prepares"), mishap=True)
    if w.late == "prepares":
        linked = rules.slip is Slip.SAME_NUMBER and w.keeper not in _UNLINKED
        yield Step("the keeper of the move before connects to the home agent", w._replace(late="linked" if linked else ""))
    elif w.late == "linked" and w.heard == "heard" and w.agent:
        lost = w._replace(late="", agent=False, home="")
        yield Step("the keeper of the move before ends, and the home agent takes the guest for lost", lost)
    elif w.late == "linked":
        yield Step("the keeper of the move before ends", w._replace(late="gone"))


def _recovery(rules: Rules, w: World) -> Iterator[Step[World]]:
    """recover.py: recover.  omdiscd starts it (recovery.py: Recovery.look); the next agent did the same (main.py: left_by_others)."""
    two = rules.slip is Slip.TWO_HELPERS
    if not w.agent and w.log in ("BEGIN", "COMMIT", "HEARD"):
        does = {"BEGIN": "thaw", "COMMIT": "ask", "HEARD": "running"}[w.log]
        if rules.slip is Slip.COMMIT_OVERLOOKED:
            does = "thaw"
        if not (any(h.known for h in w.helpers) if two else w.helpers):
            yield Step("home's omdiscd has the move resolved", _with(w, Helper(does, known=True)))
        if two and len(w.helpers) < 2:
            yield Step("another move is ordered, whose agent resolves the last one", _with(w, Helper(does, known=False)), mishap=True)
    if not w.agent and w.log in ("ARRIVED", "ROLLED-BACK") and rules.slip is not Slip.OUTCOME_LEFT:
        yield Step("the journal of a dead agent is cleared away", w._replace(log=""))
    if w.helpers and not w.agent and not w.log and (w.here, w.home) == ("runs", "process") and w.keeper in _GONE:
        late = tuple(h._replace(late=True) for h in w.helpers)
        yield Step("the process is moved again", begun(rules)._replace(helpers=late, power=w.power), mishap=True)
    if any(h.known for h in w.helpers):
        forgotten = tuple(sorted(h._replace(known=False) for h in w.helpers))
        yield Step("home's omdiscd starts anew", w._replace(helpers=forgotten), mishap=True)
    for h in dict.fromkeys(w.helpers):
        others = list(w.helpers)
        others.remove(h)
        rest, who = w._replace(helpers=tuple(others)), "a late helper" if h.late else "the helper"
        yield Step(f"{who} dies", rest, mishap=True)
        for what, then, does in _helps(rules, w, rest, h):
            yield Step(f"{who} {what}", _with(then, h._replace(does=does)) if does else then)


def _helps(rules: Rules, w: World, rest: World, h: Helper) -> Iterator[tuple[str, World, str]]:
    match h.does:
        case "ask":  # an earlier move is unknown by now
            if said := "aborted" if h.late and w.power else _says(rules, w):
                yield f"asks the destination's omdiscd, which says: {said}", rest, said
        case "running":
            yield "ends the process", rest._replace(here="", home=""), "tell"
        case "aborted" | "thaw":
            thawed = rest._replace(here="runs") if w.here == "frozen" else rest
            yield "thaws the process", thawed, "tell" if h.does == "aborted" else "forget"
        case "tell":
            yield "says that the answer is known", rest._replace(notes="") if w.power and not h.late else rest, "forget"
        case "forget":
            yield "forgets the journal", rest if h.late else rest._replace(log=""), ""


def _with(w: World, helper: Helper) -> World:
    return w._replace(helpers=tuple(sorted((*w.helpers, helper))))


# -- crashes, cuts and power ------------------------------------------------------------------------------------------------------


def _mishaps(rules: Rules, w: World) -> Iterator[Step[World]]:
    """With whom the guest may be lost is told by the tables of docs/internals/states.md."""
    first, accepted = rules.leg is Leg.FIRST, w.keeper in _ACCEPTED
    if (w.near or w.far) and not w.cut:
        yield Step("the connection breaks", w._replace(cut=True), mishap=True)
    if w.keeper not in _GONE:
        yield Step("the destination's keeper dies", _keeper_dead(w)._replace(pardoned=w.pardoned or accepted), mishap=True)
    if w.agent:
        committed = not first or w.log in ("COMMIT", "HEARD", "ARRIVED") or (w.source is not None and w.source.wants == "guest away")
        dead = _source_dead(w) if first else w
        yield Step("the home agent dies", dead._replace(agent=False, pardoned=w.pardoned or committed), mishap=True)
    if first and w.home == "process":
        yield Step("the process is killed at home", w._replace(here="", home="", pardoned=True), mishap=True)
    if not first and w.source is not None:
        dead = _source_dead(w)._replace(pardoned=w.pardoned or not accepted)
        yield Step("the host's keeper dies", dead, mishap=True)
        yield Step("the host loses power", dead._replace(log=""), mishap=True)
    elif not first and w.log:  # sweep.py: _ended_with_keeper
        yield Step("the journal of a dead keeper is swept away", w._replace(log=""))
    dark = _keeper_dead(w)._replace(power=False, notes="", keeper=w.keeper and "dead", late="gone" if w.late == "linked" else "")
    if w.power and rules.leg is not Leg.HOME:
        yield Step("the destination loses power", dark._replace(pardoned=w.pardoned or accepted), mishap=True)
    elif not w.power and not (w.heard == "sent" and w.agent):  # what it has said arrives in less time than a boot takes
        yield Step("the destination boots", w._replace(power=True))
    if w.home:
        left = dark if rules.leg is Leg.HOME else w
        left = _source_dead(left)._replace(here="", log="", helpers=()) if first else left
        yield Step("home loses power", left._replace(agent=False, home="", heard="", pardoned=True), mishap=True)


# -- what must be, and what must not ----------------------------------------------------------------------------------------------


def wrong(w: World) -> str:
    """What must never be; "" when all is well."""
    if w.here == w.there == "runs":
        return "two copies run"
    if w.ran and w.here == "runs":
        return "the process goes on from before what it has done elsewhere"
    if not w.home and not w.pardoned:
        return "the guest is lost, and nobody has died with whom it may be"
    if w.late == "gone" and w.there == "runs" and w.heard == "heard":
        return "home cannot reach the guest"
    return ""


def over(w: World) -> bool:
    """One copy runs, or home knows that there is none; nobody is in the middle of anything, and the source's journal is forgotten."""
    if w.log or w.helpers or w.there == "frozen" or (w.source and w.source.wants not in ("guest away", "keep")):
        return False
    if not w.home:
        return not (w.here or w.there)
    if w.there:  # where no deputy could be made the frozen original stands for the guest
        return w.agent and w.here in ("", "frozen")
    return w.here == "runs" and (w.agent or w.home == "process")
