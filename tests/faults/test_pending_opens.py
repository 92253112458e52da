"""A guest opens a named pipe, or a directory to lock it, and its move home fails."""

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.long
OPENS = {
    "saved": ("exec 4<>p; mosrun -q -A 1 -N n2 bash -c 'sleep 1; echo data 1<>p' 4>&-; echo $?; echo end >&4; head -1 <&4", "0\ndata\n"),
    "lock": ("flock -o . mosrun -q -N n2 flock -n -E 9 . echo got in; echo $?", "9\n"),
    "write": ("exec 4<>p; mosrun -q -N n2 bash -c 'echo data 1<>p' 4>&-; echo $?; echo end >&4; head -1 <&4", "0\ndata\n"),
    "read": ("exec 4<>p; echo data >&4; timeout -s KILL 20 mosrun -q -N n2 head -1 p 4>&-; echo $?", "data\n0\n"),
}


def script(case):
    return f"cd $(mktemp -d); mkfifo p; {OPENS[case][0]}; rm -r $PWD"


@pytest.mark.parametrize(("case", "point"), [("read", "before_prepare"), *((case, "before_criu") for case in OPENS)])
def test_the_move_is_repeated_before_the_open_returns(lab, faults, case, point):
    with servant(lab) as s:
        faults.set("n1", point, "fail")
        s.begin(f"__import__('subprocess').getoutput({script(case)!r})")
        faults.wait("n1", point)
        faults.clear("n1", point)
        assert s.answer() + "\n" == OPENS[case][1]


@pytest.mark.parametrize(("case", "point"), [("lock", "before_restore"), ("write", "before_prepare"), ("read", "before_restore")])
def test_the_open_fails_if_the_guest_cannot_come_home(lab, faults, case, point):
    faults.set("n1", point, "fail")
    r = lab.run("n1", script(case), 1000)
    assert "Operation not supported" in r.stderr and "could not come home" in r.stderr, (r.stdout, r.stderr)
    assert int(r.stdout.split()[0]) and "got in" not in r.stdout


def test_a_guest_that_cannot_move_and_ignores_the_error_exits_with_the_reason(lab):
    job = 'import ctypes; c = ctypes.CDLL(None); c.inotify_init(); print(c.open(b"p", 0))'
    r = lab.run("n1", f"cd $(mktemp -d); mkfifo p; mosrun -q -N n2 python3 -Sc '{job}'; echo $?; rm -r $PWD", 1000)
    assert r.stdout == "-1\n74\n" and "inotify" in r.stderr, r.stderr
