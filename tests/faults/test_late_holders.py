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
def moving(faults: Faults, guest: Servant, point: str = "before_prepare") -> Iterator[Future[subprocess.CompletedProcess[str]]]:
    """Hold a move at a fault point for the duration of the block, and then wait for its end."""
    node = "n2" if point in ("before_prepare", "at_barrier") else HOME
    with ThreadPoolExecutor(1) as background:
        faults.set(node, point, "hang")
        move = background.submit(faults.lab.run, HOME, f"migrate {guest.pid} n2")
        try:
            faults.wait(node, point)
            yield move
        finally:
            faults.clear(node, point)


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


@pytest.mark.parametrize(("is_slow", "is_shared"), [(False, True), (True, True), (True, False)])
def test_a_holder_after_the_precopy_is_refused_or_reported(faults: Faults, pair: Pair, is_slow: bool, is_shared: bool) -> None:
    guest, other = pair
    guest.do(OBSTACLES["memfd"][0] + "; child = subprocess.Popen('cat', stdin=subprocess.PIPE)")
    faults.set(HOME, "before_last_search", "hang")
    with ThreadPoolExecutor(1) as background:

        def search_later() -> None:
            faults.lab.wait_for(lambda: not is_slow or faults.lab.guests("n2"), "the guest has arrived")
            faults.clear(HOME, "before_last_search")

        released = background.submit(search_later)
        with moving(faults, guest, "before_freeze") as move:
            other.do(OBSTACLES["memfd"][1] * is_shared)
        released.result()
    guest.do("child.communicate()")
    is_refused = "memfd" in move.result().stderr
    assert guest.end() == (74 if is_shared and not is_refused else 0)
    assert not (is_slow and is_refused) and ("too late" in guest.last_words()) == (is_shared and not is_refused)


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


@pytest.mark.parametrize("has_returned", [False, True])
def test_a_failed_last_search_prevents_the_move(faults: Faults, pair: Pair, has_returned: bool) -> None:
    guest, _ = pair
    for to in ("n2", "home") if has_returned else ():
        guest.move(to)
    faults.set(HOME, "before_last_search", "fail")
    with moving(faults, guest, "at_barrier") as move:
        faults.wait(HOME, "before_last_search")
    assert move.result().returncode == 4 and "could not verify" in move.result().stderr, move.result()
    assert (guest.end(), guest.last_words()) == (0, "")
