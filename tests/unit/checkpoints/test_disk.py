"""Checkpoints on the disk: whole or not there, and what is damaged is refused."""

from __future__ import annotations

import dataclasses
import hashlib
from pathlib import Path

import pytest

from mig import wire
from mig.checkpoints import disk
from mig.checkpoints.disk import About, CheckpointDir, Damaged, State
from mig.errors import BadInput, MoveFailed
from mig.homefs.undo.writer import durable
from mig.memory.checkpoint_pages import Memory
from mig.memory.frames import PAGE
from mig.memory.source.fingerprints import Fingerprints
from mig.model import ProcessFacts, ProcessId

WHO = ProcessId(7, 1234, "0f1e2d3c-4b5a")
FACTS = ProcessFacts(7, 1234, WHO.boot, "job", 1000, 1000, 1, 7, 7, 0, 0, [7], [7])


@pytest.fixture
def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CheckpointDir:
    monkeypatch.setattr(disk, "DIRECTORY", tmp_path)
    kept = CheckpointDir.of(WHO)
    kept.open(About(7, 1234, WHO.boot, "job", 1000, 1000, command=["./job", "a b"]))
    return kept


def save(kept: CheckpointDir, number: int, memory: bytes = b"memory") -> None:
    img = kept.begin(number, len(memory))
    (img / "pages-1.img").write_bytes(memory)
    kept.finish(number, State(FACTS, 5.0, "n2", rest={1: b"unread"}, settings=[{"a": 1}], uses={7: "x"}))


def test_nothing_is_pruned_after_somebody_has_deleted_all_checkpoints(kept: CheckpointDir) -> None:
    save(kept, 1)
    kept.drop([1])
    assert kept.needed(2) == 0


def test_what_was_saved_is_there(kept: CheckpointDir) -> None:
    save(kept, 1)
    save(kept, 2, b"more")
    assert kept.numbers() == [1, 2] and disk.find(kept.name)[1] == 2 and disk.find(f"{kept.name}/1")[1] == 1
    img, state = kept.load(2)
    assert (img / "pages-1.img").read_bytes() == b"more"
    assert (state.facts, state.rest, state.settings, state.uses, state.where) == (FACTS, {1: b"unread"}, [{"a": 1}], {7: "x"}, "n2")
    assert kept.about().command == ["./job", "a b"]
    kept.drop([1])
    assert kept.numbers() == [2]
    kept.forget()
    assert disk.everything() == []


def test_a_file_beside_them_is_none(kept: CheckpointDir) -> None:
    save(kept, 1)
    (disk.DIRECTORY / "notes.txt").write_text("somebody's")
    assert [k.name for k in disk.everything()] == [kept.name]


def test_one_that_was_not_finished_is_none(kept: CheckpointDir) -> None:
    save(kept, 1)
    (kept.begin(2, 0) / "pages-1.img").write_bytes(b"half")
    assert kept.numbers() == [1]


@pytest.mark.parametrize("damage", ["changed", "shorter", "missing", "more", "sums"])
def test_a_damaged_one_is_refused(kept: CheckpointDir, damage: str) -> None:
    save(kept, 1)
    pages = kept.directory / "1/img/pages-1.img"
    match damage:
        case "changed":
            pages.write_bytes(b"memorz")
        case "shorter":
            pages.write_bytes(b"memor")
        case "missing":
            pages.unlink()
        case "more":
            (pages.parent / "x.img").touch()
        case "sums":
            (kept.directory / "1/sums").write_bytes(b"\xc1")
    with pytest.raises(Damaged):
        kept.load(1)


def save_apart(kept: CheckpointDir, number: int, contents: bytes) -> None:
    """With memory that is not in its images."""
    last = kept.last_memory()
    memory = kept.memory_for(number, len(contents))
    memory.begin()
    if last is not None:
        memory.follow(last)
    known = Fingerprints(memory.key)
    memory.write(7, PAGE, contents)
    known.split(0, PAGE, contents, keep=True)
    kept.begin(number, 0, memory=True)
    memory.finish({7: [(PAGE, PAGE + len(contents))]}, known, {7: 0})
    kept.finish(number, State(FACTS, 5.0, "n2"), memory.size)
    memory.close()


def memory_of(kept: CheckpointDir, number: int) -> bytes:
    kept.load(number)
    memory = Memory.load(kept.directory / str(number) / "memory")
    return b"".join(contents for _, contents in memory.read(7, *memory.ranges[7][0]))


