"""omdiscd's side of an invitation: who gets the key, what strangers are told, what is remembered."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
from pathlib import Path
from typing import Any, cast

import pytest
from omdiscd.gossip import node_id
from omdiscd.requests import invitations
from omdiscd.requests.control import Call, Caller
from omdiscd.requests.invitations import Invitations

from mig import wire
from mig.errors import BadInput, MigError, NoDaemon, NotPermitted
from mig.model import NodeInfo
from mig.trust import keys
from mig.trust.invitation import Token
from mig.trust.store import fingerprint

KEYS = [bytes(range(32)), bytes(32)]
ME = NodeInfo(1, "n1", "10.0.0.1", 7230, fingerprint=fingerprint(b"x" * 32))
Question = dict[str, Any]


@pytest.fixture
def now(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time, as the tests set it."""
    time = [1000.0]
    monkeypatch.setattr("mig.paths.TRUST", tmp_path)
    monkeypatch.setattr(invitations, "clock", lambda: time[0])
    monkeypatch.setattr(invitations, "_WRONG", 0.0)
    return time


def served(cluster: list[bytes] = KEYS) -> Invitations:
    return Invitations(lambda: ME, lambda: cluster)


def call(i: Invitations, op: str, uid: int = 0, **request: Any) -> dict[str, Any]:
    return asyncio.run(cast(Any, i.table()[op](Call(None, {"op": op, **request}, Caller(uid, uid, 1)))))


def said(i: Invitations, *questions: Question | bytes) -> tuple[list[dict[str, Any]], str]:
    """The answers to somebody who says this and listens, and what is logged of him."""

    async def serve(conn: socket.socket) -> str:
        with conn:
            try:
                return await i.serve(conn, None, "10.0.0.2")
            except (EOFError, OSError) as e:
                return type(e).__name__

    async def main() -> tuple[list[dict[str, Any]], str]:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        serving = asyncio.ensure_future(serve(ours))
        answers = []
        with theirs, contextlib.suppress(EOFError, OSError):
            for q in questions:
                await asyncio.get_running_loop().sock_sendall(theirs, q if isinstance(q, bytes) else wire.pack(q))
                if isinstance(q, bytes):
                    theirs.shutdown(socket.SHUT_WR)
                answers.append(await wire.arecv(theirs))
        return answers, await serving

    return asyncio.run(main())


def invite(i: Invitations, seconds: int = 600, uses: int = 0) -> bytes:
    answer = call(i, "invite", seconds=seconds, uses=uses)
    assert (answer["addr"], answer["port"]) == ("10.0.0.1", 7230)
    token = Token.parse(answer["token"])
    assert token.fingerprint == ME.fingerprint
    return token.secret


def joining(secret: bytes) -> list[Question]:
    return [{"op": "join", "secret": secret, "name": "n2"}, {"op": "take"}]


def test_who_has_the_secret_gets_the_keys_and_is_remembered(now: list[float]) -> None:
    i = served()
    (welcome, given), logged = said(i, *joining(invite(i)))
    assert welcome["node"] == "n1" and welcome["keys"] == [keys.name(k) for k in KEYS]
    assert given["keys"] == KEYS and logged == ""
    assert call(i, "invitations")["invitations"][0]["joined"] == ["n2 (10.0.0.2)"]


def test_who_only_looks_uses_nothing_up(now: list[float]) -> None:
    i = served()
    secret = invite(i, uses=1)
    answers, logged = said(i, joining(secret)[0])
    assert [a["op"] for a in answers] == ["welcome"] and logged == "EOFError"
    assert said(i, *joining(secret))[0][1]["keys"] == KEYS
    (refused,), logged = said(i, *joining(secret))
    assert refused == {"op": "refused", "node": "n1", "why": "is used up: n2 (10.0.0.2) joined with it"}
    assert "n2 (10.0.0.2) wanted to join with an invitation that is used up" in logged


def test_an_invitation_that_is_over_is_told_so_also_by_an_omdiscd_that_was_started_anew(now: list[float]) -> None:
    i = served()
    late, gone = invite(i, seconds=60), invite(i)
    name = call(i, "invitations")["invitations"][1]["name"]
    assert call(i, "withdraw", name=name) == {"withdrawn": [name]}
    assert call(i, "withdraw", name=name) == {"withdrawn": []}
    now[0] += 120
    again = served()
    assert said(again, *joining(late))[0][0]["why"] == "expired 60 s ago"
    assert said(again, *joining(gone))[0][0]["why"] == "was withdrawn 2 minutes ago"
    now[0] += 7200
    assert call(again, "invitations") == {"invitations": []} and not again.expecting()


def test_all_end_with_the_boot(now: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    secret = invite(served())
    assert said(served(), *joining(secret))[0][1]["keys"] == KEYS
    monkeypatch.setattr(node_id, "boot", lambda: "another")
    assert not served().expecting()


@pytest.mark.parametrize("seed", range(100))
def test_nobody_else_gets_anything(now: list[float], seed: int) -> None:
    chance = random.Random(seed)
    i = served()
    secret = invite(i)
    wrong = chance.choice((b"", secret[:-1], secret + b"\0", chance.randbytes(len(secret)), secret.hex(), None, 5, [secret], {"a": secret}))
    first = chance.choice(
        (
            {"op": "join", "secret": wrong, "name": chance.choice(("n2", None, "\x1b[2J" * 99, b"\xff"))},
            {"op": chance.choice(("take", "info", None)), "secret": secret},
            {"op": "join", "secret": secret, "name": "x" * 2000},
            chance.randbytes(chance.randrange(40)),
            b"\xff\xff\xff\x7f" + bytes(100),
        )
    )
    answers, logged = said(i, first, {"op": "take"})
    assert all(a["op"] == "refused" for a in answers) and logged
    assert logged.isprintable() and secret.hex() not in logged
    assert call(i, "invitations")["invitations"][0]["joined"] == []


def test_bad_requests_and_callers_are_refused(now: list[float]) -> None:
    i = served()
    for op in ("invite", "invitations", "withdraw"):
        with pytest.raises(NotPermitted):
            call(i, op, uid=1000, seconds=60, uses=0)
    for seconds, uses in ((0, 0), (-1, 0), (10**9, 0), ("60", 0), (60, -1), (60, None), (None, 0)):
        with pytest.raises(BadInput):
            call(i, "invite", seconds=seconds, uses=uses)
    with pytest.raises(BadInput, match="no invitation abc"):
        call(i, "withdraw", name="abc")
    with pytest.raises(NoDaemon):
        call(served([]), "invite", seconds=60, uses=0)


def test_a_full_table_forgets_closed_invitations_but_no_open_one(now: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invitations, "_MOST", 3)
    i = served()
    names = [call(i, "invite", seconds=60, uses=1)["name"] for _ in range(3)]
    with pytest.raises(MigError, match="3 invitations are open already"):
        invite(i)
    call(i, "withdraw", name=names.pop(1))
    names.append(call(i, "invite", seconds=60, uses=1)["name"])
    assert [row["name"] for row in call(i, "invitations")["invitations"]] == names
