"""Locks of a guest exclude whom they exclude at home, wherever it is, and while it is on its way."""

from __future__ import annotations

import fcntl
from typing import Any

import pytest

from tests.support.lab.helpers import USERS, servant
from tests.support.lab.split import child, parent

ROUND = ("n2", "n3", "home", "n2", "home")
WHOLE = "struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 0, 0, 0)"
HOLD = {
    "flock": "fcntl.flock({0}, fcntl.LOCK_EX)",
    "record": "fcntl.lockf({0}, fcntl.LOCK_EX)",
    "mapped": "fcntl.lockf({0}, fcntl.LOCK_EX)",
    "range": "fcntl.lockf({0}, fcntl.LOCK_EX, 5, 10)",
    "description": f"fcntl.fcntl({{0}}, 37, {WHOLE})",
}
"""By the name of the file that is locked."""
WAIT = "import fcntl, os, struct; f = open('/tmp/lock/{0}', 'r+'); {1}; open('/tmp/lock/{0}-got', 'w')"


def asks(lab: Any, pid: int) -> bool:
    """Whether it waits for a lock."""
    return lab.path("n1", f"/proc/{pid}/syscall").read_text().partition(" ")[0] in ("72", "73")  # fcntl, flock


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.thorough
def test_who_waits_at_home_gets_nothing_on_the_way(lab: Any, uid: int) -> None:
    lab.run("n1", f"rm -rf /tmp/lock; install -d -m 777 /tmp/lock; cd /tmp/lock; touch {' '.join(HOLD)}; chmod 666 *", check=True)
    with servant(lab, uid) as s:
        s.do("import fcntl, struct")
        for name, hold in HOLD.items():
            s.do(f"{name} = open('/tmp/lock/{name}', 'r+'); " + hold.format(name))
        s.do("mapped.truncate(4096); memory = mmap.mmap(mapped.fileno(), 4096, mmap.MAP_PRIVATE)")
        for name, hold in HOLD.items():
            pid = lab.spawn("n1", ["python3", "-S", "-c", WAIT.format(name, hold.format("f").replace("37", "38"))])
            lab.wait_for(lambda pid=pid: asks(lab, pid))
        for to in ROUND:
            s.move(to)
            assert lab.run("n1", "ls /tmp/lock | grep got").stdout == "", f"when the guest went to {to}"
        for name in HOLD:
            assert not lab.path("n1", f"/tmp/lock/{name}-got").exists()
            s.do(f"{name}.close()")
            lab.wait_for(lambda name=name: lab.path("n1", f"/tmp/lock/{name}-got").exists())


def test_back_at_home_it_is_named_as_the_owner_of_its_flocks(lab: Any) -> None:
    lab.run("n1", "rm -rf /tmp/lock; install -d -m 777 /tmp/lock", check=True)
    with servant(lab, 1000) as s:
        s.do("import fcntl; files = [open(f'/tmp/lock/{name}', 'w') for name in ('shared', 'exclusive')]")
        s.do("fcntl.flock(files[0], fcntl.LOCK_SH); fcntl.flock(files[1], fcntl.LOCK_EX)")
        s.move("n2")
        s.move("home")
        shown = s.ask("[line.split()[4:6] for f in files for line in open(f'/proc/self/fdinfo/{f.fileno()}') if line.startswith('lock:')]")
        assert shown == [["READ", str(s.pid)], ["WRITE", str(s.pid)]]
        assert lab.run("n1", "flock -n /tmp/lock/shared true || flock -sn /tmp/lock/exclusive true").returncode == 1
        s.do("for f in files: f.close()")
        lab.run("n1", "flock /tmp/lock/shared flock /tmp/lock/exclusive true", check=True)


TWO = """
mine = open("/tmp/lock/own", "w")
fcntl.lockf(mine, fcntl.LOCK_EX)
child = os.fork()
if not child:
    fcntl.lockf(open("/tmp/lock/own", "r+"), fcntl.LOCK_EX)
    open("/tmp/lock/got", "w")
    os._exit(0)
"""


@pytest.mark.thorough
def test_a_process_of_the_guest_waits_for_another(lab: Any) -> None:
    lab.run("n1", "rm -rf /tmp/lock; install -d -m 777 /tmp/lock", check=True)
    got = lab.path("n1", "/tmp/lock/got")
    with servant(lab, 1000) as s:
        s.do(TWO)
        for to in ROUND:
            s.move(to)
            assert not got.exists(), f"it got the lock on the way to {to}"
        s.do("mine.close(); os.waitpid(child, 0)")
        assert got.exists()


