"""A file position that a guest shares with a process at home is one position."""

from __future__ import annotations

import errno
import os
from typing import Any

import pytest

from tests.support.lab.helpers import file_text
from tests.support.lab.pair import pair


def test_no_line_of_output_is_lost(lab: Any) -> None:
    with pair(lab, "os.O_WRONLY") as (p, path):
        expected = []
        p.here("fcntl.flock(FD, fcntl.LOCK_EX)")
        for to in ("n2", "n3", "home", "n2"):
            p.move(to)
            lines = "len([os.write(FD, b'%s %d\\n' % ({!r}, i)) for i in range(100)])"
            p.parent.do(f"tell({lines.format(f'{to}-guest'.encode())!r})")
            p.here(lines.format(f"{to}-parent".encode()))
            assert p.parent.ask("hear()") == 100
            expected += [f"{to}-{who} {i}" for who in ("guest", "parent") for i in range(100)]
            assert sorted(file_text(lab, path).splitlines()) == sorted(expected), to
            assert lab.run("n1", ["flock", "-n", path, "true"], 1000).returncode == 1, to
        p.end()
        p.here("os.write(FD, b'end\\n')")
        assert sorted(file_text(lab, path).splitlines()) == sorted([*expected, "end"])


@pytest.mark.thorough
def test_copy_file_range_writes_at_the_shared_position(lab: Any) -> None:
    with pair(lab, "os.O_WRONLY") as (p, path):
        p.parent.do(f"open({path + '.in'!r}, 'w').write('copy ')")
        p.move("n2")
        for _ in range(2):
            p.here("os.write(FD, b'home ')")
            assert p.there(f"os.copy_file_range(os.open({path + '.in'!r}, os.O_RDONLY), FD, 100)") == 5
        p.end()
        p.parent.do(f"os.unlink({path + '.in'!r})")
        assert file_text(lab, path) == "home copy home copy "


@pytest.mark.thorough
def test_input_is_read_once_and_pread_leaves_the_position_alone(lab: Any) -> None:
    with pair(lab, "os.O_RDONLY", "".join(f"{i:03}\n" for i in range(100))) as (p, _):
        got = []
        for to in ("n2", "n3", "home", "n2"):
            p.move(to)
            got.append(p.here("os.read(FD, 4)"))
            assert p.there("[os.pread(FD, 4, at) for at in range(0, 400, 4)]") == [b"%03d\n" % i for i in range(100)], to
            got += [p.there("os.read(FD, 4)"), p.here("os.read(FD, 4)"), p.there("os.read(FD, 4)")]
        got.append(p.there("(os.read(FD, 100)[:4], os.lseek(FD, -96, os.SEEK_CUR))[0]"))  # as head(1) and the shell's read do
        p.end()
        got.append(p.here("os.read(FD, 4)"))
        assert got == [b"%03d\n" % i for i in range(18)]


@pytest.mark.thorough
def test_seeks_and_pwrite_go_where_they_are_meant(lab: Any) -> None:
    with pair(lab, "os.O_RDWR", "." * 20) as (p, path):
        p.move("n2")
        p.here("os.write(FD, b'aa')")
        p.there("os.pwrite(FD, b'P', 0), os.write(FD, b'bb')")
        p.here("os.write(FD, b'cc')")
        p.there("os.lseek(FD, 10, os.SEEK_SET), os.write(FD, b'dd')")
        p.here("os.write(FD, b'ee')")
        p.there("os.lseek(FD, 16, os.SEEK_SET)")
        p.move("home")
        p.there("os.write(FD, b'ff')")
        assert file_text(lab, path) == "Pabbcc....ddee..ff.."


@pytest.mark.thorough
def test_input_that_cannot_be_given_back_is_an_error(lab: Any) -> None:
    with pair(lab, "os.O_RDONLY", "x" * 1000) as (p, _):
        p.move("n2")
        p.there("os.read(FD, 100), os.lseek(FD, -90, os.SEEK_CUR)")
        p.here("os.read(FD, 10)")
        assert p.there("os.read(FD, 10)") == errno.EIO


def test_a_last_seek_that_cannot_be_repeated_at_home_is_a_loss(lab: Any) -> None:
    with pair(lab, "os.O_RDONLY", "x" * 1000) as (p, path):
        p.move("n2")
        p.there("os.read(FD, 100), os.lseek(FD, -90, os.SEEK_CUR)")
        p.here("os.read(FD, 10)")
        assert p.parent.ask("child.stdin.close() or child.wait()") == os.EX_IOERR
        (event,) = lab.events("n1", kind="error", pid=p.pid)
        assert event["error"].startswith(f"on n2, its last offset in {path} did not reach home") and "mosrun -h" in event["error"]


@pytest.mark.thorough
@pytest.mark.parametrize("access", ["os.O_RDWR", "os.O_RDONLY"])
def test_input_from_an_appending_descriptor_is_read_once(lab: Any, access: str) -> None:
    with pair(lab, f"{access} | os.O_APPEND", "abcdefghijkl") as (p, _):
        got = b""
        for to in ("n2", "n3", "home"):
            p.move(to)
            got += p.here("os.read(FD, 1)") + p.there("os.read(FD, 1)") + p.here("os.read(FD, 1)") + p.there("os.read(FD, 1)")
        assert got == b"abcdefghijkl"
        p.end()


@pytest.mark.thorough
def test_an_append_moves_the_shared_position_to_the_end(lab: Any) -> None:
    with pair(lab, "os.O_RDWR | os.O_APPEND", "abc") as (p, path):
        p.move("n2")
        assert p.there("os.pwrite(FD, b'd', 0)") == 1 and p.here("os.read(FD, 1)") == b"a"
        assert p.there("os.write(FD, b'e')") == 1 and p.here("os.read(FD, 9)") == b""
        p.here("os.write(FD, b'f'), os.lseek(FD, 1, os.SEEK_SET)")
        assert p.there("os.read(FD, 2)") == b"bc"
        assert p.there("os.write(FD, b'g'), os.lseek(FD, 0, os.SEEK_SET), os.read(FD, 9)")[2] == b"abcdefg"
        p.end()
        assert p.here("os.lseek(FD, 0, os.SEEK_CUR)") == 7 and file_text(lab, path) == "abcdefg"


@pytest.mark.thorough
@pytest.mark.parametrize(("redirection", "size"), [(">", 2000), (">>", 2000), (">", 100)])
def test_a_write_past_the_file_size_limit_is_reported(lab: Any, redirection: str, size: int) -> None:
    """The host's kernel checks its own offset, which lacks the other writer's bytes."""
    guest = "mosrun -N n2 sh -c 'ulimit -f 2; echo a >&3; echo; read x; echo b >&3'"
    script = f"coproc {guest}; read <&$COPROC; head -c {size} /dev/zero >&3; echo >&${{COPROC[1]}}; wait"
    said = lab.run("n1", f"f=$(mktemp); exec 3{redirection}$f; {script}; rm $f", 1000, check=True)
    assert ("limit of 1024 bytes (ulimit -f)" in said.stderr) == (size > 1024), said.stderr
