"""A process that keeps acquiring, using and releasing objects that it shares with a peer, until ``stop`` exists.

Usage: restless.py SEED KIND,… [COMMAND …], in an empty directory. That process starts through COMMAND, and its sibling, the peer, evaluates
its requests. Their PIDs are in the files ``pid`` and ``peer``. It uses nothing until ``begin`` exists, and pauses for about as long as a
step of a move takes.
"""

import concurrent.futures
import contextlib
import fcntl
import itertools
import json
import mmap
import multiprocessing
import os
import random
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import tty

TIMEOUT = 150
_names = itertools.count()

# -- the peer ------------------------------------------------------------------------------------------------------------------


def echo_stream(c):
    with c, contextlib.suppress(OSError):
        c.settimeout(None)
        while data := c.recv(99):
            c.sendall(data)


def start_echo(family, kind, address):
    s = socket.socket(family, kind)
    s.settimeout(None)
    s.bind(address)

    def serve():
        while kind == socket.SOCK_DGRAM:
            s.sendto(*s.recvfrom(99))
        while True:
            threading.Thread(target=echo_stream, args=(s.accept()[0],), daemon=True).start()

    if kind != socket.SOCK_DGRAM:
        s.listen()
    threading.Thread(target=serve, daemon=True).start()
    return s.getsockname()


def send_to(kind, port, text):
    with socket.socket(type=kind) as s:
        s.connect(("127.0.0.1", port))
        s.sendall(text.encode())


