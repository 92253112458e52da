"""System V objects and POSIX message queues are each machine's own, and a guest never takes one of its own for home's."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import servant

CALLS = """
libc = ctypes.CDLL(None, use_errno=True)
def error(result):
    return ctypes.get_errno() if result < 0 else 0
def get(key, create=True):
    flags = 0o600 | 0o1000 * create
    calls = (libc.shmget, key, 1, flags), (libc.semget, key, 1, flags), (libc.msgget, key, flags)
    calls += ((libc.mq_open, b'/%d' % key, os.O_RDWR | os.O_CREAT * create, 0o600, None),)
    return [error(call(*arguments)) for call, *arguments in calls]
"""


@pytest.fixture(autouse=True)
def _removed(lab: Any) -> Iterator[None]:
    yield
    lab.run("n1", "for key in 71 72 73; do ipcrm -M $key -S $key -Q $key; rm -f /dev/mqueue/$key; done")


@pytest.mark.thorough
def test_homes_objects_are_refused_to_a_guest(lab: Any) -> None:
    """Those from before the move and later ones, by key, and by a number that was only looked up."""
    with servant(lab) as other, servant(lab) as s:
        for who in (s, other):
            who.do(CALLS)
        other.do("assert get(71) == [0] * 4; libc.semctl(libc.semget(71, 1, 0), 0, 16, 1)")  # SETVAL
        other.do("libc.msgsnd(libc.msgget(71, 0), (ctypes.c_long * 2)(1), 1, 0)")
        s.do("number = libc.semget(71, 1, 0o600)")
        s.move("n2")
        assert s.ask("get(71), error(libc.semctl(number, 0, 12))") == ([errno.EACCES] * 4, errno.EACCES)  # GETVAL
        other.do("assert get(72) == [0] * 4")
        lab.wait_for(lambda: s.ask("get(72, create=False)") == [errno.EACCES] * 4, "the host has heard of them")
        assert s.ask("get(72)") == [errno.EACCES] * 4
        s.move("home")
        assert s.ask("libc.semctl(number, 0, 12)") == 1
        assert s.end() == os.EX_IOERR
        assert s.last_words().count("on n2 it was denied") == 4


@pytest.mark.parametrize("uid", [1000, 0])
def test_a_key_from_ftok_leads_to_homes_object(lab: Any, uid: int) -> None:
    """The file has another device number on a host, and the guest would get a semaphore of its own."""
    lock = "error(number := libc.semget(libc.ftok(b'/etc/passwd', 73), 1, 0o1600))"
    with servant(lab, uid) as other, servant(lab, uid) as s:
        for who in (s, other):
            who.do(CALLS)
        other.do(f"assert not {lock}; libc.semctl(number, 0, 16, 1)")  # SETVAL
        try:
            s.move("n2")
            assert s.ask(lock) == (errno.EACCES if uid else 0)
            s.do("libc.semop(number, (ctypes.c_short * 3)(0, 1, 0), 1)")
            assert s.end() == os.EX_IOERR
            assert ("it was denied System V semaphores" if uid else "used an empty placeholder") in s.last_words()
        finally:
            other.do("libc.semctl(number, 0, 0)")  # IPC_RMID


def test_homes_objects_do_not_concern_a_guest_that_leaves_them_alone(lab: Any) -> None:
    with servant(lab) as other, servant(lab, 0) as s:
        other.do(f"{CALLS}\nassert get(71) == [0] * 4")
        s.move("n2")
        s.do(CALLS)
        other.do("time.sleep(1.1); libc.msgctl(libc.msgget(71, 0), 0, None); assert get(71) == [0] * 4; time.sleep(0.5)")  # a later ctime
        other.do("assert get(72) == [0] * 4")
        lab.run("n1", "ipcrm -M 71 -S 71 -Q 71; rm /dev/mqueue/71", check=True)
        lab.wait_for(lambda: s.ask("get(71, create=False), get(72, create=False)") == ([errno.ENOENT] * 4, [0] * 4), "the host follows")
        assert (s.end(), s.last_words()) == (0, "")


@pytest.mark.parametrize("fakeroot", ["fakeroot-sysv", "fakeroot-tcp"])
def test_a_job_under_fakeroot_sees_the_faked_owners(lab: Any, fakeroot: str) -> None:
    script = "touch f; chown 7 f; mosrun -N n2 stat -c %u f; rm f"
    done = lab.run("n1", f"cd $(mktemp -d -p /var/tmp); {fakeroot} sh -c '{script}'; rmdir $PWD", 1000, check=True)
    assert done.stdout.split() == ["7"]
    assert "runs under fakeroot" in lab.events("n1", kind="job")[-1]["reason"]


@pytest.mark.thorough
def test_a_key_that_both_have_made_fails_the_guest(lab: Any) -> None:
    """Home cannot know of it, so the two do not exclude each other."""
    with servant(lab) as s, servant(lab) as other:
        s.move("n2")
        for who in (s, other):
            who.do(f"{CALLS}\nassert libc.semget(73, 1, 0o1600) >= 0")
        lab.wait_for(lambda: any("key 0x49" in e["error"] for e in lab.events("n1", kind="error", pid=s.pid)), "its user is told")
        assert s.end() == os.EX_IOERR


def test_who_may_have_made_unused_semaphores_stays(lab: Any) -> None:
    """The kernel records no pid before their first use."""
    with servant(lab) as s:
        s.do(f"{CALLS}\nassert libc.semget(73, 1, 0o1600) >= 0")
        refused = lab.run("n1", ["migrate", str(s.pid), "n2"], 1000)
        assert refused.returncode == 3 and "System V semaphores" in refused.stdout + refused.stderr


@pytest.mark.thorough
def test_keys_that_two_guests_have_made_fail_one_of_them(lab: Any) -> None:
    with servant(lab) as a, servant(lab) as b:
        for s, host in ((a, "n2"), (b, "n3")):
            s.move(host)
            s.do(f"{CALLS}\nassert get(73) == [0] * 4")
        errors = lambda: [e for e in lab.events("n1", kind="error") if e["pid"] in (a.pid, b.pid)]  # noqa: E731
        lab.wait_for(lambda: len(errors()) == 4, "three System V objects and a POSIX queue are reported")
        assert all("so has another guest" in e["error"] for e in errors())
        flagged = {e["pid"] for e in errors()}
        assert [s.end() for s in (a, b)] == [os.EX_IOERR if s.pid in flagged else 0 for s in (a, b)]
        assert "ended with it on its host" in lab.events("n1", kind="ipc", pid=a.pid)[0]["reason"]
