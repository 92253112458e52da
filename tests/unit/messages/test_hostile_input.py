"""What arrives from outside, changed in every way: one kind of error each, nothing kept, no reaction to what is not sealed."""

from __future__ import annotations

import gc
import logging
import random
import sys
from typing import Any

import msgpack
import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st
from nacl.secret import SecretBox
from omdiscd.gossip.seal import MAGIC, MAX_DATAGRAM, Reflected, Seal, SealError, SeenBefore
from omdiscd.requests.control import Call, Caller, Control

from mig import paths, wire
from mig.channels.frames import Decoder, FrameError
from mig.errors import BadInput
from mig.messages import control, node_control
from mig.messages.message import Message, fields
from mig.trust import keys
from tests.support.models.mutate import mutated

KEY = bytes(range(32))
REQUESTS = [k for m in (control, node_control) for k in vars(m).values() if isinstance(k, type) and issubclass(k, Message) and k.op]
WORDS = sorted({key for kind in REQUESTS for _, key, _ in fields(kind)})
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | st.text(max_size=20) | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4) | st.integers(0, 9), inner, max_size=4),
    max_leaves=12,
)


# -- datagrams --------------------------------------------------------------------------------------------------------------------


@given(st.binary(max_size=MAX_DATAGRAM + 50))
def test_what_is_not_sealed_is_refused(data: bytes) -> None:
    with pytest.raises(SealError):
        Seal(KEY, 1, 1).open(data)
    with pytest.raises(SealError):
        Seal(KEY, 1, 1).open(MAGIC + data)


@given(VALUES)
def test_what_is_sealed_and_makes_no_sense_is_refused(value: Any) -> None:
    """Somebody who has the key and other ideas."""
    try:
        packed = msgpack.packb(value)
    except OverflowError:
        return
    m = value if isinstance(value, dict) else {}
    sane = all(type(m.get(k)) is int and 0 <= m[k] < 1 << 62 for k in "fic")
    try:
        Seal(KEY, 1, 1).open(MAGIC + SecretBox(KEY).encrypt(packed))
    except SealError:
        return
    assert sane


@given(st.lists(st.tuples(st.integers(1, 3), st.integers(1, 400)), max_size=200))
def test_each_counter_of_the_newest_incarnation_counts_once(said: list[tuple[int, int]]) -> None:
    receiver = Seal(KEY, 1, 1)
    box, taken, newest = SecretBox(KEY), set(), 0
    for incarnation, counter in said:
        d = MAGIC + box.encrypt(msgpack.packb({"f": 2, "i": incarnation, "c": counter}))
        try:
            receiver.open(d)
        except SeenBefore:
            # repeated, of an incarnation that is over, or later than the window is wide
            late = max((c for i, c in taken if i == incarnation), default=0) - counter
            assert (incarnation, counter) in taken or incarnation < newest or late >= 128
        else:
            assert (incarnation, counter) not in taken and incarnation >= newest
            taken.add((incarnation, counter))
            newest = incarnation


def test_our_own_come_back() -> None:
    seal = Seal(KEY, 1, 7)
    with pytest.raises(Reflected):
        seal.open(seal.seal({}))
    assert Seal(KEY, 1, 7).open(Seal(KEY, 1, 8).seal({"x": 1}))["x"] == 1  # another node that has our id is no reflection


def test_every_key_opens_and_the_first_seals() -> None:
    old, new = bytes(32), KEY
    assert Seal([old, new], 1, 1).open(Seal(new, 2, 1).seal({"x": 1}))["x"] == 1
    both, only_old = Seal([new, old], 3, 1), Seal(old, 4, 1)
    with pytest.raises(SealError, match="not sealed with our key"):
        only_old.open(both.seal({}))


@given(st.binary(max_size=300))
def test_a_key_file_is_keys_or_an_error(data: bytes) -> None:
    try:
        found = keys.parse(data, "file")
    except BadInput:
        return
    assert found and all(len(k) == 32 for k in found)
    assert keys.parse(keys.text(found).encode(), "text") == found


# -- messages ---------------------------------------------------------------------------------------------------------------------


