"""Our ``dataclass`` does what the original does."""

from __future__ import annotations

import dataclasses
from dataclasses import FrozenInstanceError, field
from typing import Any

import pytest

from mig import records


def classes(dataclass: Any) -> Any:
    """A few classes, made by one of the two."""

    @dataclass(frozen=True, kw_only=True)
    class Named:
        a: int
        b: str = "b"
        c: list[int] = field(default_factory=list)
        secret: str = field(default="s", repr=False)

    @dataclass(frozen=True, kw_only=True)
    class More(Named):
        d: int = 4

    @dataclass()
    class Placed:
        a: int
        b: str = "b"
        c: list[int] = field(default_factory=list)

    class Plain(Placed):
        pass

    return Named, More, Placed, Plain


ORIGINAL, OURS = classes(dataclasses.dataclass), classes(records.record)


@pytest.mark.parametrize(
    ("which", "args", "given"),
    [
        (0, (), {"a": 1}), (0, (), {"a": 1, "c": [2], "secret": "x"}), (1, (), {"a": 1, "d": 5}), (2, (1,), {}), (2, (1, "x"), {"c": [1]}),
        (3, (1, "x", [3]), {}), (0, (), {}), (0, (1,), {}), (0, (), {"a": 1, "q": 2}), (2, (), {"b": "x"}), (2, (1, "x", [], 4), {}),
        (2, (1,), {"a": 1}),
    ],
)  # fmt: skip
def test_as_the_original(which: int, args: tuple[object, ...], given: dict[str, object]) -> None:
    def made(kind: Any) -> object:
        try:
            one, other = kind(*args, **given), kind(*args, **given)
        except TypeError:
            return TypeError
        changed = dataclasses.replace(one, a=7)
        assert one == other != changed
        assert one.c is not other.c or "c" in given or len(args) > 2, "each has a list of its own"
        return repr(one), repr(changed), dataclasses.asdict(one), kind.__match_args__, one == object()

    assert made(OURS[which]) == made(ORIGINAL[which])


def test_frozen() -> None:
    for named, _, placed, _ in (ORIGINAL, OURS):
        with pytest.raises(FrozenInstanceError):
            named(a=1).a = 2
        with pytest.raises(FrozenInstanceError):
            del named(a=1).a
        assert len({named(a=1, c=()), named(a=1, c=()), named(a=2, c=())}) == 2
        with pytest.raises(TypeError):
            hash(placed(1))
