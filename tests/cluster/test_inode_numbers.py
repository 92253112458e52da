"""A file that a guest has open keeps its inode number, although a file on another of home's file systems has the same."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

TOP = "/tmp/numbers"


@pytest.mark.thorough
def test_an_open_file_comes_before_a_directory_on_its_path(lab: Any) -> None:
    lab.run("n1", f"mkdir {TOP} && mount -t tmpfs tmpfs {TOP} && mkdir -p {TOP}/a/b && mount -t tmpfs tmpfs {TOP}/a/b", check=True)
    try:
        with servant(lab) as s:
            s.do(f"fd = os.open('{TOP}/a/b/file', os.O_WRONLY | os.O_CREAT)")
            number = s.ask("os.fstat(fd).st_ino")
            assert s.ask(f"os.stat('{TOP}/a').st_ino") == number
            s.move("n2")
            assert s.ask("os.fstat(fd).st_ino") == number != s.ask(f"os.stat('{TOP}/a').st_ino")
            assert s.end() == 0 and s.last_words() == ""
    finally:
        lab.run("n1", f"umount -l {TOP} && rmdir {TOP}", check=True)


@pytest.mark.thorough
def test_adjacent_mappings_of_two_files_with_one_number_stay_apart(lab: Any) -> None:
    """/proc/PID/maps shows one device for all layers of an overlay, as it does for a btrfs subvolume and its snapshots."""
    layers = "for d in a b; do mount -t tmpfs tmpfs $d; echo $d > $d/$d; done; mount -t overlay -o lowerdir=a:b,xino=off overlay both"
    lab.run("n1", f"set -e; mkdir {TOP}; mount -t tmpfs tmpfs {TOP}; cd {TOP}; mkdir a b both; {layers}", check=True)
    try:
        with servant(lab) as s:
            s.do(f"import mmap; fds = [os.open('{TOP}/both/' + name, os.O_RDONLY) for name in 'ab']")
            assert s.ask("len({os.fstat(fd).st_ino for fd in fds})") == 1
            s.do("maps = [mmap.mmap(fd, 0, kind, mmap.PROT_READ) for kind in (mmap.MAP_SHARED, mmap.MAP_PRIVATE) for fd in fds * 8]")
            for node in ("n2", "home", "n3"):
                s.move(node)
                assert s.ask("bytes(m[0] for m in maps).decode()") == "ab" * 16, node
            assert s.end() == 0
    finally:
        lab.run("n1", f"umount -l {TOP} && rmdir {TOP}", check=True)