def test_a_lock_goes_on_while_somebody_at_home_has_the_open_file(lab: Any) -> None:
    """``flock FILE sh -c 'job; more'``: the job is moved, and the lock is not its own."""
    lab.run("n1", "rm -rf /tmp/lock; install -d -m 777 /tmp/lock", check=True)
    script = "sleep 1000 & echo $! > pid; wait; touch ended; while [ ! -e go ]; do sleep 0.05; done"
    outer = lab.spawn("n1", f"cd /tmp/lock; flock file sh -c '{script}'")
    pid = lab.path("n1", "/tmp/lock/pid")
    lab.wait_for(lambda: pid.exists() and pid.read_text())
    assert lab.run("n1", f"migrate {pid.read_text().strip()} n2").returncode == 0
    taken = "flock -n /tmp/lock/file true"
    assert lab.run("n1", taken).returncode == 1
    lab.run("n1", f"kill {pid.read_text().strip()}", check=True)
    lab.wait_for(lambda: lab.path("n1", "/tmp/lock/ended").exists())
    assert lab.run("n1", taken).returncode == 1, "the shell has it still"
    lab.run("n1", "touch /tmp/lock/go", check=True)
    lab.wait_for(lambda: not lab.alive("n1", outer))
    assert lab.run("n1", taken).returncode == 0