def test_the_oldest_makes_room_for_the_next(kept: CheckpointDir) -> None:
    for number in range(1, 5):
        save_apart(kept, number, bytes([number]) * PAGE)
        assert kept.numbers() == [n for n in (number - 1, number) if n]
    assert [memory_of(kept, n) for n in (3, 4)] == [b"\3" * PAGE, b"\4" * PAGE]
    assert [size > PAGE for _, _, size in kept.sizes()] == [True, True]


def test_one_that_is_given_up_leaves_the_last_good_one(kept: CheckpointDir) -> None:
    """What had come of it serves the next one."""
    save_apart(kept, 1, b"\1" * PAGE)
    memory = kept.memory_for(2, PAGE)
    memory.begin()
    memory.write(7, PAGE, b"\2" * PAGE)
    memory.give_up(known := Fingerprints(memory.key), {7: 0})
    assert not known.all(0)
    kept.abort(2)
    assert kept.numbers() == [1] and memory_of(kept, 1) == b"\1" * PAGE
    save_apart(kept, 3, b"\3" * PAGE)
    assert kept.numbers() == [1, 3] and sorted(f.name for f in kept.directory.iterdir()) == ["1", "3", "about", "undo"]


def test_a_damaged_page_is_named(kept: CheckpointDir) -> None:
    save_apart(kept, 1, b"\1" * PAGE)
    next((kept.directory / "1/memory").glob("7.*")).write_bytes(b"?" * 2 * PAGE)
    with pytest.raises(Damaged, match="page at 0x1000 of process 7 does not match its checksum"):
        kept.load(1)


def test_no_room(kept: CheckpointDir) -> None:
    save_apart(kept, 1, b"\1" * PAGE)
    with pytest.raises(MoveFailed, match="no room"):
        kept.memory_for(2, 1 << 60)
    assert memory_of(kept, 1) == b"\1" * PAGE


def test_one_of_an_older_version(kept: CheckpointDir) -> None:
    """Written as commit 7b30020 did: all memory in the images, and nothing told of it."""
    d = kept.directory / "7"
    (d / "img").mkdir(parents=True)
    state = dataclasses.asdict(State(FACTS, 5.0, "n2"))
    files = {"img/pages-1.img": b"memory", "state": wire.dumps(state)}
    for name, contents in files.items():
        (d / name).write_bytes(contents)
    sums = {name: (len(c), hashlib.blake2b(c, digest_size=16).digest()) for name, c in files.items()}
    (d / "sums").write_bytes(wire.dumps({"files": sums}))
    img, read = kept.load(7)
    assert (img / "pages-1.img").read_bytes() == b"memory" and read.facts == FACTS
    assert kept.last_memory() is None and kept.sizes()[0][2] == sum(map(len, files.values()))
    save_apart(kept, 8, b"\1" * PAGE)
    assert kept.numbers() == [7, 8]


def test_another_process_goes_on_from_it(kept: CheckpointDir) -> None:
    save(kept, 1)
    save(kept, 2)
    heir = CheckpointDir.of(ProcessId(7, 99, "another-boot"))
    number = heir.adopt(kept, 1, kept.about())
    assert (heir.numbers(), kept.numbers()) == ([number], []) and number > 1
    heir.load(number)


@pytest.mark.parametrize("name", ["", "7", "../x", "7-1234-0f1e2d3c/9"])
def test_an_unknown_name(kept: CheckpointDir, name: str) -> None:
    save(kept, 1)
    with pytest.raises(BadInput, match="there is no checkpoint"):
        disk.find(name)


def test_after_a_power_failure_the_last_safe_one_is_taken(kept: CheckpointDir) -> None:
    for n in (1, 2, 3):
        save(kept, n)
    assert (kept.best(), kept.trusted(3), kept.needed(2)) == (3, False, 2), "none is safe yet: the last one waits for --force"
    durable.note(str(kept.undo), 1)
    assert (kept.best(), kept.trusted(2), kept.needed(2)) == (1, False, 1), "it is kept until another one is safe"
    durable.note(str(kept.undo), 2)
    assert (disk.find(kept.name)[1], kept.needed(2)) == (2, 2)
    kept.record_shutdown()
    assert kept.best() == 3, "the machine was shut down in order"
