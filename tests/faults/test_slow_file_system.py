"""A job on a slow file system restarts, and comes home with many open files."""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.script_job import Script

# a library for bindfs, which gives it the latency of a distant file server
LATENCY = """
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

int lstat64(const char *path, struct stat *st)
{
	if (strstr(path, "input") && !access("../slow", F_OK))
		usleep(DELAY_US), mkdir("../delayed", 0777);
	return fstatat(AT_FDCWD, path, st, AT_SYMLINK_NOFOLLOW);
}

int __lxstat64(int version, const char *path, struct stat *st) /* its name before glibc 2.33 */
{
	return lstat64(path, st);
}
"""


@contextlib.contextmanager
def distant(job: Script, tmp_path: Path, delay_us: int) -> Iterator[None]:
    """Mount the job's directory ``real`` at ``data``, with this latency while the file ``slow`` exists."""
    lab, library = job.lab, tmp_path / "latency.so"
    subprocess.run(["gcc", "-shared", "-fPIC", f"-DDELAY_US={delay_us}", "-xc", "-o", library, "-"], input=LATENCY, text=True, check=True)
    lab.path(HOME, f"{job.directory}/latency.so").write_bytes(library.read_bytes())
    command = "LD_PRELOAD=$PWD/latency.so exec bindfs -f --multithreaded -o attr_timeout=0,entry_timeout=0 real data"
    server = lab.spawn(HOME, command, uid=0, cwd=job.directory)
    try:
        lab.wait_for(lab.path(HOME, f"{job.directory}/data/input1").exists, "it is mounted")
        job.go("mounted")
        yield
    finally:
        job.sh("umount -cl data", 0)
        lab.signal(HOME, server, signal.SIGKILL)


def inputs(count: int) -> str:
    return f"mkdir data real; for i in $(seq {count}); do echo > real/input$i; done"


@pytest.mark.long
@pytest.mark.parametrize("is_open", [False, True])
def test_it_restarts(lab: LabUnderTest, tmp_path: Path, is_open: bool) -> None:
    opens = "for f in data/*; do exec {fd}< $f; done" if is_open else ":"
    text = f"step mounted; {opens}; step a; x=$(cat data/* | wc -l); step b; echo $x > result; : > done"
    job = Script(lab, f"slow-{is_open}", text, "-N", "n2", setup=inputs(10))
    with distant(job, tmp_path, 200_000):
        job.at("a")
        job.save()
        job.go("a")
        job.at("b")
        job.sh("touch slow")
        moves = len(lab.events(HOME, kind="move", pid=job.pid))
        job.kill_host()
        (move, *_) = lab.wait_for(lambda: lab.events(HOME, kind="move", pid=job.pid)[moves:], "it is placed")
        job.sh("rm slow && rmdir delayed")
        job.go("b")
        assert (job.result(), move["outcome"]) == ("10\n", "arrived")


@pytest.mark.long
def test_it_comes_home_with_many_open_files(lab: LabUnderTest, tmp_path: Path) -> None:
    text = "step mounted; for f in data/*; do exec {fd}<> $f; done; step a; cat <&$fd > result; : > done"
    job = Script(lab, "slow-many", text, setup=inputs(900), caller="D=$PWD exec bash job.sh >/dev/null 2>&1")
    with distant(job, tmp_path, 5000):
        job.at("a")
        lab.run(HOME, ["migrate", str(job.pid), "n2"], check=True)
        job.sh("touch slow")
        lab.run(HOME, ["migrate", str(job.pid), "home"], check=True)
        job.sh("rm slow && rmdir delayed")
        job.go("a")
        assert job.result() == "\n"