@pytest.mark.parametrize("moves", [["n2"], pytest.param(["n2", "home"], marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_a_reader_that_waits_for_a_part_of_a_write_lock_prevents_the_move(lab: Any, moves: list[str]) -> None:
    """A record lock changes owner in two parts, each of which is a read lock for a moment."""
    lab.run("n1", "rm -rf /tmp/lock; install -d -m 777 /tmp/lock; install -m 666 /dev/null /tmp/lock/db", check=True)
    with servant(lab) as s:
        s.do("import fcntl; db = open('/tmp/lock/db', 'r+'); fcntl.lockf(db, fcntl.LOCK_EX)")
        for to in moves[:-1]:
            s.move(to)
        reader = lab.spawn("n1", ["python3", "-S", "-c", WAIT.format("db", "fcntl.lockf(f, fcntl.LOCK_SH, 10, 100)")])
        lab.wait_for(lambda: f" {reader} " in lab.path("n1", "/proc/locks").read_text())
        r = lab.run("n1", ["migrate", str(s.pid), moves[-1]], 1000)
        assert not lab.path("n1", "/tmp/lock/db-got").exists()
        assert r.returncode == 4 and "waits for a part of its write lock on /tmp/lock/db" in r.stderr
        s.do("fcntl.lockf(db, fcntl.LOCK_UN)")
        lab.wait_for(lab.path("n1", "/tmp/lock/db-got").exists)
        s.move(moves[-1])


CHILD_LOCKS = """
import fcntl, struct, tempfile
os.ftruncate(fd := {file}, 4096)
ready, end = os.pipe(), os.pipe()
if not os.fork():
    os.close(end[1])
    memory = mmap.mmap(fd, 4096)
    fcntl.lockf(fd, fcntl.LOCK_EX, 3)
    os.write(ready[1], b"x"), os.read(end[0], 1), os._exit(0)
os.read(ready[0], 1)
def is_locked(): return fcntl.fcntl(fd, fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 1, 0))[0] == fcntl.F_WRLCK
"""
FILES = {
    "named": "tempfile.mkstemp(dir='/var/tmp')[0]",
    "memfd": "os.memfd_create('locked')",
    "deleted": "os.unlink((made := tempfile.mkstemp(dir='/var/tmp'))[1]) or made[0]",
    "shm": "os.unlink((made := tempfile.mkstemp(dir='/dev/shm'))[1]) or made[0]",
}


@pytest.mark.parametrize("file", FILES)
@pytest.mark.thorough
def test_a_child_keeps_its_lock_on_an_inherited_file_that_it_maps(lab: Any, file: str) -> None:
    """CRIU omits such a lock, and closes another descriptor of the file after it has restored the locks."""
    with servant(lab, 1000) as s:
        s.do(CHILD_LOCKS.format(file=FILES[file]))
        for to in ROUND[:4]:
            s.move(to)
            assert s.ask("is_locked()"), f"after the move to {to}"


@pytest.mark.thorough
def test_a_lock_that_only_a_mapping_holds_prevents_the_move(lab: Any) -> None:
    lab.run("n1", "echo > /dev/shm/kept", 1000, check=True)  # on an overlay, a mapping does not keep the lock
    with servant(lab, 1000) as s:
        s.do("import ctypes, fcntl; libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p")
        for to in ("n2", "n3"):
            s.do("with open('/dev/shm/kept') as f: fcntl.flock(f, fcntl.LOCK_EX); at = libc.mmap(None, 1, 1, 2, f.fileno(), None)")
            r = lab.run("n1", ["migrate", str(s.pid), to], 1000)
            assert r.returncode == 4 and "it has closed /dev/shm/kept" in r.stderr
            assert lab.run("n1", "flock -n 0 < /dev/shm/kept").returncode == 1
            s.do("libc.munmap(ctypes.c_void_p(at), 1)")
            s.move(to)
    lab.run("n1", "rm /dev/shm/kept", check=True)


@pytest.mark.parametrize("kind", ["flock", "description"])
@pytest.mark.thorough
def test_a_second_descriptor_does_not_hide_the_lock_of_a_mapping(lab: Any, kind: str) -> None:
    with servant(lab, 1000) as s:
        s.do("import ctypes, fcntl, struct, tempfile; libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p")
        s.do("second = tempfile.NamedTemporaryFile(dir='/dev/shm')")
        s.move("n2")
        for to in ("home", "n3"):
            s.do(f"with open(second.name, 'r+') as f: {HOLD[kind].format('f')}; at = libc.mmap(None, 1, 1, 2, f.fileno(), None)")
            r = lab.run("n1", ["migrate", str(s.pid), to], 1000)
            assert r.returncode == 4 and f"it has closed {s.ask('second.name')}" in r.stderr, to
            s.do("libc.munmap(ctypes.c_void_p(at), 1)")
            s.move(to)
        s.do("second.close()")


@pytest.mark.long
def test_hundreds_of_locks_move_without_a_warning(lab: Any) -> None:
    with servant(lab, 1000) as s:
        s.do("import fcntl, tempfile; files = [tempfile.NamedTemporaryFile() for _ in range(401)]")
        s.do("for n, f in enumerate(files[1:]): (fcntl.lockf if n % 2 else fcntl.flock)(f, fcntl.LOCK_EX if n % 5 else fcntl.LOCK_SH)")
        s.do("for n in range(400): fcntl.lockf(files[0], fcntl.LOCK_EX, 2, 3 * n)")
        for to in ROUND[:3]:
            s.move(to)
        assert s.ask("sum(open(f'/proc/self/fdinfo/{f.fileno()}').read().count('lock:') for f in files)") == 800
        assert s.end() == 0 and "lock" not in s.last_words()


KEEP = """
import ctypes, fcntl, tempfile
libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p
def keep(fd): at = libc.mmap(None, 1, 1, 1, fd, None); os.close(fd); return at
"""


@pytest.mark.parametrize("file", ["memfd", "shm"])
@pytest.mark.thorough
def test_the_lock_of_a_mapping_of_memory_prevents_a_move_from_a_host(lab: Any, file: str) -> None:
    with servant(lab, 1000) as s:
        s.do(KEEP + f"os.ftruncate(fd := {FILES[file]}, 4096)")
        s.move("n2")
        s.do("fcntl.flock(fd, fcntl.LOCK_EX); at = keep(fd)")
        r = lab.run("n1", ["migrate", str(s.pid), "n3"], 1000)
        assert r.returncode == 4 and "it has closed" in r.stderr
        s.do("libc.munmap(ctypes.c_void_p(at), 1)")
        s.move("n3")


@pytest.mark.parametrize(("closes", "before"), [(True, ()), (True, ("n2", "home")), (False, ())])
@pytest.mark.thorough
def test_a_flock_that_a_container_hides_causes_a_warning(lab: Any, closes: bool, before: tuple[str, ...]) -> None:
    with servant(lab, 1000) as s:
        for to in before:
            s.move(to)
        s.do(KEEP + "file = tempfile.NamedTemporaryFile(dir='/dev/shm'); fd = os.open(file.name, os.O_RDONLY)")
        s.do(f"os.set_inheritable(fd, True); assert not os.system(f'flock {{fd}}'); keep(fd if {closes} else os.dup(fd))")
        s.move("n2")
        assert s.end() == 0 and ("if its mapping holds that lock" in s.last_words()) == closes


@pytest.mark.thorough
def test_a_child_whose_mapping_holds_a_lock_is_not_split_off(lab: Any) -> None:
    lab.run("n1", "echo > /dev/shm/part", 1000, check=True)
    with parent(lab) as s:
        lock = "fcntl.flock(fd := os.open('/dev/shm/part', 0), fcntl.LOCK_EX); libc.mmap(None, 1, 1, 2, fd, None); os.close(fd)"
        r = lab.run("n1", ["migrate", str(child(lab, s, KEEP + lock)), "n3"], 1000)
        assert r.returncode and "maps /dev/shm/part, on which the guest holds a lock" in r.stderr
    lab.run("n1", "rm /dev/shm/part", check=True)


def test_the_holder_of_a_lock_at_home_is_not_reported_as_process_0(lab: Any) -> None:
    """Programs take that for no lock, or signal their own process group with it."""
    with servant(lab, 1000) as s:
        s.do(f"import fcntl, struct; f = open('/tmp/holder-{s.pid}', 'w')")
        s.move("n2")
        with lab.path("n1", f"/tmp/holder-{s.pid}").open("r+") as held:
            fcntl.lockf(held, fcntl.LOCK_EX)
            assert s.ask(f"struct.unpack('hhqqi4x', fcntl.fcntl(f, fcntl.F_GETLK, {WHOLE}))") == (fcntl.F_WRLCK, 0, 0, 0, 1)
        s.do("os.unlink(f.name)")


@pytest.mark.parametrize(
    ("kind", "then", "warns"), [("flock", "f.close()", True), ("description", "f.close()", True), ("flock", "unmap(); f.close()", False)]
)
@pytest.mark.thorough
def test_a_lock_that_a_mapping_from_before_a_move_would_keep_causes_a_warning(lab: Any, kind: str, then: str, warns: bool) -> None:
    with servant(lab, 1000) as s:
        s.do(KEEP + f"import struct; f = open('/tmp/kept-{s.pid}', 'w+'); {HOLD[kind].format('f')}; at = keep(os.dup(f.fileno()))")
        s.do("def unmap(): libc.munmap(ctypes.c_void_p(at), 1)")
        s.move("n2")
        s.do(f"{then}; import time; time.sleep(1); os.unlink(f.name)")
        assert s.end() == 0 and ("its mapping would have kept" in s.last_words()) == warns


def test_programs_at_home_see_a_process_as_the_holder_of_its_record_lock(lab: Any) -> None:
    """They may signal it, and kill(-1) would reach all their user's processes."""
    with servant(lab, 1000) as s:
        s.do(f"import fcntl; f = open('/tmp/holder-{s.pid}', 'w+'); fcntl.lockf(f, fcntl.LOCK_EX)")
        ask = f"struct.unpack('hhqqi4x', fcntl.fcntl(open('/tmp/holder-{s.pid}'), fcntl.F_GETLK, {WHOLE}))[-1]"
        for to, name in (("n2", "mig-fileserver"), ("home", "python")):
            s.move(to)
            command = ["python3", "-Sc", f"import fcntl, struct; print(open('/proc/%d/comm' % {ask}).read())"]
            lab.wait_for(lambda command=command, name=name: lab.run("n1", command, 1000).stdout.startswith(name))
        s.do("os.unlink(f.name)")


@pytest.mark.parametrize(
    ("file", "moves", "kind", "then", "warns"),
    [
        ("memfd", ["n2"], "description", "os.close(fd)", True),
        ("on tmpfs", ["n2", "home"], "flock", "os.close(fd)", True),
        ("on tmpfs", ["n2", "home"], "flock", "copy = os.dup(fd); os.close(fd); time.sleep(0.6); unmap(); os.close(copy)", False),
        ("memfd", ["n2"], "flock", "fcntl.flock(fd, fcntl.LOCK_UN); os.close(fd)", False),
        ("on tmpfs", ["n2", "home"], "", f"{HOLD['flock'].format('fd')}; os.close(fd)", True),
        ("memfd", ["n2"], "", f"{HOLD['description'].format('fd')}; os.close(fd)", True),
        ("on tmpfs", ["n2", "home"], "", "fcntl.lockf(fd, fcntl.LOCK_EX); os.close(fd)", False),
        ("on tmpfs", ["n2", "home"], "", "fcntl.flock(named, fcntl.LOCK_EX); fcntl.flock(named, fcntl.LOCK_UN); os.close(fd)", False),
    ],
)
@pytest.mark.thorough
def test_so_does_such_a_lock_on_a_local_file(lab: Any, file: str, moves: list[str], kind: str, then: str, warns: bool) -> None:
    opens = FILES.get(file, "os.open(named.name, os.O_RDWR)")
    with servant(lab, 1000) as s:
        s.do(KEEP + f"import struct, time; named = tempfile.NamedTemporaryFile(dir='/dev/shm'); os.ftruncate(fd := {opens}, 4096)")
        s.do(f"{HOLD.get(kind, 'pass').format('fd')}; at = keep(os.dup(fd))\ndef unmap(): libc.munmap(ctypes.c_void_p(at), 1)")
        for to in moves:
            s.move(to)
        s.do(f"{then}; time.sleep({0 if warns else 1})")
        if warns:
            lab.wait_for(lambda: [e for e in lab.events("n1", kind="error", pid=s.pid) if "would have kept" in e["reason"]], "the event")
        s.do("named.close()")
        assert s.end() == 0 and ("its mapping would have kept" in s.last_words()) == warns
