"""The kernel ends the tracing on a CPU that goes offline, as in a suspend."""

import pytest

from tests.machines.kinds import TWO_CORES

pytestmark = pytest.mark.parametrize("pool", TWO_CORES, indirect=True)

ONLINE = "/sys/devices/system/cpu/cpu1/online"
JOB = "touch started; until test -e go; do sleep 1; done; rm started go; taskset -c 1 cat /proc/locks >/dev/null"


@pytest.mark.parametrize(
    ("before", "meanwhile", "warning"),
    [
        ("true", "true", "has listed the file locks"),
        ("true", f"echo 0 >{ONLINE}; echo 1 >{ONLINE}", "after a suspend or CPU hotplug, vm2 cannot check"),
        (f"echo 0 >{ONLINE}", f"echo 1 >{ONLINE}", "after a suspend or CPU hotplug, vm2 cannot check"),
    ],
    ids=["unchanged", "restarted", "added"],
)
def test_a_call_on_the_second_cpu_does_not_go_unreported(pool, terminal, before, meanwhile, warning):
    pool.host.run(before)
    terminal.run(f"mosrun -N vm2 sh -c '{JOB}' </dev/null >output 2>&1 &")
    pool.home.wait_for(lambda: pool.home.try_run("test -e ~ann/started").returncode == 0, what="the job runs")
    pool.host.run(meanwhile)
    assert "status 0" in terminal.run("touch go; wait $!; echo status $?")
    (line,) = pool.home.run("grep -v 'the clock of vm2' ~ann/output").splitlines()  # the machines have no NTP
    assert warning in line
