"""/dev/shm is home's on every node: closed files, named semaphores and shared memory, and who else may use them."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Any

import pytest

from mig.errors import MigError

from .helpers import GUESTS, Servant, servant, where

MAPS = """
def mapped(name, size=4096):
    fd = os.open(name, os.O_RDWR | os.O_CREAT, 0o600)
    os.ftruncate(fd, size)
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p  # Python's mmap would keep a descriptor
    address = libc.mmap(None, ctypes.c_size_t(size), mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, ctypes.c_long(0))
    os.close(fd)
    return (ctypes.c_char * size).from_address(address)
"""
SEMAPHORE = """
libc = ctypes.CDLL(None)
libc.sem_open.restype = ctypes.c_void_p
semaphore = ctypes.c_void_p(libc.sem_open(b'/tested', os.O_CREAT, 0o600, 0))
"""
ROBUST = """
libc, attributes = ctypes.CDLL(None), ctypes.create_string_buffer(8)
libc.pthread_mutexattr_setpshared(attributes, 1), libc.pthread_mutexattr_setrobust(attributes, 1)
memory = mapped(name)
mutexes = [ctypes.byref(memory, at) for at in (0, 64)]
locked, tell = os.pipe()
def hold(mutex):
    libc.pthread_mutex_init(mutex, attributes), libc.pthread_mutex_lock(mutex)
    os.write(tell, b'x')
    time.sleep(3600)
if not os.fork():
    libc.prctl(1, 9)
    hold(mutexes[0])
threading.Thread(target=hold, args=(mutexes[1],), daemon=True).start()
os.read(locked, 1), os.read(locked, 1)
"""


@pytest.fixture
def shm(lab: Any) -> Iterator[str]:
    """A name in home's /dev/shm; a semaphore of that name is removed too."""
    yield "/dev/shm/tested"
    lab.run("n1", "rm -rf /dev/shm/tested /dev/shm/sem.tested", check=True)


def start_spawned(s: Servant, directory: str) -> None:
    """Start ``spawned.py`` below the servant; ``step()`` returns its next four totals."""
    s.do(f"job = subprocess.Popen(['python3', '{GUESTS}/spawned.py', '{directory}'], stdin=-1, stdout=-1, bufsize=0)")
    s.do("def step():\n job.stdin.write(b'\\n')\n return [int(n) for n in job.stdout.readline().split()]")


def refusal(lab: Any, pid: int, to: str) -> str:
    """Why the move is refused."""
    with pytest.raises(MigError) as refused:
        lab.ask("n1", "migrate", wait=60, pid=pid, to=to)
    return " ".join(refused.value.reasons)


def test_workers_of_multiprocessing_by_spawn_move(lab: Any, shm: str) -> None:
    """They wait on named semaphores during each move; their closed files stay, and nothing else is left in /dev/shm."""
    before = lab.run("n1", "ls -A /dev/shm").stdout.split()
    with servant(lab) as s:
        start_spawned(s, shm)
        assert s.ask("step()") == [2] * 4
        for n, to in enumerate(("n2", "n3", "home"), 2):
            s.move(to)
            assert s.ask("step()") == [2 * n] * 4, to
            assert len(list(lab.path("n1", shm).iterdir())) == 2 * n
        assert s.ask("job.communicate(), job.returncode") == ((b"", None), 0)
    assert set(lab.run("n1", "ls -A /dev/shm").stdout.split()) == {*before, "tested"}


@pytest.mark.parametrize(("ours", "theirs"), [("mapped(name)", "open(name)"), ("open(name)", "mapped(name)")])
def test_unlinked_memory_that_another_process_holds_stays(lab: Any, shm: str, ours: str, theirs: str) -> None:
    """A copy would diverge, whether the other has a descriptor or a mapping."""
    with servant(lab) as s, servant(lab) as other:
        for who, how in ((s, ours), (other, theirs)):
            who.do(f"{MAPS}\nname = '{shm}'\nopen(name, 'a').close()\nheld = {how}")
        s.do("os.unlink(name)")
        assert f"({other.pid})" in refusal(lab, s.pid, "n2")


@pytest.mark.thorough
def test_large_unlinked_memory_made_on_a_host(lab: Any, shm: str) -> None:
    """Larger than other deleted files may be, and still dirty in the host's page cache when the guest moves on."""
    with servant(lab) as s:
        s.move("n2")
        s.do(f"{MAPS}\nmemory = mapped('{shm}', 72 << 20); os.unlink('{shm}'); memory.raw = want = os.urandom(1 << 20) * 72")
        for to in ("n3", "home"):
            s.move(to)
            assert s.ask("memory.raw == want"), to


def test_a_post_at_home_wakes_a_guest(lab: Any, shm: str) -> None:
    """It sleeps on a futex of its host's kernel and touches no page; who posts is gone at once."""
    with servant(lab) as s, servant(lab) as other:
        s.do(SEMAPHORE)
        s.move("n2")
        s.do("t = threading.Thread(target=libc.sem_wait, args=(semaphore,)); t.start()")
        lab.wait_for(lambda: s.ask("'futex' in open(f'/proc/self/task/{t.native_id}/wchan').read()"), "it sleeps")
        other.do(f"{SEMAPHORE}\nlibc.sem_post(semaphore); libc.sem_close(semaphore)")
        assert s.ask("t.join()") is None


@pytest.mark.thorough
def test_robust_mutexes_stay_locked(lab: Any, shm: str) -> None:
    """A child and a thread hold one each.  The originals that a move leaves behind end, and the kernel would mark them as abandoned."""
    with servant(lab) as s:
        s.do(f"{MAPS}\nname = '{shm}'\n{ROBUST}")
        for to in ("n2", "home", "n3"):
            s.move(to)
            lab.wait_for(lambda: not any(g.get("arriving") for g in lab.guests("n1")), "all memory has arrived")
        assert s.ask("[libc.pthread_mutex_trylock(m) for m in mutexes]") == [errno.EBUSY] * 2
        assert where(lab, s.pid) == "n3"
