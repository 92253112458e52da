"""The forms in which users see an error."""

from mig.errors import CannotMove, MigError


def test_a_command_prints_a_list_and_an_event_one_line() -> None:
    error = CannotMove("it stays", reasons=["a device", "a watch"], hint="close them")
    assert error.lines() == ["it stays", "  - a device", "  - a watch", "  (close them)"]
    assert error.one_line() == "it stays; a device; a watch; close them"


def test_one_line_has_no_empty_parts() -> None:
    assert MigError("no room").one_line() == "no room"
