"""The guard's quorum protocol: either home or the guard may run a job, never both (no split brain).

*Home* runs the job only under a lease, granted by the guard alone or by a quorum of the *witnesses*.  These are the nodes that the pool
had when the job got its guard, including home and guard; a quorum is a majority.  A lease lasts :data:`PERMIT_S`.  Home counts from when
it asked, the grantor from the later moment when it answered.

*Failover.*  The guard takes over once a quorum has promised to grant home no more leases.  A witness, the guard included, promises only
after its own last lease to home has expired.  Any two quorums share a witness, so home's lease has expired by then.  Each attempt has a
number, a *claim*.  If home reappears before the takeover, the guard abandons the claim and never uses the promises made for it.

*When home shuts down cleanly*, it gives its own promise first, and revokes it by asking the guard when it returns.  With only two nodes
nothing else forms a quorum, so there home needs no lease, and a guard that is switched off blocks nothing.

*When the guard shuts down cleanly*, it first frees home: it does not take over until home has asked it again, and home needs no lease
until then.  That message travels on the connection on which home asks, so it cannot arrive late.

Times are seconds of the answering node's clock, which keeps running during suspend.  A promise is stored on disk before it is sent.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

PERMIT_S = 10.0
MARGIN_S = 4.0
"""Seconds that a grantor waits beyond a lease's end: the guest's host checks four times a second, but may be late under load."""


class Promise(NamedTuple):
    """A witness's promise to the guard.  It covers all claims up to ``claim``, except those up to ``over``, which the guard has
    abandoned.
    """

    claim: int = 0
    over: int = 0

    @property
    def binds(self) -> bool:
        """Whether the promise is in force, so that the witness may grant home no lease."""
        return self.claim > self.over


class Claims(NamedTuple):
    """The guard's state in the protocol.

    ``last`` is its latest claim and ``over`` the latest abandoned one.  ``taken``: it has taken over.  ``left`` and ``back`` are the
    sequence numbers of home's last clean shutdown and return.
    """

    last: int = 0
    over: int = 0
    taken: bool = False
    left: int = 0
    back: int = 0
    free: bool = False
    """Whether the guard has shut down cleanly and home has not asked it since."""

    @property
    def open(self) -> bool:
        """Whether a claim is being made, or has succeeded."""
        return self.last > self.over


def quorum_size(witnesses: Collection[int]) -> int:
    """Return the size of a quorum of ``witnesses``."""
    return len(witnesses) // 2 + 1


# -- a witness ----------------------------------------------------------------------------------------------------------------------


def promise(word: Promise, claim: int, until: float, now: float) -> tuple[Promise, float]:
    """Decide a witness's answer to ``claim``, when its last lease to home expires at ``until``.

    Returns its new promise, and the seconds after which to ask again: 0 if it has promised, infinity if it never will for this claim.
    """
    if claim <= word.over:
        return word, math.inf
    if not word.binds and until > now:
        return word, until - now
    return Promise(max(claim, word.claim), word.over), 0.0


def release(word: Promise, claim: int) -> Promise:
    """Return a witness's promise after the guard has abandoned ``claim``."""
    return Promise(word.claim, max(claim, word.over))


# -- the guard ----------------------------------------------------------------------------------------------------------------------


def on_lease_request(c: Claims, back: int = 0) -> Claims:
    """Return the guard's state after home has asked for a lease, which abandons any claim short of a takeover.  ``back`` numbers home's
    return.
    """
    return c if c.taken else c._replace(over=c.last, back=max(c.back, back), free=False)


def frees(c: Claims) -> Claims:
    """Return the guard's state after it has announced its own clean shutdown."""
    return c if c.taken or c.left > c.back else c._replace(over=c.last, free=True)


def leaves(c: Claims, number: int) -> Claims:
    """Return the guard's state after home has announced its clean shutdown ``number``, which counts as home's promise."""
    return c._replace(left=max(c.left, number))


def begin(c: Claims, until: float, now: float) -> Claims:
    """Open a new claim, unless one is open, the guard has freed home, or its own lease to home (``until``) is still valid."""
    return c if c.open or c.free or (until > now and c.left <= c.back) else c._replace(last=max(c.last, c.over) + 1)


def may_take(c: Claims, words: Collection[int], home: int, guard: int, witnesses: Collection[int]) -> bool:
    """Return whether the guard has a quorum for a takeover.  ``words`` are the witnesses that have promised for this claim."""
    given = {*words, guard} | ({home} if c.left > c.back else set())
    return c.open and len(given & set(witnesses)) >= quorum_size(witnesses)


def stalled_message(job: str, home: int, guard: int, nodes: Mapping[int, str]) -> str:
    """Return the message for users at home about a job that is stalled without a lease.  ``nodes`` has the witnesses' names."""
    its, names = nodes[guard], [name for number, name in nodes.items() if number != home]
    silent, start = f"its guard {its} does not answer, and", f"start {its}"
    if len(names) > 1:
        silent, start = f"too few of {', '.join(names)} answer, and its guard {its}", "start one of them"
    return f"{silent} may be running it: {start}, or, if {its} stays off, mosctl recover --force {job}"


# -- home ---------------------------------------------------------------------------------------------------------------------------


def allowed(until: Mapping[int, float], home: int, guard: int, witnesses: Collection[int], *, left: bool, free: bool = False) -> float:
    """Return the time until which home may run the job, given the expiry of each witness's lease in ``until``.

    ``left``: home has promised at its shutdown, and the guard has not acknowledged its return.  ``free``: the guard has shut down
    cleanly.
    """
    needed = quorum_size(witnesses) - (not left)
    if free or (len(witnesses) <= 2 and not left):
        return math.inf
    others = sorted((until.get(w, 0.0) for w in witnesses if w != home), reverse=True)
    return max(until.get(guard, 0.0), others[needed - 1] if needed <= len(others) else 0.0)
