"""Checkpoints of large processes: their memory goes home while they run, and whatever breaks on the way leaves the last one as it was."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from mig.checkpoints.disk import UNFINISHED, CheckpointDir
from mig.criu import features
from mig.errors import MigError
from mig.memory.checkpoint_pages import Memory
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, nothing_left
from tests.guests.build import Guests
from tests.support.faults.helpers import helpers, kill
from tests.support.lab.helpers import GUESTS, servant, wait_text
from tests.support.waiting import PATIENCE

DIRECTORY = "/var/lib/mig/checkpoints"
HALF = "mid_transfer"


class Churning:
    """A process that changes its address space all the time, and ends with a line when a word of it is wrong."""

    def __init__(self, lab: LabUnderTest, programs: Guests) -> None:
        self.lab = lab
        self.pid = lab.spawn(HOME, [str(programs.churn), "-q", "-m", "24", "-t", "2", "-b", "4", "-p", "2000"])
        lab.wait_for(lambda: "ready" in lab.output(HOME, self.pid), "it is ready")

    def save(self) -> dict[str, Any]:
        """A checkpoint, as ``migrate --checkpoint --json`` tells it; raises what that says."""
        result: dict[str, Any] = self.lab.ask(HOME, "save", wait=PATIENCE, pid=self.pid)["result"]
        return result

    def kept(self) -> CheckpointDir:
        """What lies at home."""
        return CheckpointDir(next(self.lab.path(HOME, DIRECTORY).glob(f"{self.pid}-*")))

    def has_one(self) -> None:
        """Its first checkpoint is there, and whole."""
        kept = self.kept()
        assert kept.numbers() == [1]
        kept.load(1)

    def goes_on(self) -> None:
        """All is right so far."""
        assert self.lab.alive(HOME, self.pid) and "ERROR" not in self.lab.output(HOME, self.pid)


@pytest.fixture
def guest(lab: LabUnderTest, programs: Guests) -> Iterator[Churning]:
    """One, at home."""
    g = Churning(lab, programs)
    yield g
    with contextlib.suppress(ProcessLookupError):
        lab.signal(HOME, g.pid, signal.SIGKILL)


@pytest.fixture
def small_disk(lab: LabUnderTest) -> Iterator[str]:
    """What fills the disk for checkpoints, on which nothing else is."""
    lab.run(HOME, f"mkdir -p {DIRECTORY} && mount -t tmpfs -o size=400M none {DIRECTORY}", check=True)
    yield f"{DIRECTORY}/full"
    lab.run(HOME, f"umount -l {DIRECTORY}", check=True)


@contextlib.contextmanager
def half_way(guest: Churning, faults: Faults, node: str) -> Iterator[Future[dict[str, Any]]]:
    """A checkpoint is taken on ``node``, and half of its images are at home."""
    faults.set(node, HALF, "hang")
    with ThreadPoolExecutor(1) as pool:
        saved = pool.submit(guest.save)
        try:
            faults.wait(node, HALF)
            yield saved
        finally:
            with contextlib.suppress(FileNotFoundError, MigError):  # it is over, or the node is off
                faults.clear(node, HALF)


@pytest.mark.thorough
def test_what_has_not_changed_is_not_sent_again(lab: LabUnderTest) -> None:
    file = "/var/tmp/not-sent-again"
    pid = lab.spawn(HOME, ["python3", "-S", str(GUESTS / "block.py"), "32", file])
    wait_text(lab, file)
    first, second = (lab.ask(HOME, "save", wait=PATIENCE, pid=pid)["result"] for _ in range(2))
    lab.signal(HOME, pid, signal.SIGKILL)
    assert first["sent"] > 32 << 20 and second["sent"] < second["bytes"] / 2, (first, second)


@pytest.mark.long
def test_its_host_dies_in_the_middle_of_a_checkpoint(lab: LabUnderTest, guest: Churning, faults: Faults) -> None:
    """It goes on from the one before, with every word of its memory as it was."""
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=guest.pid, to="n2")
    for _ in range(3):
        guest.save()
    with half_way(guest, faults, "n2"):
        lab.kill("n2")
        lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=guest.pid, outcome="stored"), "it is started again")
    started_again(lab, guest.pid)
    for _ in range(2):
        guest.save()
        guest.goes_on()
    lab.start("n2")


def started_again(lab: LabUnderTest, pid: int, times: int = 1) -> dict[str, Any]:
    """The event of the move that has brought it back."""
    lab.wait_for(lambda: len(lab.events(HOME, kind="move", pid=pid, outcome="arrived", was="stored")) >= times, "it runs again")
    return lab.events(HOME, kind="move", pid=pid, outcome="arrived", was="stored")[times - 1]


@pytest.mark.thorough
def test_it_runs_again_before_its_memory_has_come(lab: LabUnderTest, guest: Churning) -> None:
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=guest.pid, to="n2")
    total = guest.save()["bytes"]
    memory = Memory.load(guest.kept().memory(1)).size  # the rest varies with the guest's small mappings, and doubles while it has a child
    kill(lab, "n2", "mig-cell")
    move = started_again(lab, guest.pid)
    assert move["mode"] == "post-copy" and memory > 28 << 20 and move["bytes"] < total - memory + (64 << 10)
    guest.save()  # which waits for all of it
    guest.goes_on()
    lab.wait_for(lambda: not any(h.kind == "mig.cell.checkpoint_keeper" for h in helpers(lab)), "the source of its memory is gone")


@pytest.mark.long
def test_it_runs_again_on_nodes_without_a_pager(own_lab: Callable[..., LabUnderTest], programs: Guests) -> None:
    """All of its memory goes in the images then."""
    lab = own_lab()
    guest = Churning(lab, programs)
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=guest.pid, to="n2")
    guest.save()
    for node in lab.lab.nodes:
        known = lab.path(node.name, f"/run/mig/{features.CACHE}")
        known.write_text(json.dumps(json.loads(known.read_text()) | {"uffd": False}))
    kill(lab, "n2", "mig-cell")
    move = started_again(lab, guest.pid)
    assert move["mode"] == "full" and move["bytes"] > 8 << 20
    guest.save()
    guest.goes_on()


@pytest.mark.thorough
@pytest.mark.parametrize("killed", ["mig.memory.source_main", "mig.cell.checkpoint_keeper"])
def test_who_serves_the_memory_of_a_checkpoint_is_killed(lab: LabUnderTest, guest: Churning, faults: Faults, killed: str) -> None:
    """A page source is replaced; without the keeper the guest is started once more."""
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=guest.pid, to="n2")
    guest.save()
    faults.set(HOME, "mid_postcopy", "hang")
    kill(lab, "n2", "mig-cell")
    faults.wait(HOME, "mid_postcopy")
    started_again(lab, guest.pid)
    kill(lab, HOME, killed)
    faults.clear(HOME, "mid_postcopy")
    if killed == "mig.cell.checkpoint_keeper":
        started_again(lab, guest.pid, 2)
    guest.save()
    guest.goes_on()


@pytest.mark.thorough
def test_a_checkpoint_that_does_not_say_what_its_images_lack(lab: LabUnderTest, guest: Churning) -> None:
    """As older versions have written them."""
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=guest.pid, to="n2")
    guest.save()
    kept = guest.kept()
    state, size = kept.state(1), Memory.load(kept.memory(1)).size
    (kept.directory / "1" / "sums").unlink()
    (kept.directory / "1").rename(kept.directory / f"1{UNFINISHED}")
    kept.finish(1, dataclasses.replace(state, lacking=None), size)
    kill(lab, "n2", "mig-cell")
    move = started_again(lab, guest.pid)
    assert move["mode"] == "full" and move["bytes"] > size
    guest.save()
    guest.goes_on()


@pytest.mark.thorough
def test_record_locks_need_all_memory_first(lab: LabUnderTest) -> None:
    """CRIU does not restore them beside lazy pages."""
    with servant(lab) as s:
        s.do("import fcntl; f = open('/var/tmp/locked', 'w'); fcntl.lockf(f, fcntl.LOCK_EX); big = os.urandom(8 << 20); h = hash(big)")
        lab.ask(HOME, "migrate", wait=PATIENCE, pid=s.pid, to="n2")
        lab.ask(HOME, "save", wait=PATIENCE, pid=s.pid)
        kill(lab, "n2", "mig-cell")
        assert started_again(lab, s.pid)["mode"] == "full"
        assert s.ask("hash(bytes(bytearray(big))) == h")
        other = "import fcntl; fcntl.lockf(open('/var/tmp/locked', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        assert "BlockingIOError" in lab.run(HOME, ["python3", "-c", other]).stderr


@pytest.mark.thorough
def test_the_disk_is_full_in_the_middle(lab: LabUnderTest, small_disk: str, guest: Churning, faults: Faults) -> None:
    guest.save()
    with half_way(guest, faults, HOME) as saved:
        lab.run(HOME, f"cat /dev/zero > {small_disk}")
        faults.clear(HOME, HALF)
        with pytest.raises(MigError, match="full"):
            saved.result(PATIENCE)
    guest.has_one()
    lab.run(HOME, f"rm {small_disk}", check=True)
    guest.save()
    guest.goes_on()


@pytest.mark.thorough
def test_the_page_source_dies_in_the_middle(lab: LabUnderTest, guest: Churning, faults: Faults) -> None:
    guest.save()
    with half_way(guest, faults, HOME) as saved:
        lab.run(HOME, ["pkill", "-9", "-f", "mig.memory.source_main"], check=True)
        faults.clear(HOME, HALF)
        with pytest.raises(MigError, match="did not arrive: the connection to the other node ended"):
            saved.result(PATIENCE)
    guest.has_one()
    guest.save()
    guest.goes_on()


@pytest.mark.thorough
def test_the_guest_ends_in_the_middle(lab: LabUnderTest, guest: Churning, faults: Faults) -> None:
    guest.save()
    with half_way(guest, faults, HOME) as saved:
        lab.signal(HOME, guest.pid, signal.SIGKILL)
        faults.clear(HOME, HALF)
        with pytest.raises(MigError):
            saved.result(PATIENCE)
    nothing_left(lab)
    lab.wait_for(lambda: not list(lab.path(HOME, DIRECTORY).iterdir()), "its checkpoints go")
