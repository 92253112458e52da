"""``stat_after_output.py DIRECTORY CHANNEL...``: a child appends to a file and tells its parent, which checks the file's size at once.

The parent prints the child's PID, so that it can be moved, and begins when ``DIRECTORY/go`` exists.  It prints how often the size was too
small, by channel.  It never opens the file, because that would recall the child's delegation.  The child's last message is its exit.
"""

import collections
import fcntl
import itertools
import multiprocessing
import os
import signal
import socket
import sys
import termios
import time
import tty

ROUNDS = 8
CASES = list(enumerate(sys.argv[2:] * ROUNDS))
SEMAPHORE = multiprocessing.Semaphore(0) if "semaphore" in sys.argv[2:] else None
LINE = b"line\n"


def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.0001)


def connect_service():
    s = socket.socket(socket.AF_UNIX)
    s.connect(os.path.abspath("service"))
    return s


def child(orders, answers, port):
    assert os.read(orders, 1)
    tcp, udp, service = socket.create_connection(("127.0.0.1", port)), socket.socket(type=socket.SOCK_DGRAM), connect_service()
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    udp.connect(("127.0.0.1", int(tcp.recv(5))))
    log, lock = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), os.open("lock", os.O_RDONLY)
    flags = itertools.count()
    tell = {
        "pipe": lambda: os.write(answers, b"!"), "terminal": lambda: os.write(0, b"!"), "tcp": lambda: tcp.send(b"!"),
        "udp": lambda: udp.send(b"!"), "service": lambda: service.send(b"!"), "eof": lambda: closing.close(),
        "semaphore": lambda: SEMAPHORE.release(), "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
        "flag": lambda: os.mkdir(f"flag{next(flags)}"), "unlock": lambda: fcntl.flock(lock, fcntl.LOCK_UN),
    }  # fmt: skip
    for channel in [*(channel for _, channel in CASES), "exit"]:
        closing = connect_service() if channel == "eof" else None
        if channel == "unlock":
            fcntl.flock(lock, fcntl.LOCK_EX)
        os.write(answers, b"?")
        assert os.read(orders, 1)
        os.write(log, LINE)
        os.write(log, LINE)  # if the first had to wait for home, it has renewed the delegation
        if channel == "exit":
            os._exit(0)
        tell[channel]()
        assert os.read(orders, 1)


def parent(pid, orders, answers, terminal, listener):
    services, udp = socket.socket(socket.AF_UNIX), socket.socket(type=socket.SOCK_DGRAM)
    services.bind("service")
    services.listen()
    udp.bind(("127.0.0.1", 0))
    lock = os.open("lock", os.O_RDONLY | os.O_CREAT)
    print(pid, flush=True)
    wait_for("go")
    os.write(orders, b"!")
    tcp, service = listener.accept()[0], services.accept()[0]
    tcp.sendall(b"%5d" % udp.getsockname()[1])
    flags = itertools.count()
    hear = {
        "pipe": lambda: os.read(answers, 1), "terminal": lambda: os.read(terminal, 1), "tcp": lambda: tcp.recv(1),
        "udp": lambda: udp.recv(1), "service": lambda: service.recv(1), "eof": lambda: closing.recv(1),
        "semaphore": lambda: SEMAPHORE.acquire(), "stop": lambda: os.waitpid(pid, os.WUNTRACED),
        "flag": lambda: wait_for(f"flag{next(flags)}"), "unlock": lambda: fcntl.flock(lock, fcntl.LOCK_EX),
    }  # fmt: skip
    wrong = collections.Counter()
    for number, channel in CASES:
        closing = services.accept()[0] if channel == "eof" else None
        assert os.read(answers, 1) == b"?"
        os.write(orders, b"!")
        hear[channel]()
        wrong[channel] += os.path.getsize("log") != (number + 1) * 2 * len(LINE)
        fcntl.flock(lock, fcntl.LOCK_UN)
        if channel == "stop":
            os.kill(pid, signal.SIGCONT)
        os.write(orders, b"!")
    os.mkdir("done")
    wait_for("end")
    os.write(orders, b"!")
    status = os.waitpid(pid, 0)[1]
    wrong["exit"] += os.path.getsize("log") != (len(CASES) + 1) * 2 * len(LINE)
    print("wrong:", dict(+wrong), "status", status)


def main(top):
    os.mkdir(top)
    os.chdir(top)
    orders, answers, (master, slave), listener = os.pipe(), os.pipe(), os.openpty(), socket.create_server(("127.0.0.1", 0))
    tty.setraw(slave)
    fcntl.ioctl(slave, termios.TIOCSCTTY)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if pid := os.fork():
        for fd in (answers[1], orders[0], slave):
            os.close(fd)
        os.read(answers[0], 1)
        return parent(pid, orders[1], answers[0], master, listener)
    os.dup2(slave, 0)
    port = listener.getsockname()[1]
    listener.close()
    for fd in (orders[1], answers[0], master, slave):
        os.close(fd)
    os.write(answers[1], b"!")
    child(orders[0], answers[1], port)


main(sys.argv[1])
