"""Memory of checkpoints on the disk: the next one takes only what differs, two of them share nothing, and a damaged page is found."""

from __future__ import annotations

import os
import struct
from pathlib import Path

import pytest

from mig.checkpoints.full_images import merge_memory
from mig.criu import images, layout
from mig.memory.checkpoint_pages import THERE, WINDOW, Damaged, Memory, differing
from mig.memory.frames import PAGE
from mig.memory.source.fingerprints import Fingerprints

PID = 4_000_000
HIGH = (1 << WINDOW) * 3 - 2 * PAGE  # pages on both sides of a border between files
Contents = dict[int, bytes]


def page(n: int) -> bytes:
    return n.to_bytes(8, "little") * (PAGE // 8)


def fill(memory: Memory, contents: Contents) -> None:
    """As what comes from a host: some pages, and the word which ones there are."""
    known = Fingerprints(memory.key)
    for number, prints in memory.prints.get(PID, {}).items():
        known.put(3, number, prints)
    for addr, text in contents.items():
        if known.compare(3, addr, text) != [True]:
            memory.write(PID, addr, text)
            known.split(3, addr, text, keep=True)
    memory.finish({PID: [(a, a + PAGE) for a in contents]}, known, {PID: 3})


def new(directory: Path, contents: Contents, last: Memory | None = None) -> Memory:
    directory.mkdir()
    memory = Memory(directory, new=True)
    if last is not None:
        memory.follow(last)
    fill(memory, contents)
    memory.close()
    return Memory.load(directory)


def read(memory: Memory) -> Contents:
    return {at + i: b[i : i + PAGE] for a, e in memory.ranges[PID] for at, b in memory.read(PID, a, e) for i in range(0, len(b), PAGE)}


ONE = {PAGE * n: page(n) for n in (1, 2, 3, 700)} | {HIGH + PAGE * n: page(n + 1000) for n in range(4)}
OTHER = {**ONE, PAGE * 2: page(99), PAGE * 4: page(4)}
del OTHER[PAGE * 3]


def test_the_next_one_is_as_the_guest_was(tmp_path: Path) -> None:
    first = new(tmp_path / "1", ONE)
    second = new(tmp_path / "2", OTHER, first)
    assert read(first) == ONE and read(second) == OTHER
    assert second.size == len(OTHER) * PAGE
    assert differing(first.prints[PID], second.prints[PID]) == [(PAGE * 2, PAGE * 3), (PAGE * 4, PAGE * 5)]
    for memory in (first, second):
        memory.check()
    assert len({f.stat().st_ino for d in "12" for f in (tmp_path / d).iterdir()}) == 8, "they share a file"


@pytest.mark.parametrize("how", ["changed", "short", "gone", "nothing"])
def test_damage_is_found(tmp_path: Path, how: str) -> None:
    memory = new(tmp_path / "1", ONE)
    f = tmp_path / f"1/{PID}.0"
    match how:
        case "changed":
            with open(f, "r+b") as o:
                o.seek(PAGE * 2 + 17)
                o.write(b"?")
        case "short":
            os.truncate(f, PAGE * 3)
        case "gone":
            f.unlink()
        case "nothing":
            (tmp_path / "1" / THERE).write_bytes(b"\xc1")
    with pytest.raises(Damaged):
        Memory.load(memory.directory).check()


def test_damage_is_not_inherited(tmp_path: Path) -> None:
    """The page is not known to the next one, so its host sends it."""
    first = new(tmp_path / "1", ONE)
    with open(tmp_path / f"1/{PID}.0", "r+b") as o:
        o.seek(PAGE * 2)
        o.write(b"?")
    second = new(tmp_path / "2", ONE, first)
    second.check()
    assert read(second) == ONE


def test_a_page_that_never_came_is_missed(tmp_path: Path) -> None:
    memory = Memory(tmp_path, new=True)
    memory.write(PID, PAGE, page(1))
    with pytest.raises(Damaged, match="never arrived"):
        memory.finish({PID: [(PAGE, 2 * PAGE)]}, Fingerprints(), {PID: 0})


def test_images_are_put_together_in_the_order_of_addresses(tmp_path: Path) -> None:
    memory = new(tmp_path / "m", ONE)
    head = layout.image("pagemap").pagemap_head(pages_id=5).SerializeToString()
    magic = struct.pack("<II", layout.magic("IMG_COMMON"), layout.magic("PAGEMAP"))
    (tmp_path / f"pagemap-{PID}.img").write_bytes(magic + struct.pack("<I", len(head)) + head)
    own = {0: page(50), PAGE * 5: page(51), PAGE * 6: page(52), PAGE << 35: page(53)}
    images.write_page_map(tmp_path / f"pagemap-{PID}.img", [images.present(a, n) for a, n in ((0, 1), (PAGE * 5, 2), (PAGE << 35, 1))])
    (tmp_path / "pages-5.img").write_bytes(b"".join(own.values()))
    ((name, pages),) = merge_memory(tmp_path, memory).items()
    assert name == "pages-5.img"
    number, entries = images.read_page_map(tmp_path / f"pagemap-{PID}.img")
    there = [e.vaddr + i * PAGE for e in entries for i in range(e.nr_pages)]
    contents = b"".join(pages)
    assert number == 5 and len(contents) == pages.size
    assert {a: contents[i * PAGE : (i + 1) * PAGE] for i, a in enumerate(there)} == own | ONE
    assert there == sorted(there)
