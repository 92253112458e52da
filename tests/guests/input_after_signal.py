"""``input_after_signal.py DIRECTORY RECEIVER``: a parent signals its child, or grandchild, and then wakes it by another channel.

The parent prints the child's PID, so that it can be moved, and begins when ``DIRECTORY/go`` exists. It prints how often the signal was not
pending yet when the receiver woke, by channel.
"""

import collections
import fcntl
import os
import signal
import socket
import sys
import time

ROUNDS = 8
CHANNELS = ("pipe", "eof", "tcp", "file", "lock")
CASES = list(enumerate(CHANNELS * ROUNDS))


def wait_for(path, pause=0.01):
    while not os.path.exists(path):
        time.sleep(pause)


def receive(orders, answers, closing, port):
    os.read(orders, 1)
    tcp = socket.create_connection(("127.0.0.1", port))
    os.write(answers, b"%10d" % os.getpid())
    for number, channel in CASES:
        with open(f"{number}.lock") as lock:
            os.write(answers, b".")
            match channel:
                case "pipe":
                    os.read(orders, 1)
                case "eof":
                    os.read(closing.pop(), 1)
                case "tcp":
                    tcp.recv(1)
                case "file":
                    wait_for(str(number), 0)
                case "lock":
                    fcntl.flock(lock, fcntl.LOCK_EX)
            is_pending = signal.SIGUSR1 in signal.sigpending()
        signal.sigwait([signal.SIGUSR1])
        os.write(answers, b"%d" % is_pending)
    os.read(orders, 1)


def send(orders, answers, closing, server):
    locks = [os.open(f"{number}.lock", os.O_RDONLY | os.O_CREAT) for number, _ in CASES]
    for lock in locks:
        fcntl.flock(lock, fcntl.LOCK_EX)
    wait_for("go")
    os.write(orders, b".")
    tcp, pid = server.accept()[0], int(os.read(answers, 10))
    late = collections.Counter()
    for number, channel in CASES:
        os.read(answers, 1)
        time.sleep(0.01)
        os.kill(pid, signal.SIGUSR1)
        match channel:
            case "pipe":
                os.write(orders, b".")
            case "eof":
                os.close(closing.pop())
            case "tcp":
                tcp.send(b".")
            case "file":
                os.mkdir(str(number))
            case "lock":
                os.close(locks[number])
        late[channel] += os.read(answers, 1) != b"1"
    print("late:", dict(+late), flush=True)
    wait_for("end")
    os.close(orders)


def main():
    os.mkdir(sys.argv[1])
    os.chdir(sys.argv[1])
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    server = socket.create_server(("127.0.0.1", 0))
    port, orders, answers = server.getsockname()[1], os.pipe(), os.pipe()
    readers, writers = map(list, zip(*(os.pipe() for _ in range(ROUNDS)), strict=True))
    if child := os.fork():
        print(child, flush=True)
        for fd in (*readers, orders[0], answers[1]):
            os.close(fd)
        send(orders[1], answers[0], writers, server)
        print("status", os.wait()[1])
        return
    for fd in (*writers, orders[1], answers[0], server.detach()):
        os.close(fd)
    if sys.argv[2] == "grandchild" and os.fork():
        sys.exit(os.wait()[1])
    receive(orders[0], answers[1], readers, port)


main()
