"""/dev/shm is home's on every node: closed files, named semaphores and shared memory, and who else may use them."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from typing import Any

import pytest

from mig.errors import MigError
from tests.support.lab.helpers import GUESTS, Servant, servant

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


@pytest.mark.thorough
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


@pytest.mark.thorough
def test_unlinked_files_with_long_inode_numbers_stay_what_they_are(lab: Any, shm: str) -> None:
    """A host shows one of two files that have the same number with more than the 32 bits that CRIU remembers.  Each is open twice."""
    names = [f"{shm}/{directory}" for directory in "ab"]
    lab.run("n1", "; ".join(f"mkdir -p {name}; mount -t tmpfs -o mode=1777 tmpfs {name}" for name in names), check=True)
    try:
        with servant(lab) as s:
            s.move("n2")
            s.do(f"names = [name + '/file' for name in {names}]; pairs = [(open(n, 'wb', 0), open(n, 'rb', 0)) for n in names]")
            s.do("for name in names: os.unlink(name)")
            s.move("n3")
            s.do("for n, (writer, _) in enumerate(pairs): writer.write(b'%d' % n)")
            assert s.ask("[reader.read() for _, reader in pairs]") == [b"0", b"1"]
    finally:
        lab.run("n1", ["umount", "--lazy", *names], check=True)


@pytest.mark.thorough
def test_unlinked_memory_that_home_holds_too_stays_one(lab: Any, shm: str) -> None:
    """The guest may not take a copy to another host, and comes home to the original."""
    with servant(lab) as s, servant(lab) as other:
        s.move("n2")
        for who in (other, s):
            who.do(f"{MAPS}\nmemory = mapped('{shm}')")
        other.do(f"os.unlink('{shm}'); memory.value = b'from home'")
        assert f"shares the deleted file {shm} with python3 ({other.pid})" in refusal(lab, s.pid, "n3")
        assert s.ask("memory.value") == b"from home"
        s.do("memory.value = b'and back'")
        assert other.ask("memory.value") == b"and back"


@pytest.mark.thorough
def test_a_job_with_checkpoints_comes_home_to_share_memory(lab: Any, shm: str) -> None:
    """Its cell at home is no nearer to home's memory than one on a host."""
    with servant(lab) as s, servant(lab) as other:
        s.do(f"{MAPS}\nmemory = mapped('{shm}')")
        lab.run("n1", ["migrate", str(s.pid), "--checkpoint"], 1000, check=True)
        other.do(f"{MAPS}\nmemory = mapped('{shm}'); memory.value = b'from home'")
        assert s.ask("memory.value") == b"from home"
        s.do("memory.value = b'and back'")
        assert other.ask("memory.value") == b"and back"
        lab.wait_for(lambda: any("no checkpoints" in e["reason"] for e in lab.events("n1", kind="move", pid=s.pid)), "its user is told")


@pytest.mark.thorough
def test_a_guest_whose_mapping_is_not_stored_does_not_succeed(lab: Any, shm: str) -> None:
    """It calls neither msync nor close.  At home it would have got SIGBUS."""
    lab.run("n1", f"mkdir {shm}; mount -t tmpfs -o size=64k,mode=1777 tmpfs {shm}", check=True)
    try:
        with servant(lab) as s:
            s.move("n2")
            s.do(f"{MAPS}\nmemory = mapped('{shm}/file', 1 << 17); memory.raw = b'x' * len(memory)")
            assert s.end() == os.EX_IOERR
        lab.wait_for(lambda: any(f"{shm}/file" in e["error"] for e in lab.events("n1", kind="error", pid=s.pid)), "the file is named")
    finally:
        lab.run("n1", ["umount", "--lazy", shm], check=True)
