"""The byte queue behaves like a bytearray."""

from __future__ import annotations

import random

from mig.channels.byte_queue import ByteQueue


def test_random_operations_match_a_bytearray() -> None:
    dice, queue, model = random.Random(1), ByteQueue(), bytearray()
    for _ in range(2000):
        n = dice.choice((0, 1, 5, 4095, 4096, 4097, 20_000))
        if dice.random() < 0.45:
            queue.append(data := dice.randbytes(n))
            model += data
        else:
            assert queue.take(n) == model[:n]
            del model[:n]
        assert queue.size == len(model) and b"".join(queue.vector()) == model


def test_single_bytes_do_not_become_a_piece_each() -> None:
    queue = ByteQueue()
    for _ in range(8192):
        queue.append(b"x")
    assert len(queue.vector()) == 2
