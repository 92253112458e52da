"""Two sibling processes that count together through one kind of channel, until ``stop`` exists in the working directory.

Usage: talking_pair.py KIND. Each of the three creates a file ``NAME.PID``. The parent exits with 0 if no number was lost, repeated or
out of order.
"""

import contextlib
import fcntl
import itertools
import mmap
import multiprocessing
import os
import signal
import socket
import sqlite3
import struct
import subprocess
import sys
import time
import traceback
import tty

RECORD = struct.Struct("q")
END = -1


def rounds():
    for n in itertools.count():
        if os.path.exists("stop"):
            return
        yield n
        time.sleep(0.005)


def fork(name, work, closed=()):
    if not (pid := os.fork()):
        for fd in closed:
            os.close(fd)
        open(f"{name}.{os.getpid()}", "w").close()
        try:
            work()
        except Exception:
            traceback.print_exc(limit=-2)
            os._exit(1)
        os._exit(0)
    return pid


def wait_for_both(pids):
    first, status = os.wait()
    if status:
        os.kill(sum(pids) - first, signal.SIGKILL)  # it would wait for ever
    if status := status or os.wait()[1]:
        sys.exit(f"a child has ended with wait status {status}")


def run(a, b, of_a=(), of_b=()):
    """Run two functions as children. Only the one child keeps the descriptors ``of_a``, and only the other ``of_b``."""
    pids = fork("a", a, of_b), fork("b", b, of_a)
    for fd in {*of_a, *of_b}:
        os.close(fd)
    wait_for_both(pids)


def receive(fd):
    data = b""
    while len(data) < RECORD.size:
        more = os.read(fd, RECORD.size - len(data))
        assert more, "end of file"
        data += more
    return RECORD.unpack(data)[0]


def checked(n, expected):
    assert n in (expected, END), (n, expected)
    return n


def send_all(out, back=None):
    for n in rounds():
        os.write(out, RECORD.pack(n))
        assert back is None or n < 3 or receive(back) == n - 3  # three are always in flight
    os.write(out, RECORD.pack(END))
    while back is not None and receive(back) != END:
        pass


def receive_all(source, back=None):
    for expected in itertools.count():
        n = checked(receive(source), expected)
        if back is not None:
            os.write(back, RECORD.pack(n))
        if n == END:
            return


def echo(a, b):
    run(lambda: send_all(a, a), lambda: receive_all(b, b), [a], [b])


def pipes():
    there, back = os.pipe(), os.pipe()
    run(lambda: send_all(there[1], back[0]), lambda: receive_all(there[0], back[1]), [there[1], back[0]], [there[0], back[1]])


def fifo():
    os.mkfifo("../" + (name := f"fifo-{os.getpid()}"))
    run(lambda: send_all(os.open(f"../{name}", os.O_WRONLY)), lambda: receive_all(os.open(f"../{name}", os.O_RDONLY)))


def unix_stream():
    echo(*(s.detach() for s in socket.socketpair()))


def unix_datagrams():
    echo(*(s.detach() for s in socket.socketpair(type=socket.SOCK_DGRAM)))


def tcp():
    with socket.create_server(("127.0.0.1", 0)) as server:
        ends = socket.create_connection(server.getsockname()), server.accept()[0]
    echo(*(s.detach() for s in ends))


def udp():
    ends = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(2)]
    for s in ends:
        s.bind(("127.0.0.1", 0))
    for s, peer in zip(ends, reversed(ends), strict=True):
        s.connect(peer.getsockname())

    def ping(fd):
        for n in itertools.chain(rounds(), [END]):  # one at a time: datagrams may be reordered
            os.write(fd, RECORD.pack(n))
            assert receive(fd) == n

    a, b = (s.detach() for s in ends)
    run(lambda: ping(a), lambda: receive_all(b, b), [a], [b])


def requests(server, *, size=1, timeout=None, client_closes=False):
    """One connection for each number. The answer repeats it ``size`` times."""
    address, family = server.getsockname(), server.family

    def client():
        for n in itertools.chain(rounds(), [END]):
            with socket.socket(family) as s:
                s.settimeout(timeout)
                s.connect(address)
                s.sendall(RECORD.pack(n))
                if size > 1:
                    s.shutdown(socket.SHUT_WR)
                answer = s.makefile("rb").read(RECORD.size if client_closes else -1)
                assert answer == RECORD.pack(n) * size, len(answer)

    def serve():
        for expected in itertools.count():
            with server.accept()[0] as s:
                n = checked(receive(s.fileno()), expected)
                s.sendall(RECORD.pack(n) * size)
                assert not ((client_closes or size > 1) and s.recv(1))
            if n == END:
                return

    run(client, serve, [], [server.fileno()])
    server.detach()


