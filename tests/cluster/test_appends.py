"""A guest and a program at home append to one file."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant

LOG = "/tmp/appends.log"
RECORD = b"g" * 2999 + b"\n"
APPEND = f"""
import threading, time
def append():
    while not stop:
        os.write(log, b"h\\n")
        time.sleep(0.0001)
log, stop = os.open({LOG!r}, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644), False
appender = threading.Thread(target=append, daemon=True)
"""


@pytest.fixture
def home(lab: Any) -> Iterator[Servant]:
    with servant(lab) as s:
        s.do(APPEND)
        yield s
    lab.path("n1", LOG).unlink()


@pytest.fixture
def guest(lab: Any, home: Servant) -> Iterator[Servant]:
    with servant(lab) as s:
        s.do(f"import fcntl, mmap; LOG = {LOG!r}")
        s.move("n2")
        yield s


def test_a_file_that_is_also_open_for_reading_gets_whole_records(lab: Any, guest: Servant, home: Servant) -> None:
    home.do("appender.start()")
    guest.do(f"f = open(LOG, 'a+b', 0)\nfor _ in range(200): f.write({RECORD!r})")
    home.do("stop = True; appender.join()")
    lines = lab.path("n1", LOG).read_bytes().splitlines(keepends=True)
    assert [line for line in lines if line != b"h\n"] == [RECORD] * 200
    assert guest.ask("f.seek(0) or len(f.read())") == sum(map(len, lines))
    assert guest.end() == 0 and guest.last_words() == ""


@pytest.mark.thorough
def test_such_a_file_can_be_mapped_and_moved(lab: Any, guest: Servant, home: Servant) -> None:
    home.do("os.close(log)")
    guest.do("f = open(LOG, 'a+b', 0); f.write(b'abc'); m = mmap.mmap(f.fileno(), 0); m[:1] = b'A'; f.write(b'd')")
    assert guest.ask("os.pread(f.fileno(), 9, 0).decode()") == "Abcd"
    guest.move("n3")
    guest.do("m[1:2] = b'B'; f.write(b'e'); m[2:] = b'C'")
    assert guest.end() == 0 and lab.path("n1", LOG).read_text() == "ABCde"


@pytest.mark.thorough
def test_a_wrong_offset_after_an_append_is_reported(guest: Servant, home: Servant) -> None:
    guest.do("f = open(LOG, 'ab', 0); f.write(b'a')")
    home.do("os.write(log, b'bbb')")
    assert guest.ask("f.write(b'c') and f.tell()") == 2
    assert guest.end() == 0 and guest.last_words().count(f"asked for its position in {LOG}") == 1


@pytest.mark.thorough
def test_a_seek_to_the_end_is_right_and_not_reported(guest: Servant, home: Servant) -> None:
    guest.do("f = open(LOG, 'ab', 0); f.write(b'a')")
    home.do("os.write(log, b'bbb')")
    assert guest.ask("f.write(b'c') and f.seek(0, 2) and f.tell()") == 5
    assert guest.end() == 0 and guest.last_words() == ""


@pytest.mark.thorough
def test_an_append_in_the_middle_of_a_split_write_is_reported(guest: Servant, home: Servant) -> None:
    """These are the requests into which the page cache splits a write across a page boundary."""
    guest.do("fd = os.open(LOG, os.O_WRONLY); fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)")
    guest.do("os.write(fd, bytes(4000)); os.write(fd, bytes(96))")
    home.do("os.write(log, b'bbb')")
    guest.do("os.write(fd, bytes(10))")
    assert guest.end() == 0 and f"appended to {LOG} in the middle" in guest.last_words()


@pytest.mark.thorough
def test_data_that_rwf_append_overwrites_is_reported(guest: Servant, home: Servant) -> None:
    guest.do("fd = os.open(LOG, os.O_WRONLY); os.write(fd, b'a')")
    home.do("os.write(log, b'bbb')")
    guest.do("os.pwritev(fd, [b'c'], 0, os.RWF_APPEND)")
    assert guest.end() == 74 and f"has overwritten what another process had appended to {LOG}" in guest.last_words()


@pytest.mark.thorough
def test_rwf_append_among_plain_writes_is_reported(guest: Servant, home: Servant) -> None:
    """Only a few of the writes that overwrite another's data are inspected, which makes it an error; else it is a warning."""
    guest.do("fd = os.open(LOG, os.O_WRONLY); os.write(fd, b'a')")
    home.do("os.write(log, b'b' * 1000)")
    guest.do("[os.write(fd, b'a') for _ in range(50)]; os.pwritev(fd, [b'c'], 0, os.RWF_APPEND)")
    assert guest.end() in (0, 74) and f"overwritten what another process had appended to {LOG}" in guest.last_words()


