"""Workers of Python's process pools move while their parent stays at home."""

from __future__ import annotations

import signal
import time
from typing import Any

import pytest

from mig.errors import MigError
from tests.support.lab.helpers import migrate, servant, where
from tests.support.lab.pools import Pool, child_of

pytestmark = pytest.mark.thorough
OTHER_KINDS = ("pool-spawn", "pool-forkserver", "executor-fork", "executor-spawn", "executor-forkserver", "joblib", "joblib-arrays")
KINDS = ["pool-fork", *(pytest.param(kind, marks=pytest.mark.long) for kind in OTHER_KINDS)]


def state(lab: Any, node: str, pid: int) -> dict[str, Any]:
    """The state of a guest as this node's omdiscd has it."""
    return next((g for g in lab.ask(node, "guests", all=True)["guests"] if g["pid"] == pid), {})


def is_held(lab: Any, pid: int) -> bool:
    """Whether the guest on n2 stays in one ptrace stop for a while."""
    status = lab.path("n2", f"/proc/{lab.wait_for(lambda: state(lab, 'n2', pid).get('host_pid'))}/status")
    before = status.read_text()
    time.sleep(0.05)
    return "\nState:\tt" in before and before.rpartition("\nvoluntary")[2] == status.read_text().rpartition("\nvoluntary")[2]


@pytest.mark.parametrize("kind", KINDS)
def test_workers_move_out_on_home_and_out_again(lab: Any, kind: str) -> None:
    """One worker is away all the time, and the third stays."""
    pool = Pool(lab, kind)
    traveller, other, _ = pool.workers
    migrate(lab, other, "n3")
    for to in ("n2", "n3", "home", "n2"):
        migrate(lab, traveller, to)
        pool.wait_for_tasks(traveller, other)
    assert where(lab, traveller) == "n2"
    pool.finish()


@pytest.mark.long
def test_the_balancer_spreads_the_workers_of_an_unmodified_pool(lab: Any) -> None:
    pool = Pool(lab, "pool-fork", 0.5, prefix="mosrun --children")
    lab.let_move(True)
    lab.wait_for(lambda: {where(lab, pid) for pid in pool.workers} >= {"n2", "n3"}, "workers on both other nodes")
    pool.wait_for_tasks(*pool.workers)
    pool.finish()


def test_a_lock_excludes_threads_and_processes_on_all_nodes(lab: Any) -> None:
    """The counter is a token in a pipe that each side reads and writes, so a poll under the lock must find it."""
    shared = """
lock, (r, w), stop = mp.Lock(), mp.Pipe(False), mp.Event()
w.send(0)
def count(counts):
    while not stop.is_set():
        with lock:
            assert r.poll(0)
            w.send(r.recv() + 1)
        counts.append(1)
        time.sleep(0.002)
def begin():
    counts = []
    threads = [threading.Thread(target=count, args=(counts,)) for _ in range(2)]
    [t.start() for t in threads]
    return counts, threads
"""
    body = """
        counts, threads = begin()
        while not stop.is_set():
            until = len(counts) + 5
            while len(counts) < until and not stop.is_set(): time.sleep(0.01)
            say([os.uname().nodename, all(t.is_alive() for t in threads) or stop.is_set()])
        [t.join() for t in threads]
        say(len(counts))
    """
    with servant(lab) as s:
        child = child_of(s, shared, body)
        s.do("counts, threads = begin()")
        for to in ("n2", "n3"):
            migrate(lab, child, to)
            s.do("while theirs.poll(): assert heard()[1]")
            assert s.ask("heard()[1], heard()[1]") == (True, True)
        s.do("stop.set(); [t.join() for t in threads]\nwhile isinstance(theirs_count := heard(), list): assert theirs_count[1]")
        assert s.ask("r.recv() - len(counts) - theirs_count") == 0


