"""An outside process begins to share an object with a process whose move is under way."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, servant, where

pytestmark = pytest.mark.thorough

Pair = tuple[Servant, Servant]
MAP = "m = mmap.mmap(os.open('file', os.O_RDWR), 4096)"
FIFO = "f = os.open('fifo', os.O_RDWR)"


@pytest.fixture
def pair(lab: LabUnderTest) -> Iterator[Pair]:
    """The process that moves and another one, in a directory with a file and a named pipe."""
    with servant(lab) as guest, servant(lab) as other:
        other.do("import shutil, tempfile; os.chdir(tempfile.mkdtemp()); os.mkfifo('fifo'); open('file', 'wb').truncate(4096)")
        other.do(f"pid = {guest.pid}")
        guest.do(f"os.chdir({other.ask('os.getcwd()')!r})")
        yield guest, other
        other.do("shutil.rmtree(os.getcwd())")


@contextlib.contextmanager
def moving(faults: Faults, guest: Servant, point: str = "before_freeze") -> Iterator[Future[subprocess.CompletedProcess[str]]]:
    """Hold a move at a fault point for the duration of the block, and then wait for its end."""
    with ThreadPoolExecutor(1) as background:
        faults.set(HOME, point, "hang")
        move = background.submit(faults.lab.run, HOME, f"migrate {guest.pid} n2")
        try:
            faults.wait(HOME, point)
            yield move
        finally:
            faults.clear(HOME, point)


OBSTACLES = {
    "shares memory": (MAP, MAP),
    "named pipe": (FIFO, FIFO),
    "both reads and writes": ("os.dup2(os.pipe()[0], 50)", "os.open(f'/proc/{pid}/fd/50', os.O_WRONLY)"),
    "memfd": ("os.dup2(os.memfd_create('x'), 50)", "os.open(f'/proc/{pid}/fd/50', os.O_RDWR)"),
}


@pytest.mark.parametrize(("reason", "has_returned"), [*((reason, False) for reason in OBSTACLES), ("shares memory", True)])
def test_a_new_holder_prevents_the_move(faults: Faults, pair: Pair, reason: str, has_returned: bool) -> None:
    guest, other = pair
    for to in ("n2", "home") if has_returned else ():
        guest.move(to)
    guest.do(OBSTACLES[reason][0])
    with moving(faults, guest) as move:
        other.do(OBSTACLES[reason][1])
    assert reason in move.result().stderr and f"({other.pid})" in move.result().stderr, move.result()


def test_so_does_a_sleeper_whose_file_the_process_has_just_mapped(faults: Faults, pair: Pair) -> None:
    guest, other = pair
    other.do(MAP)
    with moving(faults, guest) as move:
        guest.do(MAP)
    assert "shares memory" in move.result().stderr, move.result()


def test_a_new_orphan_shares_the_file_offset(lab: LabUnderTest, faults: Faults, pair: Pair) -> None:
    guest, other = pair
    guest.do("out = open('out', 'wb', 0)")
    with moving(faults, guest):
        guest.do("subprocess.run('(read x < fifo; echo orphan) 2>&1 &', shell=True, stdout=out)")
    assert where(lab, guest.pid) == "n2"
    other.do("open('fifo', 'w').close()")
    lab.wait_for(lambda: other.ask("os.path.getsize('out')"), "the orphan writes")
    guest.do("out.write(b'guest')")
    assert (other.ask("open('out').read()"), guest.end()) == ("orphan\nguest", 0)


@pytest.mark.parametrize(
    ("opens", "writes", "reads"),
    [(MAP, "m[0] = 120", "m[:1]"), (FIFO, "os.write(f, b'x')", "select.select([f], [], [], 0)[0] and os.read(f, 1)")],
    ids=["mapping", "named pipe"],
)
def test_a_holder_after_the_last_search_gets_the_data(faults: Faults, pair: Pair, opens: str, writes: str, reads: str) -> None:
    guest, other = pair
    guest.do(opens)
    with moving(faults, guest, "before_commit"):
        other.do(opens)
    guest.do(writes)
    faults.lab.wait_for(lambda: other.ask(reads) == b"x", "the data arrives")


def test_data_that_both_have_read_from_a_named_pipe_is_reported(faults: Faults, pair: Pair) -> None:
    guest, other = pair
    guest.do(f"{FIFO}; os.write(f, b'token')")
    with moving(faults, guest, "before_commit"):
        other.do(f"{FIFO}; os.read(f, 9); os.close(f)")
    assert guest.end() == 74 and "has also read" in guest.last_words()
