"""Nodes stay usable while the server closes descriptors to stay below its limit."""

from __future__ import annotations

import contextlib
import errno
import os
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig.homefs.inode_numbers import NumberOwners
from mig.homefs.node import Node
from mig.homefs.node_index import ROOT_ID, NodeIndex

LIMIT = 8


class Index(NodeIndex):
    def mkdir(self, parent: int, name: bytes) -> Node:
        os.mkdir(name, dir_fd=(above := self.get(parent).fd))
        fd = os.open(name, os.O_PATH, dir_fd=above)
        return self._add(fd, os.stat(fd), parent, name, virtual=False, lent=False)


@pytest.fixture
def index(tmp_path: Path) -> Iterator[Index]:
    with contextlib.closing(Index(root := os.open(tmp_path, os.O_PATH), LIMIT, NumberOwners())) as made:
        os.close(root)
        yield made


def test_a_node_is_reopened_below_closed_directories(index: Index) -> None:
    rng, ids = random.Random(1), [ROOT_ID]
    for number in range(100):
        ids.append(index.mkdir(rng.choice(ids[-5:]), b"%d" % number).id)
    for node in map(index.get, rng.choices(ids, k=500)):
        assert os.stat(node.fd).st_ino == node.key[1]
        assert sum(n.fd >= 0 for n in index.by_id.values()) <= LIMIT


def test_a_new_node_keeps_its_descriptor(index: Index) -> None:
    for number in range(5 * LIMIT):
        node = index.mkdir(ROOT_ID, b"%d" % number)
        assert node.fd >= 0
        index.get(node.id)


def test_a_cycle_of_stale_parents_is_looked_up_again(index: Index) -> None:
    upper = index.mkdir(ROOT_ID, b"upper")
    lower = index.mkdir(upper.id, b"lower")
    for number in range(5 * LIMIT):
        index.get(index.mkdir(ROOT_ID, b"%d" % number).id)
    upper.parent = lower.id
    with pytest.raises(OSError, match=rf"Errno {errno.ESTALE}\]"):
        index.get(lower.id)


def test_a_stalled_thread_keeps_the_descriptors_that_it_uses(index: Index) -> None:
    ids = [index.mkdir(ROOT_ID, name).id for name in (b"from", b"to")]
    with ThreadPoolExecutor(1) as stalled:
        in_use = {node.fd: node.key[1] for node in stalled.map(index.get, ids)}
        for number in range(5 * LIMIT):
            index.mkdir(ROOT_ID, b"%d" % number)
        assert {fd: os.stat(fd).st_ino for fd in in_use} == in_use
