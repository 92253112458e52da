"""State that CRIU would lose without an error. It moves with the process, or the move fails and leaves it intact."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import migrate, servant

pytestmark = pytest.mark.thorough

DATAGRAMS = "a, b = socket.socketpair(type=socket.SOCK_DGRAM); [a.send(m) for m in (b'first', b'', b'last')]"
CORKED = """
a, b = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
b.bind(('127.0.0.1', 0)); a.connect(b.getsockname()); a.send(b'head', socket.MSG_MORE)
"""
URGENT = "a, b = socket.socketpair(); a.send(b'ab'); a.send(b'!', socket.MSG_OOB)"
NAMED = """
import tempfile
a, b, c = (socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(3))
d = tempfile.mkdtemp()
[s.bind(f'{d}/{name}') for name, s in zip('abc', (a, b, c))]; a.connect(f'{d}/b'); c.sendto(b'from c', f'{d}/b')
"""
CREDENTIALS = "a, b = socket.socketpair(); b.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1); a.send(b'me')"
TRAP = "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTRAP}); os.kill(os.getpid(), signal.SIGTRAP)"
THREADS_SIGCHLD = """
import threading, concurrent.futures
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
thread = concurrent.futures.ThreadPoolExecutor(1)
signal.pthread_kill(thread.submit(threading.get_ident).result(), signal.SIGCHLD)
"""
PASSING = {
    "a pending SIGTRAP": (TRAP, "signal.sigtimedwait({signal.SIGTRAP}, 0).si_signo", 5),
    "a pending SIGCHLD": (THREADS_SIGCHLD, "thread.submit(signal.sigtimedwait, {signal.SIGCHLD}, 0).result().si_signo", 17),
    "a message with credentials or a timestamp": (CREDENTIALS, "b.recv(9)", b"me"),
    "a datagram from a named socket": (NAMED, "os.path.basename(b.recvfrom(9)[1])", "c"),
    "an empty datagram": (DATAGRAMS, "[b.recv(9) for _ in range(3)]", [b"first", b"", b"last"]),
    "an incomplete datagram": (CORKED, "a.send(b'tail') and b.recv(99)", b"headtail"),
    "out-of-band data": (URGENT, "b.recv(9, socket.MSG_OOB), b.recv(9)", (b"!", b"ab")),
    "a count of 2^32": ("e = os.eventfd(0); os.eventfd_write(e, 2**40 + 3)", "os.eventfd_read(e)", 2**40 + 3),
}


@pytest.mark.parametrize("what", PASSING)
def test_a_move_fails_until_it_has_passed(lab: LabUnderTest, what: str) -> None:
    create, read, result = PASSING[what]
    with servant(lab) as s:
        s.do(f"import socket\n{create}")
        moved = lab.run(HOME, ["migrate", "--own-sockets", str(s.pid), "n2"])
        assert moved.returncode == 4 and what in moved.stderr, moved
        assert s.ask(read) == result
        lab.run(HOME, ["migrate", "--own-sockets", str(s.pid), "n2"], check=True)
        assert s.end() == 0


def test_a_return_home_loses_only_the_empty_datagram_and_warns(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(f"import socket\n{DATAGRAMS}")
        s.move("home")
        assert s.ask("b.recv(9), b.recv(9)") == (b"first", b"last")
        s.end()
        assert "an empty datagram" in s.last_words()


def test_no_checkpoint_is_taken_that_has_no_room_for_the_descriptors_of_criu(lab: LabUnderTest) -> None:
    """Valgrind keeps its own descriptors just below the limit."""
    with servant(lab) as s:
        s.move("n2")
        s.do("import resource; most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]")
        s.do("resource.setrlimit(resource.RLIMIT_NOFILE, (most, most)); top = os.dup2(os.open('/dev/null', 0), most - 1)")
        saved = lab.run(HOME, ["migrate", "--checkpoint", str(s.pid)])
        if saved.returncode:
            assert "CRIU cannot restore descriptors above" in saved.stderr
            s.do("os.close(top)")
            lab.run(HOME, ["migrate", "--checkpoint", str(s.pid)], check=True)
        s.move("n3")  # if CRIU may raise its limit, this shows that the checkpoint can be restored
        assert s.end() == 0


def test_sigtrap_stays_ignored_after_a_rollback_and_a_checkpoint(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(f"signal.signal(signal.SIGTRAP, signal.SIG_IGN)\n{THREADS_SIGCHLD}")
        assert lab.run(HOME, ["migrate", str(s.pid), "n2"]).returncode == 4
        s.do("signal.raise_signal(signal.SIGTRAP); thread.submit(signal.sigwait, {signal.SIGCHLD}).result()")
        s.move("n2")
        lab.run(HOME, ["migrate", str(s.pid), "--checkpoint"], check=True)
        s.do("signal.raise_signal(signal.SIGTRAP)")
        assert s.end() == 0


def test_a_pipe_that_has_lost_its_reader_keeps_its_data(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do("r, w = os.pipe(); os.write(w, b'kept'); os.close(r)")
        s.move("n3")
        assert s.ask("os.read(os.open(f'/proc/self/fd/{w}', os.O_RDONLY | os.O_NONBLOCK), 9)") == b"kept"
        assert s.end() == 0


SERVER = """
import socket, struct, tempfile
server, waiting = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
server.bind(name := tempfile.mkdtemp() + '/socket'), server.listen(), waiting.connect(name)
def peer(s):
    return struct.unpack('3i', s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
"""


def test_a_unix_server_and_its_clients_see_each_others_user(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(SERVER)
        for to in ("n2", "home"):
            lab.run(HOME, ["migrate", "--own-sockets", str(s.pid), to], check=True)
            s.do("accepted = server.accept()[0]; waiting = socket.socket(socket.AF_UNIX); waiting.connect(name)")
            assert s.ask("peer(accepted), peer(waiting)") == s.ask("((os.getpid(), os.geteuid(), os.getegid()),) * 2")


TYPIST = """
import termios
master, slave = os.openpty()
modes = termios.tcgetattr(slave)
modes[3] &= ~termios.ECHO
termios.tcsetattr(slave, termios.TCSANOW, modes)
os.write(master, b''.join(b'line %d\\r' % n for n in range(1200)))
"""


def test_a_terminal_keeps_the_input_that_its_line_discipline_has_no_room_for(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(TYPIST)
        for to in ("n2", "home"):
            s.move(to)
        assert s.ask("[os.read(slave, 99) for _ in range(1200)]") == [b"line %d\n" % n for n in range(1200)]
        assert s.end() == 0


WORKER = """
import ctypes, os, signal, sys
os.unlink(sys.executable)
c = ctypes.CDLL(None)
c.mmap.restype, c.mmap.argtypes = ctypes.c_long, [ctypes.c_long] * 6
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
open(name := sys.executable + '.data', 'wb').write(b'a' * 4096 + b'b' * 4096)
pid, fd = os.fork(), os.open(name, os.O_RDONLY)
at = c.mmap(1 << 32, 4096, 1, 0x12, fd, 0 if pid else 4096)
os.close(fd), os.write(1, b'.'), signal.sigwait({signal.SIGUSR1})
if pid:
    os.kill(pid, signal.SIGUSR1), os.wait()
os.write(1, ctypes.string_at(at, 1))
"""


def test_a_worker_of_a_deleted_program_keeps_its_part_of_a_file(lab: LabUnderTest) -> None:
    pid = lab.spawn(HOME, ["sh", "-ec", 'cp /usr/bin/python3 /var/tmp/worker$$; exec /var/tmp/worker$$ -Sc "$0"', WORKER], 1000)
    lab.wait_for(lambda: lab.output(HOME, pid) == "..", "both have mapped their parts")
    for to in ("n2", "n3", "home"):
        migrate(lab, pid, to)
    lab.run(HOME, ["kill", "-USR1", str(pid)], check=True)
    lab.wait_for(lambda: len(lab.output(HOME, pid)) >= 4, "both have read")
    assert lab.output(HOME, pid) == "..ba"


WRAPPED = """
import select
epoll, (r, w), (ready, done) = select.epoll(), os.pipe(), os.pipe()
epoll.register(r, select.EPOLLIN)
if not (child := os.fork()):
    os.dup2(os.pipe()[0], r), os.write(done, b'.'), time.sleep(1000)
os.read(ready, 1)
"""


def test_an_epoll_is_not_restored_with_the_descriptors_of_a_child(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    lab.run(HOME, ["sh", "-c", "echo 9000 > /proc/sys/kernel/ns_last_pid"], check=True)
    with servant(lab) as s:
        lab.run(HOME, ["sh", "-c", "echo 5000 > /proc/sys/kernel/ns_last_pid"], check=True)
        s.do(WRAPPED)
        assert s.ask("child") < s.pid
        moved = lab.run(HOME, ["migrate", str(s.pid), "n2"])
        assert moved.returncode == 4 and "shares an epoll descriptor" in moved.stderr, moved
        s.do("os.kill(child, 9), os.waitpid(child, 0)")
        s.move("n2")
        assert s.ask("os.write(w, b'x') and epoll.poll(0) == [(r, select.EPOLLIN)]")


LAUNCHER = """
import threading
(ready, done), children, memory = os.pipe(), [], bytearray(b'x') * (256 << 20)
def launch():
    if not (pid := os.fork()):
        ctypes.CDLL(None).prctl(1, 9), os.write(done, b'.'), time.sleep(1000)  # PR_SET_PDEATHSIG
    children.append(pid), time.sleep(1000)
threading.Thread(target=launch, daemon=True).start()
os.read(ready, 1)
"""


def test_a_child_of_another_thread_gets_no_death_signal_when_its_parent_leaves_home(lab: LabUnderTest) -> None:
    """The exec that makes the original a deputy ends its other threads, while the child's original still has memory to send."""
    with servant(lab) as s:
        s.do(LAUNCHER)
        assert migrate(lab, s.pid, "n2", mode="post-copy")["mode"] == "post-copy"
        s.move("n3")
        assert s.ask("os.waitpid(children[0], os.WNOHANG)") == (0, 0)


def test_a_timer_of_the_original_does_not_end_the_transfer_of_memory(lab: LabUnderTest, faults: Faults) -> None:
    """The original's alarm is still armed when the copy cancels it, and its default action is not stopped by the freezer."""
    with servant(lab) as s:
        s.move("n2")
        s.do("import signal; memory = bytearray(os.urandom(1 << 20)) * 64")
        (original,) = lab.run("n2", ["pgrep", "-nu", "1000", "python"], check=True).stdout.split()
        faults.set("n3", "mid_postcopy", "hang")
        assert migrate(lab, s.pid, "n3", mode="post-copy")["mode"] == "post-copy"
        faults.wait("n3", "mid_postcopy")
        lab.wait_for(lambda: "SigBlk:\tffff" in lab.run("n2", ["cat", f"/proc/{original}/status"]).stdout, "the move is concluded")
        lab.run("n2", ["kill", "-ALRM", original], check=True)
        faults.clear("n3", "mid_postcopy")
        assert s.ask("memory[: 1 << 20] * 64 == memory")
        assert s.end() == 0


def test_a_return_home_with_data_and_an_unread_reset_warns(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do("import socket; a, b = socket.socketpair(); a.send(b'unread'); b.send(b'answer'); b.close()")
        s.move("home")
        assert s.ask("a.recv(9), a.recv(9)") == (b"answer", b"")
        s.end()
        assert "an unread error (ECONNRESET)" in s.last_words()


def test_no_checkpoint_has_two_epoll_entries_for_one_descriptor(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do("import select; epoll, (r, w) = select.epoll(), os.pipe(); epoll.register(r), epoll.register(os.dup(r)), os.close(r)")
        saved = lab.run(HOME, ["migrate", str(s.pid), "--checkpoint"])
        assert saved.returncode and "watches a file twice" in saved.stderr, saved
        assert s.end() == 0


def test_a_rollback_from_home_is_not_taken_for_another_writer_of_its_output(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as s:
        s.move("n2")
        faults.set("n2", "before_commit", "fail")
        assert lab.run(HOME, ["migrate", str(s.pid), "home"]).returncode == 4
        assert (s.ask("0"), s.end(), s.last_words()) == (0, 0, "")


def test_a_restored_zombie_does_not_make_its_tree_privileged(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do("child = os.fork() or os._exit(7); os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)")
        s.move("n2")
        s.move("n3")
        assert (s.ask("os.waitpid(child, 0)[1]"), s.end()) == (7 << 8, 0)
