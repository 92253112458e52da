"""A process changes after a move or checkpoint has inspected it, but before it is frozen."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, servant, where

SETUP = """
libc, V, L, SIZE = ctypes.CDLL(None), ctypes.c_void_p, ctypes.c_long, 8 << 20
libc.mmap.restype, libc.mmap.argtypes = V, [V, L, L, L, L, L]
PRIVATE, MAP_FIXED, MADV_WIPEONFORK, SYS_MSEAL = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, 0x10, 18, 462
at = libc.mmap(None, SIZE + 8192, 0, PRIVATE, -1, 0) + 4096  # the pages around it keep it from merging
def allocate():
    ctypes.memset(libc.mmap(at, SIZE, mmap.PROT_READ | mmap.PROT_WRITE, PRIVATE | MAP_FIXED, -1, 0), 7, SIZE)
def wipe_on_fork():
    assert not libc.madvise(V(at), L(SIZE), MADV_WIPEONFORK)
def in_child():
    if not (child := os.fork()):
        os._exit(ctypes.string_at(at, 1)[0])
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
def when_told(change):
    os.mkdir(f"{steps}/waiting")
    while os.path.exists(f"{steps}/waiting"):
        time.sleep(0.02)
    exec(change, globals())
    os.mkdir(f"{steps}/done")
