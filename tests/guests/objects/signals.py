"""Signals."""

import ctypes
import fcntl
import os
import signal
import struct
import threading

from .common import Stops, call, child, moves, prctl, same, soon, status


@moves("blocked pending signal of the process")
def pending() -> Stops:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1, signal.SIGCHLD})
    while True:
        os.kill(os.getpid(), signal.SIGUSR1)
        yield
        same(signal.sigpending() & {signal.SIGUSR1}, {signal.SIGUSR1})
        same(signal.sigwait({signal.SIGUSR1}), signal.SIGUSR1)
        same(signal.sigpending() & {signal.SIGUSR1}, set())


@moves("queued real-time signals with values, in order (sigqueue(3))")
def queued() -> Stops:
    number = signal.SIGRTMIN + 5
    signal.pthread_sigmask(signal.SIG_BLOCK, {number})
    while True:
        for value in range(20):
            call("sigqueue", os.getpid(), number, ctypes.c_long(value))
        yield
        info = ctypes.create_string_buffer(128)
        mask = struct.pack("Q", 1 << number - 1).ljust(128, b"\0")
        for value in range(20):
            call("sigwaitinfo", mask, info)
            signo, _, code, _, pid, uid, got = struct.unpack_from("=iiiiIIq", info)
            same((signo, code, pid, uid, got), (number, -1, os.getpid(), os.getuid(), value))


@moves("pending signal of one thread (tgkill(2))")
def pending_of_thread() -> Stops:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
    go, stay = threading.Semaphore(0), threading.Semaphore(0)
    got: list[int] = []

    def work() -> None:
        while go.acquire():
            got.append(signal.sigwait({signal.SIGUSR2}))
            stay.release()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    while True:
        signal.pthread_kill(thread.ident or 0, signal.SIGUSR2)
        yield
        same(signal.sigpending() & {signal.SIGUSR2}, set())  # it is not this thread's
        go.release()
        stay.acquire()
        same(got.pop(), signal.SIGUSR2)


@moves("signal masks, ignored signals and handlers")
def dispositions() -> Stops:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTRAP, signal.SIG_IGN)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.siginterrupt(signal.SIGUSR1, False)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGWINCH, signal.SIGRTMAX})
    keys = "SigBlk", "SigIgn", "SigCgt"
    before = [status(k) for k in keys]
    while True:
        yield
        same([status(k) for k in keys], before)


@moves("alternate signal stack (sigaltstack(2))")
def alternate_stack() -> Stops:
    memory = ctypes.create_string_buffer(1 << 16)
    call("sigaltstack", struct.pack("PiiN", ctypes.addressof(memory), 0, 0, len(memory)), None)
    while True:
        yield
        now = ctypes.create_string_buffer(24)
        call("sigaltstack", None, now)
        same(struct.unpack("PiiN", now.raw), (ctypes.addressof(memory), 0, 0, len(memory)))


@moves("signalfd with an unread signal")
def signalfd() -> Stops:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    fd = call("signalfd", -1, struct.pack("Q", 1 << signal.SIGUSR1 - 1).ljust(128, b"\0"), os.O_NONBLOCK)
    while True:
        os.kill(os.getpid(), signal.SIGUSR1)
        yield
        same(struct.unpack_from("I", os.read(fd, 128)), (signal.SIGUSR1,))


@moves("signals for I/O on a descriptor (O_ASYNC, F_SETOWN, F_SETSIG)")
def async_io() -> Stops:
    number = signal.SIGRTMIN + 6
    signal.pthread_sigmask(signal.SIG_BLOCK, {number})
    r, w = os.pipe()
    fcntl.fcntl(r, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(r, 10, int(number))  # F_SETSIG
    fcntl.fcntl(r, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    while True:
        yield
        same((fcntl.fcntl(r, fcntl.F_GETOWN), fcntl.fcntl(r, 11)), (os.getpid(), number))
        os.write(w, b"x")
        same(signal.sigwait({number}), number)
        same(os.read(r, 10), b"x")


@moves("signal at the death of the parent (PR_SET_PDEATHSIG)")
def parent_death() -> Stops:
    r, w = os.pipe()

    def orphan() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
        prctl(1, signal.SIGUSR2)
        os.write(w, b"ready")
        signal.sigwait({signal.SIGUSR2})
        os.write(w, b"told")
        os._exit(0)

    while True:
        pid = child(lambda: child(orphan))
        same(os.read(r, 10), b"ready")
        yield
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        same(os.read(r, 10), b"told")


@moves("ignored SIGCHLD, so that children leave no zombie")
def no_zombies() -> Stops:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        yield
        pid = os.fork()
        if not pid:
            os._exit(3)
        soon(lambda p=pid: not os.path.exists(f"/proc/{p}"))
