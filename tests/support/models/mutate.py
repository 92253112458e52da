"""Mutations of valid messages, for tests of bad input."""

from __future__ import annotations

import random

from tests.support.models.fuzzing import change


def mutated(chance: random.Random, data: bytes) -> bytes:
    """One to four changes."""
    b = bytearray(data)
    for _ in range(chance.randint(1, 4)):
        change(chance, b)
    return bytes(b)
