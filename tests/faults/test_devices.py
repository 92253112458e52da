"""A guest looks for a device of its home, as a program does that falls back to the CPU when it finds no GPU."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import servant, where
from tests.support.lab.sandboxes import sandboxed

pytestmark = pytest.mark.thorough

MAKE = "cd /dev; mkdir dri; mknod -m 666 gpu c 1 5; mknod -m 660 dri/card0 c 1 5; chgrp 1000 dri/card0; mknod -m 600 dri/private c 1 5"
WARNING = "it could not open the device /dev/gpu"
JOB = """
import os, sys
home = os.stat("/").st_dev
while os.stat("/").st_dev == home:
    sum(range(1_000_000))
os.listdir("/dev/dri"), os.stat(sys.argv[1])
exec(sys.argv[2])
print(open(sys.argv[1], "rb", buffering=0).read(2), flush=True)
"""


@pytest.fixture
def devices(lab: LabUnderTest) -> Iterator[None]:
    lab.run("n1", MAKE, check=True)
    yield
    lab.run("n1", "rm -r /dev/gpu /dev/dri", check=True)


def balanced(own_lab: Callable[..., LabUnderTest], path: str, first: str = "") -> tuple[str, list[str]]:
    """The output and the route of a job that the balancer moves, and that then executes ``first`` and reads ``path``."""
    lab = own_lab("--set", "auto=mosrun", nodes=2)
    lab.run("n1", MAKE, check=True)
    jobs = [lab.spawn("n1", ["mosrun", "python3", "-Sc", JOB, path, first], uid=1000) for _ in range(2)]
    lab.wait_for(lambda: not all(lab.alive("n1", pid) for pid in jobs), "one of them has moved and ended")
    pid = next(pid for pid in jobs if not lab.alive("n1", pid))
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "its end is reported")
    return lab.output("n1", pid), [e["to"] for e in lab.events("n1", kind="move", pid=pid, outcome="arrived")]


@pytest.mark.parametrize("path", ["/dev/gpu", "/dev/dri/card0"])
def test_one_that_the_balancer_has_moved_opens_it_at_home(own_lab: Callable[..., LabUnderTest], path: str) -> None:
    assert balanced(own_lab, path) == ("b'\\x00\\x00'\n", ["n2", "n1"])


def test_one_that_cannot_return_gets_an_error_and_a_warning(own_lab: Callable[..., LabUnderTest]) -> None:
    output, route = balanced(own_lab, "/dev/gpu", "import ctypes; ctypes.CDLL(None).inotify_init()")
    assert route == ["n2"] and "PermissionError" in output and "/dev/gpu, which works only at home, but it could not come home" in output


@pytest.mark.parametrize("options", ["-N n2", "-A 1h -N n2"])
def test_one_that_its_user_has_placed_stays_and_gets_a_warning(lab: LabUnderTest, devices: None, options: str) -> None:
    r = lab.run("n1", f"mosrun {options} sh -c 'test -c /dev/gpu && ! head -c1 /dev/gpu && ! head -c1 /dev/gpu'", 1000)
    assert (r.returncode, r.stderr.count(WARNING)) == (0, 1), r.stderr


def test_a_look_and_a_denied_open_are_as_at_home(lab: LabUnderTest, devices: None) -> None:
    look = "__import__('subprocess').getoutput('stat -Lc \"%n %A %t:%T\" /dev/gpu /dev/dri/* /dev/none; cat /dev/dri/private')"
    with servant(lab) as s:
        at_home = s.ask(look)
        for node in "n2", "n3":
            s.move(node)
            assert s.ask(look) == at_home
        assert (where(lab, s.pid), s.end(), s.last_words()) == ("n3", 0, "")


def test_one_in_a_sandbox_gets_the_warning_with_its_own_path(lab: LabUnderTest, devices: None) -> None:
    with sandboxed(lab, "private-tmp") as s:
        s.move("n2")
        assert s.ask("attempt(lambda: open('/dev/gpu'))") == "Permission denied"
        assert s.end() == 0 and WARNING in s.last_words()
