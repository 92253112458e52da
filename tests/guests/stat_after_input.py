"""``stat_after_input.py DIRECTORY CHANNEL...``: a parent changes a name that its child has just looked at, and tells it to look again.

The parent prints the child's PID, so that it can be moved, and begins when ``DIRECTORY/go`` exists.  It prints how often the child saw the
old state, by channel and change.  A write just before each change makes the file server delay its next read of inotify.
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

ROUNDS = 4
CHANNELS = sys.argv[2:]
SEMAPHORE = multiprocessing.Semaphore(0) if "semaphore" in CHANNELS else None


def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)


def put(path, size):
    with open(path, "wb") as f:
        f.write(bytes(size))


CHANGES = {
    "create": lambda name: put(name, 2),
    "remove": os.unlink,
    "replace": lambda name: (put(name + "~", 2), os.rename(name + "~", name)),
    "grow": lambda name: put(name, 2),
    "grow by another link": lambda name: put("links/" + os.path.dirname(name), 2),
    "chmod": lambda name: os.chmod(name, 0o400),
}
CASES = list(enumerate(itertools.product(range(ROUNDS), CHANNELS, CHANGES)))


def look(number):
    """Return the state of a case's file: by stat(2) in even rounds, by opening it in odd ones."""
    name = f"{number}/file.h"
    try:
        if CASES[number][1][0] % 2:
            with open(name, "rb") as f:
                return (b"%r %o" % (f.read(), os.fstat(f.fileno()).st_mode)).ljust(32)
        st = os.stat(name)
    except FileNotFoundError:
        return b"missing".ljust(32)
    return (b"%d %o" % (st.st_size, st.st_mode)).ljust(32)


def connect_service():
    s = socket.socket(socket.AF_UNIX)
    s.connect(os.path.abspath("service"))
    return s


def child(orders, answers, port):
    assert os.read(orders, 1)
    tcp, udp, service = socket.create_connection(("127.0.0.1", port)), socket.socket(type=socket.SOCK_DGRAM), connect_service()
    udp.sendto(b"!", ("127.0.0.1", int(tcp.recv(5))))
    hear = {
        "pipe": lambda: os.read(orders, 1), "terminal": lambda: os.read(0, 1), "signal": lambda: signal.sigwait([signal.SIGUSR1]),
        "tcp": lambda: tcp.recv(1), "udp": lambda: udp.recv(1), "service": lambda: service.recv(1), "eof": lambda: closing.recv(1),
        "semaphore": lambda: SEMAPHORE.acquire(),
    }  # fmt: skip
    for number, (_, channel, _) in CASES:
        closing = connect_service() if channel == "eof" else None
        os.write(answers, [look(number) for _ in range(3)][-1])
        hear[channel]()
        os.write(answers, look(number))
    wait_for("end")


def parent(pid, orders, answers, terminal, listener):
    services, udp = socket.socket(socket.AF_UNIX), socket.socket(type=socket.SOCK_DGRAM)
    services.bind("service")
    services.listen()
    udp.bind(("127.0.0.1", 0))
    print(pid, flush=True)
    wait_for("go")
    os.write(orders, b"!")
    tcp, service = listener.accept()[0], services.accept()[0]
    tcp.sendall(b"%5d" % udp.getsockname()[1])
    peer = udp.recvfrom(1)[1]
    tell = {
        "pipe": lambda: os.write(orders, b"!"), "terminal": lambda: os.write(terminal, b"!"),
        "signal": lambda: os.kill(pid, signal.SIGUSR1), "tcp": lambda: tcp.send(b"!"), "udp": lambda: udp.sendto(b"!", peer),
        "service": lambda: service.send(b"!"), "eof": lambda: closing.close(), "semaphore": lambda: SEMAPHORE.release(),
    }  # fmt: skip
    wrong = collections.Counter()
    for number, (_, channel, change) in CASES:
        closing = services.accept()[0] if channel == "eof" else None
        os.read(answers, 32)
        put("noise", 1)
        time.sleep(0.001)
        CHANGES[change](f"{number}/file.h")
        tell[channel]()
        wrong[channel, change] += os.read(answers, 32) != look(number)
    print("wrong:", dict(+wrong), flush=True)
    os.mkdir("done")
    print("status", os.waitpid(pid, 0)[1])


def main(top):
    os.mkdir(top)
    os.chdir(top)
    os.mkdir("links")
    for number, (_, _, change) in CASES:
        os.mkdir(str(number))
        if change != "create":
            put(f"{number}/file.h", 1)
        if change == "grow by another link":
            os.link(f"{number}/file.h", f"links/{number}")
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    orders, answers, (master, slave), listener = os.pipe(), os.pipe(), os.openpty(), socket.create_server(("127.0.0.1", 0))
    tty.setraw(slave)
    fcntl.ioctl(slave, termios.TIOCSCTTY)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if pid := os.fork():
        os.close(answers[1])
        os.close(orders[0])
        os.close(slave)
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