@pytest.mark.thorough
def test_a_lease_that_ignores_the_writer_at_home_is_reported(guest: Servant) -> None:
    guest.do("with open(LOG) as f: fcntl.fcntl(f, fcntl.F_SETLEASE, fcntl.F_RDLCK)")
    assert guest.end() == 0 and "has used F_SETLEASE or F_NOTIFY on n2" in guest.last_words()


@pytest.mark.thorough
def test_an_append_of_more_buffers_than_one_request_takes_is_reported(guest: Servant, home: Servant) -> None:
    guest.do("fd = os.open(LOG, os.O_WRONLY | os.O_APPEND); os.write(fd, b'a')")
    home.do("os.write(log, b'bbb')")
    guest.do("os.writev(fd, [b'c'] * 600)")
    assert guest.end() == 0 and guest.last_words().count(f"appended to {LOG} in the middle") == 1


def _contend(guest: Servant, home: Servant) -> None:
    """Have both append in turns, more often than the keeper inspects single appends."""
    guest.do("f = open(LOG, 'ab', 0); f.write(b'a')")
    for _ in range(10):
        home.do("os.write(log, b'bbb')")
        guest.do("f.write(b'c'); f.write(b'c')")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("then", "warning"),
    [
        ("f.write(b'c'); f.tell()", "asked for its position in"),
        ("f.write(b'c'); f.tell(); [f.seek(0, 2) for _ in range(1000)]", "asked for its position in"),
        ("f.write(b'c'); f.tell(); [f.seek(1) for _ in range(20000)]", "asked for its position in"),
        ("os.writev(f.fileno(), [b'c'] * 600)", "may have appended to"),
        ("f.seek(0, 2); f.tell()", ""),
        ("f.write(b'c'); [f.seek(1) and f.tell() for _ in range(20000)]", ""),
        ("f.close(); [open('/etc/passwd').read() for _ in range(200)]", ""),
        ("os.dup2(os.open('/etc/passwd', os.O_RDONLY), f.fileno()); f.tell()", ""),
    ],
)
def test_every_contended_append_is_checked(guest: Servant, home: Servant, then: str, warning: str) -> None:
    _contend(guest, home)
    guest.do(then)
    assert guest.end() == 0
    said = guest.last_words()
    assert f"{warning} {LOG}" in said if warning else said == ""


@pytest.mark.thorough
@pytest.mark.parametrize("first", ["f.seek(0, 2)", "fd = f.fileno(); f.close(); f = open(LOG, 'ab', 0); assert f.fileno() == fd"])
def test_the_check_resumes_after_a_right_offset(guest: Servant, home: Servant, first: str) -> None:
    _contend(guest, home)
    guest.do(first)
    home.do("os.write(log, b'bbb')")
    guest.do("f.write(b'c'); f.tell()")
    assert guest.end() == 0 and f"asked for its position in {LOG}" in guest.last_words()


@pytest.mark.thorough
def test_a_query_by_one_of_many_threads_is_reported(guest: Servant, home: Servant) -> None:
    guest.do("f = open(LOG, 'ab', 0); f.write(b'a'); go = threading.Event()")
    guest.do("for _ in range(100): threading.Thread(target=lambda: go.wait() and f.tell()).start()")
    home.do("os.write(log, b'bbb')")
    guest.do("f.write(b'c'); go.set()")
    assert guest.end() == 0 and f"asked for its position in {LOG}" in guest.last_words()
