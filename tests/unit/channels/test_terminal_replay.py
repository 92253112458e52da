"""What passed between a guest and its terminal, and how much a guest may send."""

from __future__ import annotations

from mig.channels.flow_control import CreditWindow
from mig.channels.frames import Kind
from mig.channels.terminal_replay import TerminalReplay, Typed
from mig.channels.tty_modes import Modes

MODES = Modes(0, 0, 0, 0, bytes(19))


def a_past(*typed: bytes) -> TerminalReplay:
    past = TerminalReplay(lambda at, text: None)
    past.mark(1, MODES, b"size")
    for text in typed:
        past.typed.add(Typed(Kind.DATA, text))
    return past


def left(past: TerminalReplay) -> list[bytes]:
    return [past.typed.next().text for _ in range(past.typed.left)]


def test_what_was_new_and_not_read_is_for_others_and_is_not_given_again() -> None:
    past = a_past(b"one\n", b"two\n", b"three\n")
    assert past.unread(b"wo\nthree\n") == b"wo\nthree\n"
    past.rewind(1)
    assert left(past) == [b"one\n", b"t"]


def test_what_the_guest_had_read_before_is_still_its_own() -> None:
    past = a_past(b"one\n", b"two\n", b"three\n")
    past.rewind(1)
    assert [past.typed.next().text for _ in range(2)] == [b"one\n", b"two\n"]
    assert past.unread(b"e\ntwo\n") == b""
    assert left(past) == [b"e\n", b"two\n", b"three\n"]
    past.typed.add(Typed(Kind.DATA, b"new\n"))
    assert past.unread(b"ee\nnew\n") == b"new\n"
    past.rewind(1)
    assert b"".join(left(past)) == b"one\ntwo\nthree\n"


def test_what_was_typed_before_the_mark_is_for_others() -> None:
    past = a_past(b"two\n")
    past.mark(2, MODES, b"size")
    assert past.unread(b"one\ntwo\n") == b"one\ntwo\n"


def test_a_guest_hears_of_a_new_size_when_it_has_written_as_much_as_then() -> None:
    past = a_past()
    past.output.write(b"12345")
    past.record(Kind.WINSIZE, b"A")
    past.output.write(b"67890")
    past.record(Kind.WINSIZE, b"B")
    past.rewind(1)
    heard = [(past.output.write(piece), [told.payload for told in past.due()]) for piece in (b"123", b"456", b"789", b"0")]
    assert heard == [(b"", []), (b"", [b"A"]), (b"", []), (b"", [b"B"])]


def test_credit_is_for_what_is_kept_and_what_is_repeated_needs_no_room() -> None:
    given: list[int] = []
    room = CreditWindow(100, given.append)
    room.open()
    room.replenish(kept=0, repeated=0)
    room.received(100)
    room.replenish(kept=100, repeated=0)  # the reader takes nothing
    room.replenish(kept=60, repeated=0)
    assert given == [100, 40]
    given.clear()
    room.open()  # the guest begins again, with 100 bytes that it has written and 60 of them in memory
    room.replenish(kept=60, repeated=100)
    room.received(50)
    room.replenish(kept=60, repeated=50)
    room.received(50)
    room.replenish(kept=60, repeated=0)
    assert given == [100, 40]
