"""A host executes only what its admission has allowed."""

from __future__ import annotations

import dataclasses
import os

import pytest

from mig.cell.namespaces.launch import objections
from mig.messages.start import OpenFile, Start
from mig.model import External, ProcessFacts

FACTS = ProcessFacts(
    9, 1, "boot", "cc", 1000, 1000, 8, 8, 8, 0, 0, [9], [9], [1000], [1000, 2000], [2000], externals=[External(0, "pipe", "pipe:[1]")]
)
FILES = [OpenFile(fd=0, path="/dev/null"), OpenFile(fd=1, external=0), OpenFile(fd=2, copy_of=1), OpenFile(fd=3, path="/tmp/x")]
START = Start(program=b"/bin/cc", argv=[b"cc"], environment=[b"A=1"], cwd="/tmp", files=FILES, ambient=1 << 35)


def test_an_ordinary_start_passes_also_after_its_transfer():
    assert objections(Start.from_map(START.to_map()), FACTS) == []


@pytest.mark.parametrize(
    "change",
    [
        {"ambient": 1}, {"inheritable": 1 << 21}, {"nice": -1}, {"oom_score_adj": -1}, {"policy": os.SCHED_FIFO}, {"cwd": "/.cell/cg"},
        {"argv": [b"a\0b"]}, {"cwd": "/tmp\0"}, {"files": [OpenFile(fd=0, path="/dev/mem")]}, {"files": [OpenFile(fd=0, path="x")]},
        {"files": [OpenFile(fd=0, external=5)]}, {"files": [OpenFile(fd=0, copy_of=0)]}, {"files": [OpenFile(fd=-1, path="/x")]},
        {"files": [OpenFile(fd=0, path="/proc/1/mem", flags=os.O_RDWR)]},
    ],
    ids=str,
)  # fmt: skip
def test_a_description_adds_no_privilege(change):
    assert objections(dataclasses.replace(START, **change), FACTS)


@pytest.mark.parametrize("change", [{"uid": 0}, {"groups": None}, {"groups": [6]}], ids=str)
def test_only_the_admitted_credentials_of_an_ordinary_user_are_taken(change):
    assert objections(START, dataclasses.replace(FACTS, **change))