def test_waits_end_as_at_home(lab: Any) -> None:
    """By a timeout, a signal handler and a post; an ignored signal, a stop and a move do not end them. A forked child can post too."""
    body = """
        go.acquire()
        began = time.monotonic()
        say((never.acquire(timeout=0.3), time.monotonic() - began >= 0.29))
        waiting = []
        def interrupt(*_):
            if waiting: raise waiting.pop()
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, 0.2, 0.2)
        try:
            waiting.append(KeyboardInterrupt), never.acquire()
        except KeyboardInterrupt:
            signal.signal(signal.SIGALRM, signal.SIG_IGN)
            say('interrupted')
        say(go.acquire(timeout=3600))
        if not (pid := os.fork()):
            never.release()
            os._exit(7)
        say((os.waitpid(pid, 0)[1] >> 8, subprocess.run('exit 3', shell=True).returncode))
    """
    with servant(lab) as s:
        child = child_of(s, "go, never = mp.Semaphore(0), mp.Semaphore(0)", body)
        migrate(lab, child, "n2")
        assert s.ask("go.release(), heard(), heard()") == (None, (False, True), "interrupted")
        for sig, due in ((signal.SIGSTOP, "stopped"), (signal.SIGCONT, "running")):
            lab.signal("n1", child, sig)
            lab.wait_for(lambda due=due: state(lab, "n2", child).get("state") == state(lab, "n1", child).get("state") == due, due)
            lab.wait_for(lambda due=due: ("(stopped)" in lab.path("n1", f"/proc/{child}/status").read_text()) == (due == "stopped"), due)
        migrate(lab, child, "n3")
        assert s.ask("theirs.poll(), go.release(), heard(), heard()") == (False, None, True, (7, 3))
        assert s.ask("never.get_value(), os.waitpid(child, 0)[1]") == (1, 0)


def test_a_filled_queue_is_never_found_empty(lab: Any) -> None:
    """A worker that stops at the first ``queue.Empty`` gets every item, and leaves the rest to the parent."""
    body = """
        go.acquire()
        say([q.get_nowait() for _ in range(60)])
    """
    with servant(lab) as s:
        child = child_of(s, "go, q = mp.Semaphore(0), mp.Queue()", body)
        migrate(lab, child, "n2")
        s.do("import pickle\nfor n in range(70): q._sem.acquire(), q._send_bytes(pickle.dumps(str(n) * 200))")  # put() writes later
        assert s.ask("go.release(), heard()")[1] == [str(n) * 200 for n in range(60)]
        assert s.ask("[q.get_nowait() for _ in range(10)], q.empty()") == ([str(n) * 200 for n in range(60, 70)], True)


def test_an_access_that_is_not_emulated_brings_the_guest_home(lab: Any) -> None:
    """It reads a single byte."""
    body = """
        go.acquire()
        say(ctypes.c_uint8.from_address(value._semlock.handle).value)
        go.acquire()
    """
    with servant(lab) as s:
        child = child_of(s, "go, value = mp.Semaphore(0), mp.Semaphore(5)", body)
        migrate(lab, child, "n2")
        assert s.ask("go.release(), heard()") == (None, 5)
        lab.wait_for(lambda: where(lab, child) == "n1", "it is at home")


def test_reading_a_pipe_without_the_lock_ends_in_an_error(lab: Any) -> None:
    """Both sides read the same byte: the guest while its host cannot hear that home has."""
    shared = """
go, (r, w) = mp.Semaphore(0), os.pipe()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
"""
    body = """
        prctl = ctypes.CDLL(None).prctl
        go.acquire()
        select.select([r], [], [])
        say('it has the byte')
        signal.sigwait([signal.SIGUSR1])
        os.read(r, 1)
        prctl(15, b'has read')
        go.acquire()
        say('it has gone on')
    """
    with servant(lab) as s:
        child = child_of(s, shared, body)
        migrate(lab, child, "n2")
        assert s.ask("os.write(w, b'x'), go.release(), heard()")[2] == "it has the byte"
        agent, there = state(lab, "n1", child)["helper"], lab.wait_for(lambda: state(lab, "n2", child).get("host_pid"))
        lab.run("n1", f"kill -STOP {agent}", 0, check=True)
        try:
            assert s.ask("os.read(r, 1)") == b"x"
            lab.run("n2", f"kill -USR1 {there}", 0, check=True)
            lab.wait_for(lambda: lab.path("n2", f"/proc/{there}/comm").read_text() == "has read\n", "it has read the byte too")
        finally:
            lab.run("n1", f"kill -CONT {agent}", 0, check=True)
        assert s.ask("os.waitpid(child, 0)[1]") == signal.SIGKILL
        lab.wait_for(lambda: any("have read the same data" in e["reason"] for e in lab.events("n1", kind="lost", pid=child)), "it is told")