def handled(server: Control, body: bytes) -> str:
    """What becomes of a request: its op, or "" when it is refused, as it must be, by BadInput."""
    call = Call(None, {}, Caller(0, 0, 0))
    try:
        server._handler(call, body)
    except BadInput:
        return ""
    return str(call.request["op"])


async def nothing(_: Call) -> dict[str, Any]:
    return {}


@given(st.binary(max_size=200) | VALUES.map(lambda v: msgpack.packb(v) if not isinstance(v, int) else b""))
def test_a_control_message_is_a_request_or_bad_input(body: bytes) -> None:
    assert handled(Control(paths.CONTROL, {"status": nothing}), body) in ("", "status")


@given(st.sampled_from(REQUESTS), st.dictionaries(st.sampled_from(WORDS), VALUES))
def test_what_a_tool_asks_for_is_typed_or_bad_input(kind: type[Message], said: dict[str, Any]) -> None:
    call = Call(None, {"op": kind.op} | said, Caller(0, 0, 0))
    try:
        asked = call.read(kind)
    except BadInput:
        return
    for name, _, expected in fields(kind):
        assert expected not in (str, int, bool, float, list) or type(getattr(asked, name)) is expected


@given(st.lists(st.binary(max_size=60), max_size=8))
def test_frames_of_a_channel(pieces: list[bytes]) -> None:
    decoder = Decoder()
    try:
        for piece in pieces:
            decoder.space()[: len(piece)] = piece
            decoder.received(len(piece))
    except FrameError:
        pass


@given(st.binary(max_size=200))
def test_a_message_between_nodes(data: bytes) -> None:
    try:
        assert isinstance(wire.unpack(data), dict)
    except wire.WireError:
        pass


# -- a million --------------------------------------------------------------------------------------------------------------------

STATUS = msgpack.packb({"v": 1, "id": 1, "op": "status", "node": "n1", "dry_run": False, "flags": {"nodes": ["a", "b"]}})


@pytest.mark.long
def test_a_million_changed_datagrams_and_messages_leave_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seeded.  None opens; every request that is not refused is one; memory does not grow.

    Python's memory comes in arenas and malloc's in steps, a few at the beginning (1.3 MB, all before the 250,000th), so the size of the
    process says something only once it has warmed up.  What something keeps is counted in blocks: they tell of a leak of an object in
    a hundred messages, while a leak outside of Python (libsodium, msgpack) would go on in the second half as in the first.  pytest keeps
    every line that is logged: none is here.
    """
    monkeypatch.setattr(logging.getLogger("omdiscd.requests.control"), "disabled", True)
    chance, receiver, sender = random.Random(7), Seal([KEY, bytes(32)], 1, 1), Seal(KEY, 2, 1)
    server = Control(paths.CONTROL, {"status": nothing})
    models = [sender.seal({"t": "vector", "n": [list(range(12))] * k}) for k in range(20)]
    me, base, blocks = psutil.Process(), 0, 0
    for i in range(1_000_000):
        d = mutated(chance, chance.choice(models))
        if d not in models:
            try:
                receiver.open(d)
            except SealError:
                pass
            else:
                raise AssertionError(d)
        assert handled(server, mutated(chance, STATUS)) in ("", "status")
        if i == 50_000:
            gc.collect()
            blocks = sys.getallocatedblocks()
        if i == 500_000:
            base = me.memory_info().rss
    gc.collect()
    assert sys.getallocatedblocks() - blocks < 9_500, "something keeps an object of each hundredth message"
    assert me.memory_info().rss - base < 1 << 20
    assert not receiver._senders


def test_some_changed_datagrams_and_messages() -> None:
    chance, receiver = random.Random(8), Seal(KEY, 1, 1)
    server = Control(paths.CONTROL, {"status": nothing})
    model = Seal(KEY, 2, 1).seal({"t": "vector", "n": [[1, 2, 3]]})
    for _ in range(3000):
        if (d := mutated(chance, model)) != model:
            with pytest.raises(SealError):
                receiver.open(d)
        assert handled(server, mutated(chance, STATUS)) in ("", "status")
    assert not receiver._senders