import shutil, tempfile
steps = tempfile.mkdtemp()
allocate()
"""


@pytest.fixture
def guest(lab: LabUnderTest) -> Iterator[Servant]:
    """A process with enough memory for a post-copy."""
    with servant(lab) as s:
        s.do(SETUP)
        steps = s.ask("steps")
        yield s
    lab.run(HOME, ["rm", "-r", steps], check=True)


def migrate_during(faults: Faults, s: Servant, change: str, *how: str, source: str = HOME) -> subprocess.CompletedProcess[str]:
    """Run ``migrate``, and have the process execute ``change`` just before its freeze. A guest gets no input or signal then."""
    lab, steps = faults.lab, s.ask("steps")
    s.begin(f"when_told({change!r})")
    lab.wait_for(lab.path(HOME, f"{steps}/waiting").exists, "the process waits")
    with ThreadPoolExecutor(1) as background:
        faults.set(source, "before_freeze", "hang")
        move = background.submit(lab.run, HOME, ["migrate", str(s.pid), *(how or ["n2"])])
        try:
            faults.wait(source, "before_freeze")
            lab.path(HOME, f"{steps}/waiting").rmdir()
            lab.wait_for(lab.path(HOME, f"{steps}/done").exists, "the process has changed")
        finally:
            faults.clear(source, "before_freeze")
        s.answer()
        return move.result()


@pytest.mark.parametrize(
    ("before", "change", "seen"), [("", "wipe_on_fork()", 0), ("wipe_on_fork()", "allocate()", 7)], ids=["advised", "mapped again"]
)
def test_a_child_gets_the_right_memory(faults: Faults, guest: Servant, before: str, change: str, seen: int) -> None:
    guest.do(before)
    moved = migrate_during(faults, guest, change, "n2", "--mode", "post-copy")
    assert (moved.returncode, guest.ask("in_child()")) == (0, seen), moved


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["auto", "full"])
def test_a_seal_is_kept(faults: Faults, guest: Servant, mode: str) -> None:
    moved = migrate_during(faults, guest, "sealed = not libc.syscall(SYS_MSEAL, V(at), L(SIZE), L(0))", "n2", "--mode", mode)
    assert moved.returncode == 0, moved
    assert guest.ask("bool(libc.mprotect(V(at), L(SIZE), mmap.PROT_READ)) == sealed")  # mseal needs Linux 6.10


@pytest.mark.thorough
def test_a_protection_key_is_kept(faults: Faults, guest: Servant) -> None:
    """The key has the initial rights, so only its mapping reveals it. On a CPU without keys, the calls fail before and after."""
    protect = "libc.pkey_mprotect(V(at + SIZE), L(4096), 0, key)"
    moved = migrate_during(faults, guest, f"key = max(1, libc.pkey_alloc(0, 1)); was = {protect}")
    assert moved.returncode == 0, moved
    assert guest.ask(f"{protect} == was")


@pytest.mark.thorough
def test_a_move_from_a_host_is_retried_with_the_new_flags(faults: Faults, guest: Servant) -> None:
    guest.move("n3")
    moved = migrate_during(faults, guest, "wipe_on_fork()", source="n3")
    assert (moved.returncode, guest.ask("in_child()")) == (0, 0), moved


@pytest.mark.thorough
@pytest.mark.parametrize("source", [HOME, "n3"])
@pytest.mark.parametrize("kind", ["SOCK_DGRAM", "SOCK_STREAM"])
def test_a_new_connection_to_a_service_moves_along(lab: LabUnderTest, faults: Faults, guest: Servant, source: str, kind: str) -> None:
    """As syslog(3) and a lookup in SSSD make one."""
    path = guest.ask("steps + '/service'")
    with servant(lab) as service:
        service.do(f"s = socket.socket(socket.AF_UNIX, socket.{kind}); s.bind({path!r}); s.type == socket.SOCK_STREAM and s.listen()")
        if source != HOME:
            guest.move(source)
        service.begin("bool(c := s.accept()[0] if s.type == socket.SOCK_STREAM else s)")
        moved = migrate_during(faults, guest, f"c = socket.socket(socket.AF_UNIX, socket.{kind}); c.connect({path!r})", source=source)
        service.answer()
        assert (moved.returncode, where(lab, guest.pid)) == (0, "n2"), moved
        guest.do("c.send(b'line')")
        assert service.ask("c.recv(9)") == b"line"


@pytest.mark.thorough
def test_no_checkpoint_is_kept_with_outdated_flags(lab: LabUnderTest, faults: Faults, guest: Servant) -> None:
    guest.move("n2")
    lab.run(HOME, ["migrate", str(guest.pid), "--checkpoint"], check=True)
    saved = migrate_during(faults, guest, "wipe_on_fork()", "--checkpoint", source="n2")
    assert "attributes of its memory" in saved.stderr, saved
    lab.run(HOME, ["migrate", str(guest.pid), "--checkpoint"], check=True)
    assert (guest.ask("in_child()"), guest.end()) == (0, 0)


@pytest.mark.thorough
def test_direct_aio_is_refused(lab: LabUnderTest, faults: Faults, guest: Servant) -> None:
    change = "libc.syscall(206, 4, ctypes.byref(L(0))); os.open('/usr/bin/env', os.O_RDONLY | os.O_DIRECT)"  # io_setup
    moved = migrate_during(faults, guest, change)
    assert "has /usr/bin/env open for direct I/O" in moved.stderr and moved.returncode == 3, moved


@pytest.mark.thorough
def test_a_rebuilt_library_moves(faults: Faults, guest: Servant) -> None:
    load = "shutil.copy('/lib/x86_64-linux-gnu/{}.so.1', name); library = ctypes.CDLL(name)".format
    guest.do(f"import _ctypes; name = steps + '/library'; {load('libanl')}")
    moved = migrate_during(faults, guest, f"_ctypes.dlclose(library._handle); os.unlink(name); {load('libutil')}")
    assert moved.returncode == 0, moved


@pytest.mark.parametrize("source", [HOME, pytest.param("n3", marks=pytest.mark.thorough)])
def test_a_new_message_queue_prevents_the_move(lab: LabUnderTest, faults: Faults, guest: Servant, source: str) -> None:
    if source != HOME:
        guest.move(source)
    moved = migrate_during(faults, guest, "queue = libc.msgget(0, 0o600); libc.msgsnd(queue, (L * 2)(1), L(1), 0)", source=source)
    assert guest.ask("libc.msgctl(queue, 0, None)") == 0  # IPC_RMID
    assert "System V message queue" in moved.stderr and where(lab, guest.pid) != "n2", moved


def test_a_new_multicast_membership_prevents_the_move(faults: Faults, guest: Servant) -> None:
    guest.do("udp = socket.socket(type=socket.SOCK_DGRAM); udp.bind(('', 0)); group = socket.inet_aton('239.1.2.3') + bytes(4)")
    moved = migrate_during(faults, guest, "udp.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)")
    guest.do("udp.setsockopt(socket.IPPROTO_IP, socket.IP_DROP_MEMBERSHIP, group)")
    assert "multicast membership" in moved.stderr, moved


@pytest.mark.thorough
def test_the_flags_of_a_large_process_are_verified_too(faults: Faults, guest: Servant) -> None:
    guest.do("ballast = bytearray(b'x') * (1100 << 20)")
    moved = migrate_during(faults, guest, "wipe_on_fork()", "n2", "--mode", "post-copy")
    assert moved.returncode == 0, moved
    guest.do("del ballast")
    assert guest.ask("in_child()") == 0


LATE = {
    "SO_PEEK_OFF": "unix.setsockopt(socket.SOL_SOCKET, 42, 0)",
    "offers a unix socket": "unix.bind(steps + '/socket'); unix.listen()",
    "locked the directory": "fcntl.flock(os.open(steps, 0), fcntl.LOCK_EX)",
    "has a lease": "fcntl.fcntl(os.open(steps + '/file', os.O_CREAT), fcntl.F_SETLEASE, fcntl.F_RDLCK)",
}


@pytest.mark.thorough
@pytest.mark.parametrize("reason", LATE)
def test_a_new_obstacle_at_a_descriptor_prevents_the_move(faults: Faults, guest: Servant, reason: str) -> None:
    guest.do("import fcntl; unix = socket.socket(socket.AF_UNIX)")
    moved = migrate_during(faults, guest, LATE[reason])
    assert reason in moved.stderr, moved


@pytest.mark.thorough
@pytest.mark.parametrize("source", [HOME, "n3"])
def test_the_answer_of_a_service_that_has_closed_meanwhile_arrives(lab: LabUnderTest, faults: Faults, guest: Servant, source: str) -> None:
    with servant(lab) as service, ThreadPoolExecutor(1) as background:
        service.do(f"s = socket.create_server('{guest.ask('steps')}/socket', family=socket.AF_UNIX)")
        guest.do("c = socket.socket(socket.AF_UNIX); c.connect(steps + '/socket')")
        service.do("c, _ = s.accept()")
        if source != HOME:
            guest.move(source)
        faults.set("n2", "before_prepare", "hang")
        move = background.submit(lab.run, HOME, f"migrate {guest.pid} n2")
        try:
            faults.wait("n2", "before_prepare")
            service.do("c.send(b'answer'); c.close()")
            guest.do("p = select.poll(); p.register(c, 0); p.poll()")
        finally:
            faults.clear("n2", "before_prepare")
        moved = move.result()
        assert where(lab, guest.pid) == "n2", moved
        assert guest.ask("c.recv(9), c.recv(9)") == (b"answer", b"")


ADOPT = """
libc.prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
r, w = os.pipe()
if not (leader := os.fork()):
    os.setsid()
    os.write(w, b"%d" % adopted) if (adopted := os.fork()) else time.sleep(1000)
    os._exit(0)
adopted = int(os.read(r, 99))
os.waitid(os.P_PID, leader, os.WEXITED | os.WNOWAIT)
"""


@pytest.mark.thorough
def test_a_child_from_another_session_stays_its_child(faults: Faults, guest: Servant) -> None:
    moved = migrate_during(faults, guest, ADOPT)
    assert moved.returncode and "cannot inherit from its parent" in moved.stderr, moved
    assert guest.ask("os.kill(adopted, 9), os.waitpid(adopted, 0)[1]") == (None, 9)
