"""A node's first load sample does not hide its later ones, whatever their serial numbers."""

from __future__ import annotations

import dataclasses
import random

import pytest

from mig.pool.message import HELLO, NEWS, Load, Message, Sample
from mig.pool.pool import Pool
from tests.support.models.pool_world import LAN, world

NUMBERS = pytest.mark.parametrize("number", [0x1000, 0x9000])


def pools(number: int) -> tuple[Pool, Pool]:
    """Two nodes that have not ticked yet; the second numbers its samples from ``number``."""
    one, two = (node.me for node in world(2).nodes.values())
    two = dataclasses.replace(two, incarnation=number * 100, load=3.0)
    return Pool(one, [], LAN, random.Random(1), 0.0), Pool(two, [], LAN, random.Random(2), 0.0)


def deliver(message: Message, source: Pool, to: Pool, now: float) -> list[Message]:
    message.sender = source.me.id
    return [s.message for s in to.datagram(now, (source.me.addr, source.me.port), message).sends]


@NUMBERS
def test_a_node_that_answers_before_its_first_tick_reports_its_load(number: int) -> None:
    one, two = pools(number)
    for reply in deliver(Message(HELLO, records=[one.members.own_record()]), one, two, 0.0):
        deliver(reply, two, one, 0.0)
    assert one.nodes(0.0)[1].load == 3.0
    for send in two.urgent(1.0, dataclasses.replace(two.me, accepting=False)).sends:
        deliver(send.message, two, one, 1.0)
    assert not one.nodes(1.0)[1].accepting


@NUMBERS
def test_the_empty_first_sample_of_an_older_version_is_replaced(number: int) -> None:
    one, two = pools(number)
    for now, sample in enumerate([Sample(two.me.id, 0, Load()), Sample(two.me.id, number, Load(load=3.0))]):
        deliver(Message(NEWS, records=[two.members.own_record()], loads=[(0, [sample])]), two, one, now)
    assert one.nodes(1.0)[1].load == 3.0
