"""Time in tests: waiting for what must come, on a machine that may be as busy as it likes, and what `make test` has no time for."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

import pytest

PATIENCE = 180.0
"""Seconds after which something will never come.  No test says how soon it has to be there."""


def until(true: Callable[[], Any], what: str = "", *, timeout: float = PATIENCE) -> Any:
    """Look again and again until the condition is true; returns its value.  Fails with the name of what did not come."""
    began = time.monotonic()
    end, pause = began + timeout, 0.001
    while not (value := true()):
        now = time.monotonic()
        assert now < end, f"not within {timeout:g} s: {what or true}"
        time.sleep(max(pause, min(2 * (now - began), 0.3)))  # who waits leaves the CPU to whom he waits for
        pause, began = min(1.3 * pause, 0.05), time.monotonic()
    return value


def some(cases: Iterable[tuple[Any, ...]], *short: tuple[Any, ...], others: pytest.MarkDecorator = pytest.mark.long) -> list[Any]:
    """All cases for ``parametrize``, of which only the ``short`` ones are in `make test`, the ``others`` in `make soak` or elsewhere."""
    cases = list(cases)
    assert set(short) <= set(cases)
    return [pytest.param(*case, marks=() if case in short else others) for case in cases]


def first(n: int, values: Iterable[Any]) -> list[Any]:
    """All values for ``parametrize``, of which only the first ``n`` are in `make test`, the others in its thorough part."""
    return [pytest.param(value, marks=() if i < n else pytest.mark.thorough) for i, value in enumerate(values)]