def connections():
    requests(socket.create_server(("127.0.0.1", 0)))


def connections_v6():
    requests(socket.create_server(("::1", 0), family=socket.AF_INET6), client_closes=True)


def downloads():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(("n2", 9))  # sends nothing
        own = probe.getsockname()[0]
    requests(socket.create_server((own, 0)), size=50_000, timeout=150)


def unix_connections():
    requests(socket.create_server(os.path.abspath(f"../socket-{os.getpid()}"), family=socket.AF_UNIX))


def queries():
    """A new UDP socket for each number, as a resolver has."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 0))
    address = server.getsockname()

    def client():
        for n in itertools.chain(rounds(), [END]):
            with socket.socket(type=socket.SOCK_DGRAM) as s:
                s.sendto(RECORD.pack(n), address)
                assert s.recv(99) == RECORD.pack(n)

    def serve():
        for expected in itertools.count():
            data, sender = server.recvfrom(99)
            server.sendto(data, sender)
            n = checked(RECORD.unpack(data)[0], expected)
            if n == END:
                return

    run(client, serve, [], [server.fileno()])
    server.detach()


def terminal():
    ends = os.openpty()
    tty.setraw(ends[1])
    echo(*ends)


def spool():
    """One renames files into a directory, and the other lists, reads and removes them."""
    os.mkdir(directory := f"../spool-{os.getpid()}")

    def produce():
        for place, n in enumerate(itertools.chain(rounds(), [END])):
            with open(f"{directory}/.new", "wb") as f:
                f.write(RECORD.pack(n))
            os.rename(f"{directory}/.new", f"{directory}/{place}")

    def consume():
        for expected in itertools.count():
            while str(expected) not in os.listdir(directory):
                time.sleep(0.002)
            with open(f"{directory}/{expected}", "rb") as f:
                n = checked(RECORD.unpack(f.read())[0], expected)
            os.unlink(f"{directory}/{expected}")
            if n == END:
                return

    run(produce, consume)
    assert not os.listdir(directory)


def database():
    path = f"../database-{os.getpid()}"
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("create table counts as select 0 total, 0 a, 0 b")

    def work(name):
        db, count = sqlite3.connect(path, timeout=150, isolation_level=None), 0
        for _ in rounds():
            db.execute("begin immediate")
            db.execute("update counts set total = ?", [db.execute("select total from counts").fetchone()[0] + 1])
            db.execute("commit")
            count += 1
        db.execute(f"update counts set {name} = ?", [count])

    run(lambda: work("a"), lambda: work("b"))
    assert sqlite3.connect(path).execute("select total - a - b from counts").fetchone() == (0,)


def shared_file(flags):
    fd = os.open(path := f"../out-{os.getpid()}", os.O_WRONLY | os.O_CREAT | flags)

    def write(name):
        for n in itertools.chain(rounds(), [END]):
            os.write(fd, f"{name} {n}\n".encode())

    pids = fork("a", lambda: write("a")), fork("b", lambda: write("b"))
    os.close(fd)
    wait_for_both(pids)
    check_lines(path)


def check_lines(path):
    with open(path) as f:
        lines = list(map(str.split, f))
    for name in "ab":
        numbers = [int(n) for who, n in lines if who == name]
        assert numbers == [*range(len(numbers) - 1), END]


def offset():
    shared_file(0)


def append():
    shared_file(os.O_APPEND)


def shared_input(source, fill):
    """Both read records from one descriptor, and together get each once."""

    def take(name):
        with open(f"../taken-{os.getppid()}-{name}", "wb") as taken:
            while data := os.read(source, 4096 if os.path.exists("stop") else RECORD.size):
                taken.write(data)
                time.sleep(0.005)

    pids = fork("a", lambda: take("a"), fill), fork("b", lambda: take("b"), fill)
    os.close(source)
    wait_for_both(pids)
    data = b"".join(open(f"../taken-{os.getpid()}-{name}", "rb").read() for name in "ab")  # noqa: SIM115
    assert sorted(n for (n,) in RECORD.iter_unpack(data)) == list(range(8000))


def input_file():
    with open(path := f"../in-{os.getpid()}", "wb") as f:
        f.write(b"".join(map(RECORD.pack, range(8000))))
    shared_input(os.open(path, os.O_RDONLY), [])


def input_pipe():
    source, sink = os.pipe()
    os.write(sink, b"".join(map(RECORD.pack, range(8000))))
    os.close(sink)
    shared_input(source, [])


def counter(lock, unlock, *, mapped=False):
    """Both increment a number in a file under a lock, and note how often."""
    with open(path := f"../counter-{os.getpid()}", "wb") as f:
        f.write(bytes(RECORD.size * 3))

    def work(slot):
        fd, count = os.open(path, os.O_RDWR), 0
        view = mmap.mmap(fd, 0) if mapped else None
        for _ in rounds():
            lock(fd)
            (n,) = RECORD.unpack(view[:8] if mapped else os.pread(fd, RECORD.size, 0))
            time.sleep(0.005)
            if mapped:
                view[:8] = RECORD.pack(n + 1)
            else:
                os.pwrite(fd, RECORD.pack(n + 1), 0)
            unlock(fd)
            count += 1
        os.pwrite(fd, RECORD.pack(count), slot * RECORD.size)

    run(lambda: work(1), lambda: work(2))
    with open(path, "rb") as f:
        total, a, b = struct.unpack("3q", f.read())
    assert total == a + b, (total, a, b)


def flock():
    counter(lambda fd: fcntl.flock(fd, fcntl.LOCK_EX), lambda fd: fcntl.flock(fd, fcntl.LOCK_UN))


def record_lock():
    counter(lambda fd: fcntl.lockf(fd, fcntl.LOCK_EX), lambda fd: fcntl.lockf(fd, fcntl.LOCK_UN))


def mapping():
    counter(lambda fd: fcntl.flock(fd, fcntl.LOCK_EX), lambda fd: fcntl.flock(fd, fcntl.LOCK_UN), mapped=True)


def lock_directory():
    def lock(_):
        while True:
            with contextlib.suppress(FileExistsError):
                return os.mkdir(name)
            time.sleep(0.002)

    name = f"../lock-{os.getpid()}"
    counter(lock, lambda _: os.rmdir(name))


def commands():
    """Each runs a shell for each number, which appends it to a file."""

    def work(name):
        for n in itertools.chain(rounds(), [END]):
            assert subprocess.check_output(f"echo {name} {n} >> {path}; echo {n} | cat", shell=True) == b"%d\n" % n

    path = f"../out-{os.getpid()}"
    run(lambda: work("a"), lambda: work("b"))
    check_lines(path)


def semaphore():
    lock = multiprocessing.get_context("fork").Lock()
    counter(lambda _: lock.acquire(), lambda _: lock.release())


def signals():
    """The parent queues a real-time signal for each child in each round, and they count them. At most 8 rounds are in flight."""
    signal.pthread_sigmask(signal.SIG_BLOCK, wanted := [signal.SIGRTMIN, signal.SIGRTMIN + 1])
    acknowledged, acknowledge = os.pipe()

    def count():
        n = 0
        while signal.sigwait(wanted) == signal.SIGRTMIN:
            n += os.write(acknowledge, b".")
        os._exit(n % 256)

    pids, sent = (fork("a", count, [acknowledged]), fork("b", count, [acknowledged])), 0
    for _ in rounds():
        sent += 1
        for pid in pids:
            os.kill(pid, signal.SIGRTMIN)
            assert sent <= 8 or os.read(acknowledged, 1)
    for pid in pids:
        os.kill(pid, signal.SIGRTMIN + 1)
    assert [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids] == [sent % 256] * 2


KINDS = (
    pipes, fifo, unix_stream, unix_datagrams, terminal, tcp, udp, connections, connections_v6, downloads, unix_connections, queries, offset,
    append, input_file, input_pipe, spool, database, flock, record_lock, lock_directory, mapping, semaphore, commands, signals,
)  # fmt: skip

if __name__ == "__main__":
    open(f"parent.{os.getpid()}", "w").close()
    globals()[sys.argv[1]]()
