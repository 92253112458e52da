"""Invitations: tokens as they are typed, and when one is good."""

from __future__ import annotations

import random

import pytest
from omtools.mosctl_join import members

from mig.errors import BadInput
from mig.trust.invitation import SECRET, Invitation, Token, find, verifier
from mig.trust.store import fingerprint


def some_token(chance: random.Random) -> Token:
    return Token(fingerprint(chance.randbytes(32)), chance.randbytes(SECRET))


@pytest.mark.parametrize("seed", range(50))
def test_a_token_is_read_however_it_was_typed(seed: int) -> None:
    chance = random.Random(seed)
    token = some_token(chance)
    text = token.text()
    assert Token.parse(text) == token
    typed = text.replace("-", chance.choice(("", " ", "-"))).replace("0", chance.choice("0oO")).replace("1", chance.choice("1iIlL"))
    assert Token.parse(f" {typed.upper() if seed % 2 else typed}\n".strip()) == token
    assert token.secret.hex() not in repr(token) and repr(token.secret) not in repr(token)


@pytest.mark.parametrize("seed", range(200))
def test_a_mistyped_token_is_noticed(seed: int) -> None:
    chance = random.Random(seed)
    text = some_token(chance).text()
    at = chance.randrange(len(text) - 1)
    wrong = chance.choice(
        (
            text[:at] + chance.choice("23456789abcdefghjkmnpqrstvwxyz") + text[at + 1 :],
            text[:at] + text[at + 1] + text[at] + text[at + 2 :],
            text[:at],
            text[:at] + "u" + text[at:],
            text + "7",
            "",
            "ä" + text[1:],
        )
    )
    if wrong.replace("-", "") == text.replace("-", ""):
        return
    with pytest.raises(BadInput, match="mistyped") as e:
        Token.parse(wrong)
    assert "mosctl invite" in e.value.hint and len(e.value.lines()) == 2


def test_when_an_invitation_is_good() -> None:
    secret = bytes(SECRET)
    i = Invitation.make(secret, 1000.0, 600.0, uses=2)
    assert i.refusal(1599.9) == "" and i.row(1000.0) == {
        "name": i.name, "open": True, "why_not": "", "left_s": 600, "uses": 2, "joined": [],
    }  # fmt: skip
    assert i.refusal(1600.0) == "expired 0 s ago" and i.refusal(2200.0) == "expired 10 minutes ago"
    i.joined += ["vm2 (10.0.0.2)"]
    assert i.refusal(1001.0) == ""
    i.joined += ["vm3 (10.0.0.3)"]
    assert i.refusal(1001.0) == "is used up: vm2 (10.0.0.2), vm3 (10.0.0.3) joined with it"
    i.withdrawn = 1100.0
    assert i.refusal(1130.0) == "was withdrawn 30 s ago"


def test_what_is_kept_knows_the_secret_and_does_not_tell_it() -> None:
    chance = random.Random(1)
    secrets = [chance.randbytes(SECRET) for _ in range(5)]
    kept = [Invitation.make(s, 0.0, 1.0, 0) for s in secrets]
    assert [find(kept, s) for s in secrets] == kept
    assert find(kept, chance.randbytes(SECRET)) is None and find(kept, b"") is None
    assert find(kept, verifier(secrets[0]).encode()) is None
    assert all(s.hex() not in str(vars(i)) for s, i in zip(secrets, kept, strict=True))
    assert Invitation.from_map(vars(kept[0])) == kept[0]


def test_an_omdiscd_that_has_yet_to_start_anew_is_not_the_pool() -> None:
    """It knows itself only, by the id that the inviting node has."""
    alone = {"id": 1, "name": "n2", "addr": "127.0.0.1", "state": "alive"}
    n1, n2 = alone | {"name": "n1", "addr": "10.0.0.1"}, alone | {"id": 2, "addr": "10.0.0.2"}
    assert members([alone], 1) is None
    assert members([n2], 1) is None
    assert members([n2, n1 | {"state": "dead"}], 1) is None
    assert members([n2, n1], 1) == ["n1", "n2"]
