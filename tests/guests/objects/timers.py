"""Clocks and timers."""

import ctypes
import os
import queue
import select
import signal
import struct
import threading
import time

from .common import Stops, between, call, moves, same, soon

LONG = 10000
"""Seconds that no test takes."""


@moves("pending alarm(2)")
def alarm() -> Stops:
    signal.alarm(LONG)
    while True:
        yield
        between(LONG - 900, signal.alarm(LONG), LONG)


@moves("one-shot timer that its handler sets again (setitimer(2))")
def heartbeat() -> Stops:
    beats = [0]

    def beat(*_: object) -> None:
        beats[0] += 1
        signal.setitimer(signal.ITIMER_REAL, 0.003)

    signal.signal(signal.SIGALRM, beat)
    beat()
    while True:
        yield
        before = beats[0]
        soon(lambda b=before: beats[0] > b)


@moves("one-shot POSIX timer that its handler sets again (timer_settime(2))")
def posix_heartbeat() -> Stops:
    beats = [0]
    timer = _timer(1, signal.SIGRTMIN + 1, 0)

    def beat(*_: object) -> None:
        beats[0] += 1
        call("timer_settime", timer, 0, _timespecs(0, 0.003), None)

    signal.signal(signal.SIGRTMIN + 1, beat)
    beat()
    while True:
        yield
        before = beats[0]
        soon(lambda b=before: beats[0] > b)


@moves("setitimer(2): real, virtual and profiling timers")
def itimers() -> Stops:
    kinds = signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
    for k in kinds:
        signal.setitimer(k, LONG, 7)
    while True:
        yield
        for k in kinds:
            left, every = signal.getitimer(k)
            between(LONG - 900, left, LONG + 1)
            same(every, 7.0)


class _Sigevent(ctypes.Structure):
    _fields_ = [("value", ctypes.c_long), *((name, ctypes.c_int) for name in ("signo", "notify", "tid")), ("", ctypes.c_char * 44)]


def _timer(clock: int, signo: int, value: int, notify: int = 0, tid: int = 0) -> ctypes.c_void_p:
    timer, event = ctypes.c_void_p(), _Sigevent(value, signo, notify, tid)
    call("timer_create", clock, ctypes.byref(event), ctypes.byref(timer))
    return timer


def _timespecs(*seconds: float) -> bytes:
    return b"".join(struct.pack("qq", int(s), int(s % 1 * 1e9)) for s in seconds)


def _left(timer: ctypes.c_void_p) -> tuple[float, float]:
    spec = ctypes.create_string_buffer(32)
    call("timer_gettime", timer, spec)
    every, ns, left, left_ns = struct.unpack("4q", spec.raw)
    return every + ns / 1e9, left + left_ns / 1e9


@moves("POSIX timers of real, monotonic and boot time (timer_create(2)), with their signal and value")
def posix_timers() -> Stops:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN + 3})
    timers = [_timer(clock, signal.SIGRTMIN + 3, 70 + clock) for clock in (0, 1, 7)]
    while True:
        for t in timers:
            call("timer_settime", t, 0, _timespecs(3, LONG), None)
        yield
        for i, t in enumerate(timers):
            every, left = _left(t)
            same(every, 3.0)
            between(LONG - 900, left, LONG)
            call("timer_settime", t, 0, _timespecs(0, 0.001), None)
            info = signal.sigwaitinfo({signal.SIGRTMIN + 3})
            same((info.si_signo, info.si_code), (signal.SIGRTMIN + 3, -2))
            same(i, timers.index(t))


@moves("POSIX timer of a thread (SIGEV_THREAD_ID)")
def thread_timer() -> Stops:
    got: list[int] = []
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN + 4})

    def wait() -> None:
        timer = _timer(1, signal.SIGRTMIN + 4, 5, 4, threading.get_native_id())
        call("timer_settime", timer, 0, _timespecs(0.2, 0.2), None)
        while True:
            got.append(signal.sigwaitinfo({signal.SIGRTMIN + 4}).si_signo)

    threading.Thread(target=wait, daemon=True).start()
    while True:
        yield
        got.clear()
        soon(lambda: len(got) > 1)


@moves("POSIX timer of the process's CPU time (CLOCK_PROCESS_CPUTIME_ID)")
def cpu_timer() -> Stops:
    timer = _timer(2, signal.SIGRTMIN, 0)
    call("timer_settime", timer, 0, _timespecs(5, LONG), None)
    while True:
        yield
        every, left = _left(timer)
        same(every, 5.0)
        between(LONG - 900, left, LONG + 1)


@moves("disarmed itimers of CPU time that have an interval")
def disarmed_itimers() -> Stops:
    kinds = signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
    for k in kinds:
        signal.setitimer(k, 0, LONG)
    while True:
        yield
        same([signal.getitimer(k)[0] for k in kinds], [0, 0])


