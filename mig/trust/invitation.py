"""Invitations into the pool: the format of a token, and whether it is still valid. No I/O and no clock.

A token contains the inviting node's certificate fingerprint, which authenticates that node, and a secret, which authenticates the
joining machine. It reveals nothing about the cluster key. The key is sent over the mutually authenticated TLS connection, and a
recording of that cannot be decrypted by someone who learns the token later.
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
"""Bytes of a token's secret. 2^88 values cannot be guessed at a few attempts per second."""
_CHECK = 3
_LETTERS = "0123456789abcdefghjkmnpqrstvwxyz"
"""Crockford's base32 alphabet, which has no look-alike characters."""
_LENGTH = (FINGERPRINT + SECRET + _CHECK) * 8 // 5
_GROUP = 6
_ALIKE = str.maketrans({"o": "0", "i": "1", "l": "1", "-": None, " ": None})


@record(frozen=True)
class Token:
    """The invitation token that is typed on the joining machine."""

    fingerprint: str
    """The fingerprint of the inviting node's certificate (:mod:`mig.trust.store`)."""
    secret: bytes = field(repr=False)

    def text(self) -> str:
        """Format the token for display: 48 letters and digits in groups."""
        body = base64.urlsafe_b64decode(self.fingerprint + "==") + self.secret
        number = int.from_bytes(body + _check(body))
        letters = "".join(_LETTERS[number >> 5 * i & 31] for i in reversed(range(_LENGTH)))
        return "-".join(letters[i : i + _GROUP] for i in range(0, _LENGTH, _GROUP))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a typed token, tolerating capitals, missing hyphens and O for 0. Raises :class:`BadInput`."""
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
    """Return the hash of a secret that the inviting node stores: it verifies the secret, but cannot be used to join."""
    return hashlib.blake2b(secret, digest_size=32, person=b"mig invitation").hexdigest()


@record()
class Invitation(Mapped):
    """An invitation that this node has issued. Times are in seconds on a clock that is never set."""

    name: str
    """A prefix of the verifier, by which users refer to the invitation."""
    verifier: str
    made: float
    ends: float
    uses: int = 0
    """The number of machines that may use the invitation; 0 for any number."""
    joined: list[str] = field(default_factory=list)
    """The machines that have joined, each with its source address."""
    withdrawn: float = 0.0
    """When the invitation was withdrawn; 0 if it was not."""

    @classmethod
    def make(cls, secret: bytes, now: float, seconds: float, uses: int) -> Self:
        """Create an invitation that is valid for ``seconds`` from ``now``."""
        v = verifier(secret)
        return cls(v[:6], v, now, now + seconds, uses)

    def refusal(self, now: float) -> str:
        """Return why the invitation is no longer valid, or "" if it is."""
        if self.withdrawn:
            return f"was withdrawn {_ago(now - self.withdrawn)}"
        if now >= self.ends:
            return f"expired {_ago(now - self.ends)}"
        if self.uses and len(self.joined) >= self.uses:
            return f"is used up: {', '.join(self.joined)} joined with it"
        return ""

    def row(self, now: float) -> InvitationRow:
        """Return the invitation's row for ``mosctl invite list``."""
        why = self.refusal(now)
        left = 0.0 if why else self.ends - now
        return {"name": self.name, "open": not why, "why_not": why, "left_s": round(left), "uses": self.uses, "joined": self.joined}


def find(invitations: list[Invitation], secret: bytes) -> Invitation | None:
    """Return the invitation with this secret, or None. All invitations are compared, each in constant time."""
    wanted, found = verifier(secret), None
    for i in invitations:
        if hmac.compare_digest(i.verifier, wanted):
            found = i
    return found


def _ago(seconds: float) -> str:
    return f"{seconds / 60:.0f} minutes ago" if seconds >= 90 else f"{seconds:.0f} s ago"