def test_a_worker_that_is_killed_with_unread_output_exits(lab: Any) -> None:
    """As when a program leaves its ``with Pool()`` early. The output fits into the buffers on its way, but not into the pipe."""
    body = """
        go.acquire()
        os.write(w, bytes(200_000))
        say('written')
        go.release()
    """
    with servant(lab) as s:
        child = child_of(s, "go, (r, w) = mp.Semaphore(0), os.pipe()", body)
        migrate(lab, child, "n2")
        assert s.ask("go.release(), heard()") == (None, "written")
        lab.wait_for(lambda: s.ask("go.get_value()") == 0 and is_held(lab, child), "its release waits for the output")
        assert s.ask("os.kill(child, signal.SIGTERM), os.waitpid(child, 0)[1]") == (None, signal.SIGTERM)


@pytest.mark.long
def test_an_ignored_signal_does_not_cut_a_write_short(lab: Any) -> None:
    """The kernel wakes a traced thread for it."""
    body = """
        go.acquire()
        main = threading.get_ident()
        def interrupt():
            while 'pipe_write' not in open('/proc/self/wchan').read(): time.sleep(0.01)
            signal.pthread_kill(main, signal.SIGWINCH), say('sent')
        threading.Thread(target=interrupt).start()
        n = os.write(w, bytes(4 << 20))
        os.close(w)
        say(n)
    """
    with servant(lab) as s:
        child = child_of(s, "go, (r, w) = mp.Semaphore(0), os.pipe()", body)
        migrate(lab, child, "n2")
        assert s.ask("os.close(w), go.release(), heard(), len(open(r, 'rb').read()), heard()")[2:] == ("sent", 4 << 20, 4 << 20)


@pytest.mark.parametrize("is_handled", [False, True])
def test_only_a_handled_signal_cuts_a_sendfile_short(lab: Any, is_handled: bool) -> None:
    """The ignored SIGWINCH comes first. The call is larger than any socket buffer."""
    body = f"""
        go.acquire()
        import socket
        main, size, (near, far) = threading.get_ident(), 8 << 20, socket.socketpair()
        os.write(file := os.memfd_create('file'), content := os.urandom(size))
        signal.signal(signal.SIGUSR1, lambda *_: None)
        returned = threading.Event()
        def is_asleep():
            return open('/proc/self/syscall').read().startswith('40 ') and ') S ' in open('/proc/self/stat').read()
        def interrupt():
            while not is_asleep(): time.sleep(0.01)
            signal.pthread_kill(main, signal.SIGWINCH)
            time.sleep(0.1)
            while not (is_asleep() or returned.is_set()): time.sleep(0.01)
            if {is_handled}: signal.pthread_kill(main, signal.SIGUSR1), returned.wait()
            got = far.makefile('rb').read()
            say((n == size, got == content[:n], blocked))
        (thread := threading.Thread(target=interrupt)).start()
        n, blocked = os.sendfile(near.fileno(), file, 0, size), len(signal.pthread_sigmask(signal.SIG_BLOCK, []))
        near.close(), returned.set(), thread.join()
    """
    with servant(lab) as s:
        child = child_of(s, "go = mp.Semaphore(0)", body)
        migrate(lab, child, "n2")
        assert s.ask("go.release(), heard()")[1] == (not is_handled, True, 0)
        assert s.ask("os.waitpid(child, 0)[1]") == 0


def test_refusals(lab: Any) -> None:
    """Shared values cannot move, and a worker cannot be saved without its parent."""
    with servant(lab) as s:
        child = child_of(s, "go = mp.Semaphore(0)", "say(go.acquire())")
        migrate(lab, child, "n2")
        refused = lab.run("n1", ["migrate", str(child), "--checkpoint"], 1000)
        assert refused.returncode and "mosrun -A" in refused.stderr
        assert s.ask("go.release(), heard()") == (None, True)
        child = child_of(s, "value = mp.Value('i')", "time.sleep(3600)")
        with pytest.raises(MigError) as error:
            lab.ask("n1", "migrate", wait=60, pid=child, to="n2")
        assert [r for r in error.value.reasons if "shares memory" in r and "/dev/shm/pym-" not in r] == []
        assert "/dev/shm/pym-" in " ".join(error.value.reasons)
