"""A write or a read that stops short is an error.  A disk that fills takes a part of the last write, and reports nothing."""

from __future__ import annotations

import errno
import mmap
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from omtools import pam_files

from mig import native
from mig.criu import hide_memory
from mig.deputy.convert import write_code
from mig.kernel import libc, pagemap, portable, procfs
from mig.memory.frames import PAGE
from mig.memory.source.pusher import Memory, MemoryLost


@pytest.fixture
def two_pages(tmp_path: Path) -> Iterator[int]:
    """A descriptor of a file system with that much room, which is mounted in the namespace of a thread."""

    def mount() -> int:
        libc.unshare(libc.CLONE_NEWNS)
        libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
        libc.mount("tmpfs", str(tmp_path), "tmpfs", 0, f"size={2 * PAGE}")
        return os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY)

    with ThreadPoolExecutor(1) as thread:
        fd = thread.submit(mount).result()
    yield fd
    os.close(fd)


def test_a_page_map_for_criu_that_does_not_fit(two_pages: int) -> None:
    """CRIU would leave out the pages whose entries are missing."""
    with mmap.mmap(-1, 16 << 20, mmap.MAP_SHARED) as memory:
        memory.write(b"x" * len(memory))
        start = native.address(memoryview(memory))
        areas = [a for a in hide_memory.read_areas(os.getpid()) if a.mapping.start == start]
        with pytest.raises(OSError) as e:
            hide_memory._write_pagemap(os.getpid(), areas, two_pages)
    assert e.value.errno == errno.ENOSPC


def test_a_pam_file_that_does_not_fit_stays_as_it_was(two_pages: int, monkeypatch: pytest.MonkeyPatch) -> None:
    file = Path(f"/proc/self/fd/{two_pages}/sshd")
    monkeypatch.setattr(Path, "resolve", lambda self: self)  # the mount has no path here
    file.write_text("old\n")
    with pytest.raises(OSError):
        pam_files._write(file, "#" * (PAGE + 100))
    assert file.read_text() == "old\n" and os.listdir(two_pages) == ["sshd"]


def test_code_that_does_not_fit_its_mapping() -> None:
    with open(portable.memfd_create("code"), "r+b") as file:
        file.truncate(2 * PAGE)
        with mmap.mmap(file.fileno(), 2 * PAGE, mmap.MAP_PRIVATE) as memory, pytest.raises(OSError):
            file.truncate(PAGE)
            write_code(os.getpid(), native.address(memoryview(memory)) + PAGE - 1, b"\0\0")


@pytest.mark.parametrize("scan", [True, False], ids=["PAGEMAP_SCAN", "before Linux 6.7"])
def test_the_memory_of_a_dead_process_is_lost_and_not_empty(scan: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages that are reported as empty become zeros in the guest."""
    if not scan:
        monkeypatch.setattr(pagemap, "contents", pagemap._read)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as p:
        assert p.stdin and p.stdout
        p.stdin.write(b"up")
        assert p.stdout.read(1)
        (stack,) = [(m.start, m.end) for m in procfs.maps(p.pid) if m.path == "[stack]"]
        mem, pages = (os.open(f"/proc/{p.pid}/{name}", os.O_RDONLY) for name in ("mem", "pagemap"))
        with closing(Memory(mem, pages, [stack], {})) as memory:
            assert list(memory.contents(*stack))
            p.kill()
            p.wait()
            with pytest.raises(MemoryLost):
                list(memory.contents(*stack))
