"""The host has more CPUs than home, and home has the devices of a real system."""

import subprocess

import pytest

from tests.machines.kinds import TWO_CORES
from tests.support.lab.helpers import GUESTS

pytestmark = pytest.mark.parametrize("pool", TWO_CORES, indirect=True)


def test_a_counter_for_each_cpu_has_the_right_sum(pool, terminal, tmp_path):
    subprocess.run(["gcc", "-O2", "-pthread", "-o", tmp_path / "per_cpu", GUESTS / "per_cpu.c"], check=True)
    pool.home.put(tmp_path / "per_cpu", "/usr/local/bin/per_cpu")
    pool.home.run("chmod 755 /usr/local/bin/per_cpu")
    assert "12000000 12000000" in terminal.run("echo | mosrun -N vm2 per_cpu")
    job = terminal.start("(until test -e go; do sleep 1; done; rm go; echo) | per_cpu >sums")
    pool.home.wait_for(lambda: pool.home.try_run("test -s ~ann/sums").returncode == 0, what="it has counted the CPUs")
    pool.move(job, "vm2")
    assert "12000000 12000000" in terminal.run("touch go; wait; cat sums")
    assert "cpus 2" in terminal.run("echo cpus $(mosrun -N vm2 nproc)")


def test_a_device_of_home_is_seen_and_its_open_is_reported(terminal):
    output = terminal.run("mosrun -N vm2 sh -c 'test -c /dev/net/tun && logger hello && : </dev/fuse'")
    assert "it could not open the device /dev/fuse" in output
