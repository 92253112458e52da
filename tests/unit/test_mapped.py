"""Records become the same maps as with ``dataclasses.asdict``."""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

from mig.model import External, Mapped
from mig.records import record


class Pair(NamedTuple):
    name: str
    value: Any


@record()
class Outer(Mapped):
    items: list[Any]


def test_nested_values_are_converted_and_copied() -> None:
    inner = External(1, "pipe", "pipe:[2]", holders=[[3, 4]], winsize=b"x")
    outer = Outer([inner, (inner, 1.5), {"k": inner, 2: None}, Pair("p", inner), {5}, bytearray(b"y"), True])
    made, expected = outer.to_map(), dataclasses.asdict(outer)
    assert repr(made) == repr(expected)
    inner.holders[0].clear()
    outer.items[4].clear()
    assert made == expected
