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
