"""Invitations into the pool: what a token says, and whether it is still good.  Pure: no clock, no file, no socket.

A token names the certificate of the node that made it, so that whoever has it knows to whom he speaks, and carries a secret by which that
node knows him.  Nothing of the cluster key is in it or follows from it: the key goes through the TLS connection that both have proved
themselves on, and what was recorded of that cannot be read by whoever learns the token later.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from dataclasses import field
from typing import Self

from mig.errors import BadInput
from mig.messages.rows import InvitationRow
from mig.model import Mapped
from mig.records import record
from mig.trust.store import FINGERPRINT, fingerprint

SECRET = 11
"""Bytes: 2^88 are not guessed at a few attempts a second."""
_CHECK = 3
_LETTERS = "0123456789abcdefghjkmnpqrstvwxyz"
"""Crockford's: none looks like another."""
_LENGTH = (FINGERPRINT + SECRET + _CHECK) * 8 // 5
_GROUP = 6
_ALIKE = str.maketrans({"o": "0", "i": "1", "l": "1", "-": None, " ": None})


@record(frozen=True)
class Token:
    """What is typed on the machine that joins."""

    fingerprint: str
    """Of the certificate of the node that made it (:mod:`mig.trust.store`)."""
    secret: bytes = field(repr=False)

    def text(self) -> str:
        """As it is shown: 48 letters and digits in groups."""
        body = base64.urlsafe_b64decode(self.fingerprint + "==") + self.secret
        number = int.from_bytes(body + _check(body))
        letters = "".join(_LETTERS[number >> 5 * i & 31] for i in reversed(range(_LENGTH)))
        return "-".join(letters[i : i + _GROUP] for i in range(0, _LENGTH, _GROUP))

    @classmethod
    def parse(cls, text: str) -> Self:
        """The inverse, however it was typed: in capitals, without hyphens, O for 0.  Raises :class:`BadInput`."""
        letters = text.lower().translate(_ALIKE)
        hint = "copy it from the line that mosctl invite has printed"
        if strange := sorted(set(letters) - set(_LETTERS)):
            raise BadInput(f"the token was mistyped: {strange[0]!r} is in none", hint=hint)
        if len(letters) != _LENGTH:
            raise BadInput(f"the token was mistyped: it has {_LENGTH} letters and digits, not {len(letters)}", hint=hint)
        number = 0
        for letter in letters:
            number = number << 5 | _LETTERS.index(letter)
        data = number.to_bytes(FINGERPRINT + SECRET + _CHECK)
        body, check = data[:-_CHECK], data[-_CHECK:]
        if _check(body) != check:
            raise BadInput("the token was mistyped: a letter or digit of it is wrong", hint=hint)
        return cls(fingerprint(body), body[FINGERPRINT:])


def _check(body: bytes) -> bytes:
    return hashlib.blake2b(body, digest_size=_CHECK, person=b"mig token check").digest()


def verifier(secret: bytes) -> str:
    """What the inviting node keeps of a secret: enough to know it again, of no use to get in."""
    return hashlib.blake2b(secret, digest_size=32, person=b"mig invitation").hexdigest()


@record()
class Invitation(Mapped):
    """One that was made.  Times in seconds of one clock, which nobody sets."""

    name: str
    """The beginning of its verifier, for people."""
    verifier: str
    made: float
    ends: float
    uses: int = 0
    """How many machines may join with it; 0: any number."""
    joined: list[str] = field(default_factory=list)
    """Who has, each with the address from which it came."""
    withdrawn: float = 0.0
    """When; 0: it was not."""

    @classmethod
    def make(cls, secret: bytes, now: float, seconds: float, uses: int) -> Self:
        """A new one."""
        v = verifier(secret)
        return cls(v[:6], v, now, now + seconds, uses)

    def refusal(self, now: float) -> str:
        """Why nobody can join with it; "" while somebody can."""
        if self.withdrawn:
            return f"was withdrawn {_ago(now - self.withdrawn)}"
        if now >= self.ends:
            return f"expired {_ago(now - self.ends)}"
        if self.uses and len(self.joined) >= self.uses:
            return f"is used up: {', '.join(self.joined)} joined with it"
        return ""

    def row(self, now: float) -> InvitationRow:
        """What is shown of it."""
        why = self.refusal(now)
        left = 0.0 if why else self.ends - now
        return {"name": self.name, "open": not why, "why_not": why, "left_s": round(left), "uses": self.uses, "joined": self.joined}


def find(invitations: list[Invitation], secret: bytes) -> Invitation | None:
    """The one that was made with this secret.  All are compared, each in constant time."""
    wanted, found = verifier(secret), None
    for i in invitations:
        if hmac.compare_digest(i.verifier, wanted):
            found = i
    return found


def _ago(seconds: float) -> str:
    return f"{seconds / 60:.0f} minutes ago" if seconds >= 90 else f"{seconds:.0f} s ago"
