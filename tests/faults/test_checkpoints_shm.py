"""Trees that share semaphores and memory in /dev/shm move, are saved and resume, with the results of an unmoved run."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import restart_home
from tests.support.lab.helpers import GUESTS, file_text, migrate, where

DIRECTORY = "/var/tmp/sharing"
STEPS = "for step in 1 2 3; do until [ -e $step ]; do sleep 0.1; done; echo; done"
MELT = """
units lj
atom_style atomic
lattice fcc 0.84
region b block 0 6 0 6 0 6
create_box 1 b
create_atoms 1 box
mass 1 1.0
velocity all create 1.5 4242
pair_style lj/cut 2.5
pair_coeff 1 1 1.0 1.0
fix 1 all nve
variable round loop ${rounds}
label again
run 200
print "$(pe:%.17g) $(ke:%.17g)" append out screen no
include stop.in
next round
jump SELF again
"""
MPIRUN = "mpirun --oversubscribe --mca mpi_yield_when_idle 1 -np 2 lmp -in melt.in -log none -screen none -var rounds"


class Job:
    """A shell command of an ordinary user under ``mosrun -A``, which writes its results to the file ``out``."""

    def __init__(self, lab: LabUnderTest, command: str, *options: str) -> None:
        self.lab = lab
        script = f"export HOME=$PWD OMP_NUM_THREADS=1; {command}; echo $? > status"
        argv = ["mosrun", "-A", "1h", *options, "sh", "-c", script]
        self.pid = lab.spawn(HOME, ["sh", "-c", 'exec "$@" > log 2>&1', "sh", *argv], 1000, cwd=DIRECTORY)

    def lines(self) -> list[str]:
        """Its results so far."""
        return file_text(self.lab, f"{DIRECTORY}/out").splitlines()

    def goes_on(self, step: int = 0) -> None:
        """Wait for another result, which it may give after ``step``."""
        seen = len(self.lines())
        self.sh(f"touch {step}")
        self.lab.wait_for(lambda: len(self.lines()) > seen, "another result")

    def sh(self, command: str) -> str:
        """A command of its user in its directory."""
        return self.lab.run(HOME, command, 1000, cwd=DIRECTORY, check=True).stdout

    def save(self) -> None:
        """Take a checkpoint."""
        self.sh(f"migrate {self.pid} --checkpoint")

    def resumed_after(self, failure: Callable[[LabUnderTest], None]) -> None:
        """Wait until it runs again."""
        failure(self.lab)
        self.lab.wait_for(lambda: any(g["state"] == "running" and g["where"] != "n2" for g in self.lab.guests(HOME)), "it runs again")

    def end(self) -> list[str]:
        """All its results."""
        assert self.lab.wait_for(lambda: file_text(self.lab, f"{DIRECTORY}/status"), "its end") == "0\n", self.sh("cat log")
        self.lab.wait_for(lambda: not self.lab.guests(HOME), "its agent ends")
        return self.lines()


def kill_host(lab: LabUnderTest) -> None:
    """The power of n2 fails."""
    lab.kill("n2")


@pytest.fixture(autouse=True)
def directory(lab: LabUnderTest) -> Iterator[None]:
    """The job's."""
    lab.admit_as_real(True)
    lab.run(HOME, ["mkdir", DIRECTORY], 1000, check=True)
    yield
    lab.run(HOME, ["rm", "-rf", DIRECTORY, "/dev/shm/parts"], check=True)


@pytest.mark.parametrize(
    "failure", [pytest.param(kill_host, marks=pytest.mark.thorough), pytest.param(restart_home, marks=pytest.mark.long)]
)
def test_workers_of_multiprocessing_by_spawn_resume(lab: LabUnderTest, failure: Callable[[LabUnderTest], None]) -> None:
    """The step after the checkpoint is undone, in semaphores, memory and closed files, and done once more.  A boot empties /dev/shm."""
    job = Job(lab, f"{STEPS} | python3 {GUESTS}/spawned.py /dev/shm/parts > out", "-N", "n2")
    job.goes_on(1)
    job.save()
    job.goes_on(2)
    job.resumed_after(failure)
    job.sh("touch 3")
    assert job.end() == ["2 2 2 2", "4 4 4 4", "6 6 6 6"]


def travel(job: Job) -> None:
    """Out, on, home and out again, at work; then its host dies some time after a checkpoint."""
    job.goes_on()
    for to in ("n2", "n3", "home", "n2"):
        migrate(job.lab, job.pid, to)
        job.goes_on()
    job.save()
    job.goes_on()
    assert where(job.lab, job.pid) == "n2"
    job.resumed_after(kill_host)
    job.goes_on()


@pytest.mark.long
@pytest.mark.parametrize("library", ["joblib", "sklearn"])
def test_a_pool_of_loky(lab: LabUnderTest, library: str) -> None:
    """Debian's joblib and scikit-learn."""
    command = f"/usr/bin/python3 {GUESTS}/grid_search.py {library}"
    job = Job(lab, f"{command} > out", "-h")
    travel(job)
    job.sh("touch end")
    assert set(job.end()) == set(job.sh(command).splitlines())


@pytest.mark.long
def test_a_whole_mpirun(lab: LabUnderTest) -> None:
    """Open MPI with LAMMPS, whose energies tell of a single wrong bit."""
    lab.run(HOME, "cat > melt.in; touch stop.in", 1000, cwd=DIRECTORY, input=MELT, check=True)
    job = Job(lab, f"{MPIRUN} 1000000", "-h")
    travel(job)
    job.sh("echo quit > new.in; mv new.in stop.in")
    energies = job.end()
    assert job.sh(f"rm out; : > stop.in; HOME=$PWD {MPIRUN} {len(energies)}; cat out").splitlines() == energies