@moves("POSIX timer of a thread's CPU time that signals that thread, as profilers use it")
def thread_cpu_timer() -> Stops:
    requests, spent = queue.SimpleQueue[None](), queue.SimpleQueue[float]()

    def work() -> None:
        timer = _timer(3, signal.SIGRTMIN + 5, 0, 4, threading.get_native_id())
        call("timer_settime", timer, 0, _timespecs(0, LONG), None)
        while True:
            spent.put(0)
            requests.get()
            left, began = _left(timer)[1], time.thread_time()
            while time.thread_time() < began + 0.03:
                pass
            spent.put(left - _left(timer)[1])

    threading.Thread(target=work, daemon=True).start()
    while True:
        spent.get()
        yield
        requests.put(None)
        between(0.025, spent.get(), LONG)


def _timerfd(clock: int, flags: int, every: float, first: float) -> int:
    fd = call("timerfd_create", clock, os.O_NONBLOCK)
    call("timerfd_settime", fd, flags, _timespecs(every, first), None)
    return fd


@moves("timerfd of real, monotonic and boot time, relative and absolute")
def timerfds() -> Stops:
    fds = [_timerfd(clock, 0, 9, LONG) for clock in (0, 1, 7)]
    fds += [_timerfd(clock, 1, 9, time.clock_gettime(clock) + LONG) for clock in (0, 1, 7)]
    while True:
        yield
        for fd in fds:
            spec = ctypes.create_string_buffer(32)
            call("timerfd_gettime", fd, spec)
            every, _, left, _ = struct.unpack("4q", spec.raw)
            same(every, 9)
            between(LONG - 900, left, LONG)


@moves("timerfd that has expired and was not read")
def timerfd_unread() -> Stops:
    while True:
        fd = _timerfd(1, 0, 0, 0.001)
        select.select([fd], [], [])
        yield
        same(select.select([fd], [], [], 0)[0], [fd])
        same(os.read(fd, 8), struct.pack("q", 1))
        os.close(fd)


@moves("periodic timerfd with expirations that were not read")
def timerfd_periodic() -> Stops:
    while True:
        fd = _timerfd(1, 0, 0.001, 0.001)
        time.sleep(0.02)
        yield
        between(19, struct.unpack("q", os.read(fd, 8))[0], LONG * 1000)
        same(select.select([fd], [], [], 60)[0], [fd])
        os.close(fd)


@moves("periodic timerfd, which also counts the periods of the pause")
def timerfd_count() -> Stops:
    while True:
        first = time.monotonic() + 0.1
        fd = _timerfd(1, 1, 0.005, first)
        yield
        select.select([fd], [], [])
        least = (time.monotonic() - first) / 0.005
        count = struct.unpack("q", os.read(fd, 8))[0]
        between(least - 1, count, (time.monotonic() - first) / 0.005 + 1)
        os.close(fd)


@moves("absolute timerfd, which does not expire early, or at all if it is disarmed")
def timerfd_absolute() -> Stops:
    while True:
        deadlines = {(clock, flags): time.clock_gettime(clock) + LONG for clock, flags in ((0, 1), (1, 1), (7, 1), (0, 3))}
        fds = {kind: _timerfd(*kind, 0, deadline) for kind, deadline in deadlines.items()}
        disarmed = _timerfd(1, 1, 0, 0)
        yield
        same(select.select([disarmed], [], [], 0)[0], [])
        for kind, fd in fds.items():
            spec = ctypes.create_string_buffer(32)
            call("timerfd_gettime", fd, spec)
            seconds, ns = struct.unpack("16x2q", spec.raw)
            between(-0.001, time.clock_gettime(kind[0]) + seconds + ns / 1e9 - deadlines[kind], 900)
            os.close(fd)
        os.close(disarmed)


@moves("monotonic, boot and real-time clocks never go back")
def clocks() -> Stops:
    kinds = time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME, time.CLOCK_REALTIME, time.CLOCK_MONOTONIC_RAW
    while True:
        before = [time.clock_gettime(c) for c in kinds]
        yield
        for was, c in zip(before, kinds, strict=True):
            between(was, time.clock_gettime(c), was + 900)


@moves("CPU time used so far (CLOCK_PROCESS_CPUTIME_ID, times(2), getrusage(2))", differs="it restarts from zero on each node")
def cpu_time() -> Stops:
    while True:
        yield
        before = time.process_time(), os.times().user
        while time.process_time() < before[0] + 0.05:
            pass
        same(os.times().user >= before[1], True)


@moves("threads asleep in nanosleep, poll, select, epoll_wait and sigtimedwait")
def sleepers() -> Stops:
    awake: list[str] = []
    r, _ = os.pipe()
    poll, epoll = select.poll(), select.epoll()
    poll.register(r), epoll.register(r)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    kinds = {
        "nanosleep": lambda: time.sleep(2),
        "poll": lambda: poll.poll(2000),
        "select": lambda: select.select([r], [], [], 2),
        "epoll": lambda: epoll.poll(2),
        "sigtimedwait": lambda: signal.sigtimedwait({signal.SIGUSR1}, 2),
    }

    def sleep(name: str) -> None:
        start = time.monotonic()
        kinds[name]()
        awake.append(f"{name}{' too early' if time.monotonic() - start < 2 else ''}")

    while True:
        awake.clear()
        threads = [threading.Thread(target=sleep, args=(name,)) for name in kinds]
        for t in threads:
            t.start()
        yield
        for t in threads:
            t.join()
        same(sorted(awake), sorted(kinds))
