"""A signal that every deputy of a group has received also goes to the members that have no deputy."""

from __future__ import annotations

from mig.cell.children.signals import WINDOW_S, GroupSignals, Receiver, parents_first

TERM = (10, 15, 99)
COVERED = {10, 11, 12}
GROUP = {10: 0, 11: 10, 12: 11, 13: 11}


def also(signals, receiver, group=GROUP, covered=COVERED, key=TERM, when=0.0):
    """Who else gets the signal after this report."""
    broadcast = signals.note(receiver, key, when, lambda: group, covered)
    return broadcast.missed(group) if broadcast.is_for_group else set()


def test_the_young_get_it_once_all_deputies_have_but_not_what_a_handler_starts() -> None:
    signals, later = GroupSignals(), GROUP | {14: 10, 15: 14, 16: 0}
    assert also(signals, Receiver(10, [11], keeps_running=True)) == set()
    assert also(signals, Receiver(12), later) == set()
    assert also(signals, Receiver(11, [12, 13]), later) == {13}
    signals.note_inferred(13, TERM, 0)
    assert signals.note(Receiver(13), TERM, 0, lambda: later, COVERED) is None, "a deputy that was just created reports it too"


def test_what_is_forked_before_its_parent_has_the_signal_gets_it() -> None:
    signals = GroupSignals()
    also(signals, Receiver(10, [11], keeps_running=True))
    also(signals, Receiver(11, [12, 13, 14]))
    assert also(signals, Receiver(12), {10: 0, 12: 0, 13: 0, 14: 0, 15: 13, 16: 15}) == {13, 14, 15, 16}


def test_an_orphan_gets_it_if_no_handler_can_have_started_it() -> None:
    signals = GroupSignals()
    also(signals, Receiver(10))
    also(signals, Receiver(11))
    assert also(signals, Receiver(12), {14: 0}) == {14}


def test_a_deputy_that_was_created_after_the_signal_is_not_awaited() -> None:
    signals = GroupSignals()
    also(signals, Receiver(10))
    also(signals, Receiver(11))
    assert also(signals, Receiver(12), covered=COVERED | {13}) == {13}


def test_the_report_for_a_process_that_has_exited_counts() -> None:
    signals = GroupSignals()
    also(signals, Receiver(10))
    also(signals, Receiver(11))
    assert (signals.key_awaiting(12, 15, 99), signals.key_awaiting(12, 15, 98), signals.key_awaiting(13, 15, 99)) == (TERM, None, None)


def test_single_signals_do_not_add_up() -> None:
    group = {10: 0, 11: 10, 13: 10}
    for second, when, pid in (((10, 15, 98), 0.0, 11), ((10, 1, 99), 0.0, 11), (TERM, WINDOW_S, 11), (TERM, 0.0, 10)):
        signals = GroupSignals()
        also(signals, Receiver(10), group)
        assert also(signals, Receiver(pid), group, key=second, when=when) == set()


def test_one_deputy_proves_nothing() -> None:
    assert also(GroupSignals(), Receiver(10), {10: 0, 13: 10}, {10}) == set()


def test_parents_are_signalled_first_after_pids_have_wrapped() -> None:
    assert parents_first({3: 4, 4: 900, 5: 900, 900: 1}) == [900, 4, 3, 5]
