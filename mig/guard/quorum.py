"""Who may run a job that has a guard: its home, or the guard in home's place, and never both.

*Home* has the job run only while it is permitted to: by the guard alone, or by a majority of the *witnesses*, which are the nodes that the
pool had when the job got its guard, home and guard among them.  A permission is for :data:`PERMIT_S`, counted by home from the moment in
which it asked, and by who permits from the later one in which it answers.

*The guard* takes over when it has the word of a majority that home is not permitted any more.  A witness gives it only when its own last
permission has run out, the guard itself too; and as two majorities have a witness in common, home's permission has run out by then.  Each
attempt has a number (a *claim*).  When home is heard again before it has come to that, the guard gives up the claim, and never uses what
was promised for it.

*Home that leaves in order* gives its own word before it goes, and takes it back by asking the guard when it returns.  Where there are only
two nodes, nothing else makes a majority: so home needs no permission there, and a guard that is switched off stops nobody.

*A guard that leaves in order* frees home before: it does not take over again until home has asked it anew, and home needs no permission
until then.  That is told on the connection on which home asks, so that it cannot come late.

Times are seconds of the clock of who is asked, which goes on while the machine sleeps.  Who gives its word has it on the disk before.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

PERMIT_S = 10.0
MARGIN_S = 4.0
"""What who permits waits beyond that: the guest's host looks four times a second, but may be so busy that it is late."""


class Word(NamedTuple):
    """Given to the guard by a witness: for all claims up to ``claim``, but for those up to ``over``, which the guard has given up."""

    claim: int = 0
    over: int = 0

    @property
    def binds(self) -> bool:
        """Whether home is not permitted any more."""
        return self.claim > self.over


class Claims(NamedTuple):
    """The guard's own: the last one, the last that it gave up, whether it has taken over, and home's numbers of when it has left and come
    back."""

    last: int = 0
    over: int = 0
    taken: bool = False
    left: int = 0
    back: int = 0
    free: bool = False
    """The guard has left, and home has not asked it since."""

    @property
    def open(self) -> bool:
        """Whether a claim is being made, or has succeeded."""
        return self.last > self.over


def majority(witnesses: Collection[int]) -> int:
    """How many they are."""
    return len(witnesses) // 2 + 1


# -- a witness ----------------------------------------------------------------------------------------------------------------------


def promise(word: Word, claim: int, until: float, now: float) -> tuple[Word, float]:
    """What a witness says to the guard's claim whose last permission to home is good until then: its word, and the seconds after which it
    can be asked again (0: it is given; infinite: never for this claim)."""
    if claim <= word.over:
        return word, math.inf
    if not word.binds and until > now:
        return word, until - now
    return Word(max(claim, word.claim), word.over), 0.0


def release(word: Word, claim: int) -> Word:
    """The guard has given up this claim."""
    return Word(word.claim, max(claim, word.over))


# -- the guard ----------------------------------------------------------------------------------------------------------------------


def heard(c: Claims, back: int = 0) -> Claims:
    """Home asks for permission; ``back``: it has returned, with that number.  It is permitted unless the guard has taken over."""
    return c if c.taken else c._replace(over=c.last, back=max(c.back, back), free=False)


def frees(c: Claims) -> Claims:
    """The guard leaves in order."""
    return c if c.taken or c.left > c.back else c._replace(over=c.last, free=True)


def leaves(c: Claims, number: int) -> Claims:
    """Home gives its word, and goes."""
    return c._replace(left=max(c.left, number))


def begin(c: Claims, until: float, now: float) -> Claims:
    """Make a claim, unless there is one, or home is permitted by the guard itself."""
    return c if c.open or c.free or (until > now and c.left <= c.back) else c._replace(last=max(c.last, c.over) + 1)


def may_take(c: Claims, words: Collection[int], home: int, guard: int, witnesses: Collection[int]) -> bool:
    """Whether the guard may take over; ``words``: witnesses that have given theirs for this claim."""
    given = {*words, guard} | ({home} if c.left > c.back else set())
    return c.open and len(given & set(witnesses)) >= majority(witnesses)


def standing(job: str, home: int, guard: int, nodes: Mapping[int, str]) -> str:
    """What people at home are told of a job that nobody permits; ``nodes``: names of the witnesses."""
    its, names = nodes[guard], [name for number, name in nodes.items() if number != home]
    silent, start = f"its guard {its} does not answer, and", f"start {its}"
    if len(names) > 1:
        silent, start = f"too few of {', '.join(names)} answer, and its guard {its}", "start one of them"
    return f"{silent} may be running it: {start}, or, if {its} stays off, mosctl recover --force {job}"


# -- home ---------------------------------------------------------------------------------------------------------------------------


def allowed(until: Mapping[int, float], home: int, guard: int, witnesses: Collection[int], *, left: bool, free: bool = False) -> float:
    """Until when home may have the job run; ``until``: what others permit.

    ``left``: it has given its word, and the guard has not said that it is back; ``free``: the guard has left.
    """
    needed = majority(witnesses) - (not left)
    if free or (len(witnesses) <= 2 and not left):
        return math.inf
    others = sorted((until.get(w, 0.0) for w in witnesses if w != home), reverse=True)
    return max(until.get(guard, 0.0), others[needed - 1] if needed <= len(others) else 0.0)
