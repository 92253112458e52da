"""A job restarts however long it takes to check the files that it has read."""

from __future__ import annotations

import signal
import subprocess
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
		usleep(200000), mkdir("../delayed", 0777);
	return fstatat(AT_FDCWD, path, st, AT_SYMLINK_NOFOLLOW);
}

int __lxstat64(int version, const char *path, struct stat *st) /* its name before glibc 2.33 */
{
	return lstat64(path, st);
}
"""


@pytest.mark.long
@pytest.mark.parametrize("is_open", [False, True])
def test_inputs_on_a_slow_file_system(lab: LabUnderTest, tmp_path: Path, is_open: bool) -> None:
    subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-o", tmp_path / "latency.so", "-"], input=LATENCY, text=True, check=True)
    opens = "for f in data/*; do exec {fd}< $f; done" if is_open else ":"
    text = f"step mounted; {opens}; step a; x=$(cat data/* | wc -l); step b; echo $x > result; : > done"
    job = Script(lab, f"slow-{is_open}", text, "-N", "n2", setup="mkdir data real; for i in $(seq 10); do echo > real/input$i; done")
    lab.path(HOME, f"{job.directory}/latency.so").write_bytes((tmp_path / "latency.so").read_bytes())
    command = "LD_PRELOAD=$PWD/latency.so exec bindfs -f -o attr_timeout=0,entry_timeout=0 real data"
    server = lab.spawn(HOME, command, uid=0, cwd=job.directory)
    try:
        lab.wait_for(lab.path(HOME, f"{job.directory}/data/input1").exists, "it is mounted")
        job.go("mounted")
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
    finally:
        job.sh("umount -cl data", 0)
        lab.signal(HOME, server, signal.SIGKILL)
