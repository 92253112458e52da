"""A signal that every deputy of a group has received also goes to the members that have no deputy."""

from __future__ import annotations

from mig.cell.children.signals import WINDOW_S, GroupSignals

TERM = (10, 15, 99)
COVERED = {10, 11, 12}


def test_the_young_get_it_once_all_deputies_have_but_not_what_a_handler_starts() -> None:
    signals = GroupSignals()
    assert signals.note(10, TERM, 0, lambda: {10, 11, 12, 13}, COVERED) == {10}
    assert signals.note(12, TERM, 0, lambda: {10, 11, 12, 13, 14}, COVERED) == {12}
    assert signals.note(11, TERM, 0, lambda: {10, 11, 12, 13, 14}, COVERED) == {11, 13}
    assert signals.note(13, TERM, 0, lambda: {10, 11, 12, 13, 14}, COVERED) == set(), "a deputy that was just created reports it too"


def test_single_signals_do_not_add_up() -> None:
    for second, when, pid in (((10, 15, 98), 0.0, 11), ((10, 1, 99), 0.0, 11), (TERM, WINDOW_S, 11), (TERM, 0.0, 10)):
        signals = GroupSignals()
        assert signals.note(10, TERM, 0, lambda: {10, 11, 13}, COVERED) == {10}
        assert signals.note(pid, second, when, lambda: {10, 11, 13}, COVERED) == {pid}


def test_one_deputy_proves_nothing() -> None:
    assert GroupSignals().note(10, TERM, 0, lambda: {10, 13}, {10}) == {10}