def can_lock(function, name):
    with open(name, "r+") as f, contextlib.suppress(BlockingIOError):
        getattr(fcntl, function)(f, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def read(name):
    with open(name) as f:
        return f.read()


def append(name, text):
    with open(name, "a") as f:
        f.write(text)


def increment(name):
    with contextlib.closing(sqlite3.connect(name, isolation_level=None)) as db:
        db.execute("update counts set n = n + 1")


def write(name, text):
    with open(name, "r+") as f:
        f.write(text)


def receive_upload(listener):
    """Return the length and the start of the next connection's data."""
    with listener.accept()[0] as c:
        data = c.makefile("rb").read()
    return len(data), data[:8].decode()


def serve(guest):
    names = globals() | {"connections": {}}
    names["servers"] = servers = {
        "tcp": start_echo(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", 0)),
        "udp": start_echo(socket.AF_INET, socket.SOCK_DGRAM, ("127.0.0.1", 0)),
    }
    names["uploads"] = socket.create_server(("127.0.0.1", 0))
    if "unix_client" in sys.argv[2]:  # it keeps this process at home
        servers["unix"] = start_echo(socket.AF_UNIX, socket.SOCK_STREAM, os.path.abspath("socket"))
    with open("peer", "w") as f:
        f.write(str(os.getpid()))
    for line in guest.stdout:
        print(json.dumps(eval(line, names)), file=guest.stdin)


def parent(command):
    command = [*command, sys.executable, "-S", __file__, "child", *sys.argv[1:3]]
    guest = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
    if not (peer := os.fork()):
        serve(guest)
        os._exit(0)
    guest.stdin.close()
    guest.stdout.close()
    sys.exit(guest.wait() or os.waitstatus_to_exitcode(os.waitpid(peer, 0)[1]))


# -- the child: each kind is a generator that acquires an object, and uses it for each token that it is sent ---------------------


def ask(expression):
    print(expression, flush=True)
    return json.loads(sys.stdin.readline())


def new_file(text=""):
    with open(name := f"file-{next(_names)}", "w") as f:
        f.write(text)
    return name


def client(family, kind, server):
    address = ask(f"servers[{server!r}]")
    with socket.socket(family, kind) as s:
        s.connect(address if isinstance(address, str) else tuple(address))
        while token := (yield):
            s.sendall(token.encode())
            assert s.recv(99) == token.encode()


def tcp_client():
    return client(socket.AF_INET, socket.SOCK_STREAM, "tcp")


def udp_client():
    return client(socket.AF_INET, socket.SOCK_DGRAM, "udp")


def unix_client():
    return client(socket.AF_UNIX, socket.SOCK_STREAM, "unix")


def tcp_server():
    with socket.create_server(("127.0.0.1", 0)) as s:
        while token := (yield):
            ask(f"send_to(socket.SOCK_STREAM, {s.getsockname()[1]}, {token!r})")
            with s.accept()[0] as c:
                assert c.recv(99) == token.encode()


def accepted():
    """Its listener is closed."""
    with socket.create_server(("127.0.0.1", 0)) as s:
        ask(f"connections.update(last=socket.create_connection({s.getsockname()}))")
        c = s.accept()[0]
    with c:
        while token := (yield):
            ask(f"connections['last'].sendall({token.encode()})")
            assert c.recv(99) == token.encode()
    assert ask("connections['last'].recv(9).decode(), connections.pop('last').close()") == ["", None]


def upload():
    """The peer reads only after the connection is closed, and some time has passed."""
    address, sent = tuple(ask("uploads.getsockname()")), []
    while (token := (yield)) and len(sent) < 20:
        with socket.create_connection(address) as s:
            s.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            s.sendall(token.encode() * 25_000)
        sent.append(token)
    assert sorted(ask("receive_upload(uploads)") for _ in sent) == [[200_000, token] for token in sorted(sent)]
    while token:
        token = yield


def udp_server():
    with socket.socket(type=socket.SOCK_DGRAM) as s:
        s.bind(("127.0.0.1", 0))
        while token := (yield):
            ask(f"send_to(socket.SOCK_DGRAM, {s.getsockname()[1]}, {token!r})")
            assert s.recv(99) == token.encode()


def own_connection():
    with socket.create_server(("127.0.0.1", 0)) as s, socket.create_connection(s.getsockname()) as a, s.accept()[0] as b:
        s.close()
        while token := (yield):
            a.sendall(token.encode())
            assert b.recv(99) == token.encode()


def lock(function):
    with open(name := new_file(), "r+") as f:
        getattr(fcntl, function)(f, fcntl.LOCK_EX)
        while (yield):
            assert not ask(f"can_lock({function!r}, {name!r})")
    ask(f"wait_until(lambda: can_lock({function!r}, {name!r}))")  # the original keeps a record lock for a moment after a first move


def flock():
    return lock("flock")


def record_lock():
    return lock("lockf")


def open_file():
    """The peer renames it between the uses."""
    with open(name := new_file(), "r+b", buffering=0) as f:
        while token := (yield):
            os.pwrite(f.fileno(), token.encode(), 0)
            assert ask(f"read({name!r})") == token
            ask(f"write({name!r}, {token[::-1]!r}), os.rename({name!r}, {(name := f'renamed-{next(_names)}')!r})")
            assert os.pread(f.fileno(), 99, 0).decode() == token[::-1]


def log():
    """Both append to it."""
    with open(name := new_file(), "ab", buffering=0) as f:
        expected = ""
        while token := (yield):
            f.write(token.encode())
            ask(f"append({name!r}, '.')")
            expected += f"{token}."
    assert read(name) == ask(f"read({name!r})") == expected


def deleted_file():
    with open(name := new_file(), "r+b", buffering=0) as f:
        ask(f"os.unlink({name!r})")
        written = b""
        while token := (yield):
            written += token.encode()
            f.write(token.encode())
            assert os.pread(f.fileno(), 1 << 20, 0) == written
    assert not ask(f"os.path.exists({name!r})")


def mapping(prefix=""):
    with open(name := f"{prefix}mapped-{os.getpid()}-{next(_names)}", "w+b") as f:
        f.truncate(8)
        view, last = mmap.mmap(f.fileno(), 0), "\0" * 8
    with view:
        while token := (yield):
            assert view[:] == last.encode()
            view[:] = (last := token).encode()
    assert ask(f"read({name!r})") == last
    os.unlink(name)


def shared_memory():
    return mapping("/dev/shm/")


def directory():
    """The peer renames it while it is the child's open directory."""
    os.mkdir(name := f"directory-{next(_names)}")
    fd = os.open(name, os.O_RDONLY)
    while token := (yield):
        ask(f"os.rename({name!r}, {(name := f'renamed-{next(_names)}')!r})")
        os.mkdir(token, dir_fd=fd)
        assert ask(f"os.listdir({name!r})") == [token]
        ask(f"os.rmdir('{name}/{token}')")
    os.close(fd)


def own_fifo():
    os.mkfifo(name := f"fifo-{next(_names)}")
    fd, last = os.open(name, os.O_RDWR), b"-"
    os.write(fd, last)
    while token := (yield):
        assert os.read(fd, 99) == last
        os.write(fd, last := token.encode())
    os.close(fd)
    os.unlink(name)


def killed_child():
    """The peer ends it by its PID."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as cat:
        while token := (yield):
            cat.stdin.write(token.encode())
            assert cat.stdout.read(99) == token.encode()
        ask(f"wait_until(lambda: os.path.exists('/proc/{cat.pid}'))")  # at home nothing holds the PID back until it has a deputy
        ask(f"os.kill({cat.pid}, signal.SIGTERM)")
        assert cat.wait(TIMEOUT) == -signal.SIGTERM


def stops():
    while (yield):
        ask(f"os.kill({os.getpid()}, signal.SIGSTOP), time.sleep(0.02), os.kill({os.getpid()}, signal.SIGCONT)")


def new_program():
    """It executes itself anew, so this kind must be the only one."""
    while token := (yield):
        if token < "4":
            os.execv(sys.executable, [sys.executable, "-S", __file__, "child", token, sys.argv[3]])


def orphan():
    """Its parent exits at once, and it echoes a pipe."""
    there, back = os.pipe(), os.pipe()
    subprocess.run(["sh", "-c", "exec 3<&0; cat <&3 &"], stdin=there[0], stdout=back[1], check=True)
    os.close(there[0])
    os.close(back[1])
    while token := (yield):
        os.write(there[1], token.encode())
        assert os.read(back[0], 99) == token.encode()
    os.close(there[1])
    assert not os.read(back[0], 99)
    os.close(back[0])


def threads():
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        while token := (yield):
            assert list(pool.map(lambda c: time.sleep(0.002) or c, token)) == list(token)


def terminal():
    master, slave = os.openpty()
    tty.setraw(slave)
    os.write(master, last := b"-")
    while token := (yield):
        assert os.read(slave, 99) == last
        os.write(master, last := token.encode())
    os.close(master)
    os.close(slave)


def timer():
    signal.setitimer(signal.ITIMER_REAL, 0.02)
    while (yield):
        assert signal.sigtimedwait([signal.SIGALRM], TIMEOUT) is not None
        signal.setitimer(signal.ITIMER_REAL, 0.02)
    assert signal.sigtimedwait([signal.SIGALRM], TIMEOUT) is not None


def semaphore():
    lock = multiprocessing.get_context("fork").Semaphore(0)
    for count in itertools.count():
        assert lock.get_value() == count
        if not (yield):
            return
        lock.release()


def database():
    """Both count in it."""
    with contextlib.closing(sqlite3.connect(name := f"database-{next(_names)}", isolation_level=None)) as db:
        db.execute("create table counts as select 0 n")
        for count in itertools.count(2, 2):
            if not (yield):
                return
            db.execute("update counts set n = n + 1")
            ask(f"increment({name!r})")
            assert db.execute("select n from counts").fetchall() == [(count,)]


def signals():
    while (yield):
        ask(f"os.kill({os.getpid()}, signal.SIGRTMIN)")
        assert signal.sigtimedwait([signal.SIGRTMIN], TIMEOUT) is not None
        assert signal.sigtimedwait([signal.SIGRTMIN], 0) is None


OF_TWO_GUESTS = (
    tcp_client, udp_client, tcp_server, udp_server, accepted, upload, own_connection, flock, record_lock, open_file, log, deleted_file,
    mapping, shared_memory, directory, own_fifo, database,
)  # fmt: skip
"""The kinds that also work if the peer is away from home."""
KINDS = (*OF_TWO_GUESTS, unix_client, killed_child, signals, stops, new_program, orphan, threads, terminal, timer, semaphore)


def child(rng, kinds):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGALRM])
    ask(f"open('pid.new', 'w').write('{os.getpid()}'), os.rename('pid.new', 'pid')")
    while not os.path.exists("begin"):
        time.sleep(0.01)
    held, pause, uses = {}, rng.choice([0.005, 0.03, 0.15]), rng.choice([1, 3, 10])
    while (is_running := not os.path.exists("stop")) or held:
        kind = rng.choice(kinds if is_running else sorted(held))
        if kind not in held:
            if rng.random() < 1 / uses:
                next(held.setdefault(kind, globals()[kind]()))
        else:
            held[kind].send(f"{rng.getrandbits(32):08x}")
            if not is_running or rng.random() < 1 / uses:
                next(held.pop(kind), None)
        time.sleep(rng.uniform(0, pause))


if __name__ == "__main__":
    socket.setdefaulttimeout(TIMEOUT)
    if sys.argv[1] == "child":
        child(random.Random(sys.argv[2]), sys.argv[3].split(","))
    else:
        parent(sys.argv[3:])
