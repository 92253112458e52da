"""Accesses by the kernel that fail instead of waiting for a page that has not arrived."""

from __future__ import annotations

import errno
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.helpers import kill
from tests.support.lab.helpers import migrate, servant
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.thorough

WAITER = """
import threading
SYS_FUTEX, LOCK_PI, UNLOCK_PI = 202, 128 | 6, 128 | 7
memory = mmap.mmap(-1, 64 << 20, mmap.MAP_PRIVATE)
memory.write(b'\\1' * len(memory))
word, results = ctypes.c_int.from_buffer(memory, 40 << 20), []
def futex(op):
    return ctypes.CDLL(None).syscall(SYS_FUTEX, ctypes.byref(word), op, 0, None)
word.value = 0
futex(LOCK_PI)
(waiter := threading.Thread(target=lambda: results.append(futex(LOCK_PI)), daemon=True)).start()
while word.value > 0:  # until FUTEX_WAITERS is set
    time.sleep(0.01)
"""


@pytest.mark.parametrize("is_stopped", [False, True], ids=["running", "stopped"])
def test_a_thread_keeps_waiting_for_a_priority_inheriting_futex(lab: LabUnderTest, is_stopped: bool) -> None:
    """A stopped thread has not yet entered its call again at the second move."""
    with servant(lab) as s:
        s.do(WAITER)
        if is_stopped:
            lab.run(HOME, ["kill", "-STOP", str(s.pid)], check=True)
        for to in ("n2", "n3"):
            assert migrate(lab, s.pid, to, mode="post-copy")["mode"] == "post-copy"
        lab.run(HOME, ["kill", "-CONT", str(s.pid)], check=True)
        assert s.ask("list(results), futex(UNLOCK_PI), waiter.join(), results") == ([], 0, None, [0])


OWNER = """
import threading
c, memory = ctypes.CDLL(None), mmap.mmap(-1, 64 << 20, mmap.MAP_PRIVATE)
memory.write(b'\\1' * len(memory))
mutex, attributes = ctypes.byref(ctypes.c_char.from_buffer(memory, 60 << 20)), ctypes.create_string_buffer(8)
c.pthread_mutexattr_setrobust(attributes, 1), c.pthread_mutex_init(mutex, attributes)
locked = threading.Event()
def own():
    c.pthread_mutex_lock(mutex), locked.set()
    while os.stat('/').st_dev == home:
        time.sleep(0.001)
home = os.stat('/').st_dev
(owner := threading.Thread(target=own)).start()
locked.wait()
"""


def test_a_robust_mutex_is_abandoned_if_its_owner_exits_before_its_page_has_arrived(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(OWNER)
        assert migrate(lab, s.pid, "n2", mode="post-copy")["mode"] == "post-copy"
        assert s.ask("owner.join(), time.sleep(0.1), c.pthread_mutex_trylock(mutex)") == (None, None, errno.EOWNERDEAD)


EXITING = """
c, memory = ctypes.CDLL(None), mmap.mmap(-1, 64 << 20, mmap.MAP_PRIVATE)
memory.write(b'\\1' * len(memory))
SYS_EXIT, SYS_SET_TID_ADDRESS = 60, 218
word, home = ctypes.c_int.from_buffer(memory, 60 << 20), os.stat('/').st_dev
def exit_after_move():
    c.syscall(SYS_SET_TID_ADDRESS, ctypes.byref(word))
    while os.stat('/').st_dev == home:
        pass
    c.syscall(SYS_EXIT, 0)
threading.Thread(target=exit_after_move, daemon=True).start()
"""


def test_a_thread_that_exits_at_once_can_be_joined(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(EXITING)
        assert migrate(lab, s.pid, "n2", mode="post-copy")["mode"] == "post-copy"
        lab.wait_for(lambda: s.ask("len(os.listdir('/proc/self/task'))") == 1)
        assert s.ask("word.value") == 0


JIT = """
memory, failures = mmap.mmap(-1, 128 << 20, mmap.MAP_PRIVATE), []
memory.write(b'\\1' * (80 << 20))
start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
def patch(fd):
    while True:
        for at in range(start, start + len(memory), 5 << 20):
            try:
                os.pwrite(fd, b'x', at)
            except OSError as e:
                failures.append(e.errno)
        time.sleep(0.001)
def begin():
    threading.Thread(target=patch, args=(os.open('/proc/self/mem', os.O_RDWR),), daemon=True).start()
"""


def test_writes_to_its_own_memory_file_succeed_after_a_move_and_a_restart(lab: LabUnderTest) -> None:
    """Julia's compiler writes that way, and corrupts its code after an error."""
    with servant(lab) as s:
        s.do(f"{JIT}begin()")
        moves = [migrate(lab, s.pid, "n2")]
        lab.ask(HOME, "save", wait=PATIENCE, pid=s.pid)
        kill(lab, "n2", "mig-cell")
        moves += lab.wait_for(lambda: lab.events(HOME, kind="move", pid=s.pid, outcome="arrived", was="stored"))
        assert s.ask("time.sleep(0.1), set(failures)") == (None, set())
        assert [move["mode"] for move in moves] == ["pre-copy-only", "full"]


def test_so_do_they_if_it_opens_the_file_during_the_move(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as pool:
        s.do(JIT)
        faults.set(HOME, "before_freeze", "hang")
        move = pool.submit(migrate, lab, s.pid, "n2", mode="post-copy")
        try:
            faults.wait(HOME, "before_freeze")
            s.do("begin()")
        finally:
            faults.clear(HOME, "before_freeze")
        assert move.result()["mode"] == "post-copy"
        assert s.ask("time.sleep(0.1), set(failures)") == (None, set())
