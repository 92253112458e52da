"""Signals, timers, sessions and the attributes of a process. Every signal stays blocked, and is received by a call."""

import _thread
import ctypes
import os
import resource
import signal
import struct
import time

from random_calls.step import NothingToDo, action, libc, observer, pids, process_name, syscall

SIGNALS = [
    signal.SIGHUP, signal.SIGINT, signal.SIGUSR1, signal.SIGSEGV, signal.SIGPIPE, signal.SIGALRM, signal.SIGCHLD,
    signal.SIGURG, signal.SIGWINCH, signal.SIGSYS, 35, 36, 64,
]  # fmt: skip
SYS_RT_SIGACTION, SYS_RT_SIGTIMEDWAIT, SYS_TGKILL, SYS_PRCTL = 13, 128, 234, 157
SYS_TIMER_CREATE, SYS_TIMER_SETTIME, SYS_TIMER_GETTIME, SYS_TIMER_DELETE = 222, 223, 224, 226
SA_NOCLDSTOP, SA_NOCLDWAIT, SA_RESTART, SA_NODEFER = 1, 2, 0x10000000, 0x40000000
PR_SET_PDEATHSIG, PR_GET_PDEATHSIG, PR_SET_NAME, PR_GET_NAME = 1, 2, 15, 16
SI_TIMER, HOUR, TIMERS, TIMER_SIGNAL = -2, 3600, 4, 37

timers = [-1] * TIMERS
"""The IDs that the kernel has chosen."""
os.register_at_fork(after_in_child=lambda: timers.__setitem__(slice(None), [-1] * TIMERS))


def signal_set(signals):
    return struct.pack("Q", sum(1 << (s - 1) for s in signals))


def choose_process(step):
    salt = step.getrandbits(32)
    return max(pids, key=lambda index: hash((salt, index)))


def on_process(step, function, index, *args, show=lambda result: result):
    return step.call(lambda _, *rest: function(pids[index], *rest), f"p{index}", *args, name=function.__name__, show=show)


def disposition(number):
    syscall(SYS_RT_SIGACTION, number, 0, old := ctypes.create_string_buffer(32), 8)
    handler, flags, _, mask = struct.unpack("4Q", old.raw)
    return min(handler, 2), hex(flags), mask


def timer_gettime(slot):
    syscall(SYS_TIMER_GETTIME, timers[slot], buffer := ctypes.create_string_buffer(32))
    interval, _, left, nanoseconds = struct.unpack("4q", buffer.raw)
    return interval, round(left / HOUR), bool(left or nanoseconds)


def prctl_get(what):
    syscall(SYS_PRCTL, what, buffer := ctypes.create_string_buffer(16), 0, 0, 0)
    return buffer.value


def umask():
    os.umask(old := os.umask(0))
    return old


def sigtimedwait(signals):
    info = ctypes.create_string_buffer(128)
    syscall(SYS_RT_SIGTIMEDWAIT, signal_set(signals), info, bytes(16), 8)
    number, _, code, pid, uid, value = struct.unpack_from("3i4xiIi", info.raw)
    if number == signal.SIGCHLD and code == os.CLD_EXITED:  # see limits.md: an adopter gets several zombies in another order
        return number, code, uid
    return (number, code, uid, value) if code == SI_TIMER else (number, code, process_name(pid), uid, value)


@observer
def observe(step):
    step.call(signal.sigpending, show=lambda signals: sorted(map(int, signals)))
    for number in SIGNALS:
        step.call(disposition, int(number))
    for timer in range(TIMERS):
        step.call(timer_gettime, timer)
    step.call(
        lambda: [process_name(pid) for pid in (os.getppid(), os.getpgid(0), os.getsid(0))] if os.getpid() != pids[0] else (), name="ids"
    )
    step.call(umask)
    step.call(os.getpriority, os.PRIO_PROCESS, 0)
    step.call(resource.getrlimit, resource.RLIMIT_NOFILE)
    step.call(prctl_get, PR_GET_NAME)
    step.call(prctl_get, PR_GET_PDEATHSIG)


@action("all", 0)
def drain_signals(step):
    while step.call(sigtimedwait, list(map(int, SIGNALS))):
        pass


@action("signals", 3)
def set_disposition(step):
    def sigaction(number, handler, flags, mask):
        syscall(SYS_RT_SIGACTION, number, struct.pack("4Q", handler, flags, 0, mask), 0, 8)

    flags = step.flags(SA_NOCLDSTOP, SA_NOCLDWAIT, SA_RESTART, SA_NODEFER)
    step.call(sigaction, int(step.choice(SIGNALS)), step.choice((0, 1, 1, 0x1000)), flags, step.randrange(256))


@action("signals", 4)
def send(step):
    def sigqueue(pid, number, value):
        return libc.sigqueue(pid, number, ctypes.c_long(value))

    def tgkill(number):
        return syscall(SYS_TGKILL, os.getpid(), _thread.get_native_id(), number)

    index, number = choose_process(step), int(step.choice(SIGNALS))
    step.choice((
        lambda: on_process(step, os.kill, index, number), lambda: on_process(step, sigqueue, index, number, step.number % 1000),
        lambda: number != signal.SIGCHLD and step.call(tgkill, number),
    ))()  # fmt: skip


@action("signals", 3)
def receive(step):
    step.call(sigtimedwait, sorted(map(int, step.sample(SIGNALS, 7))))


@action("timers", 2)
def create_timer(step):
    def timer_create(slot, clock, notify):
        syscall(SYS_TIMER_CREATE, clock, struct.pack("qii48x", 7, TIMER_SIGNAL, notify), ctypes.byref(timer := ctypes.c_int()))
        timers[slot] = timer.value

    step.call(timer_create, step.randrange(TIMERS), step.choice((time.CLOCK_REALTIME, time.CLOCK_MONOTONIC)), step.choice((0, 0, 0, 1)))


def _take_expirations(step):
    """POSIX leaves open whether a pending signal outlives the setting of its timer."""
    while step.call(sigtimedwait, [TIMER_SIGNAL]):
        pass


@action("timers", 4)
def set_timer(step):
    def timer_settime(slot, *times):
        syscall(SYS_TIMER_SETTIME, timers[slot], 0, struct.pack("4q", *times), 0)
        time.sleep(0.002)

    _take_expirations(step)
    step.call(timer_settime, step.randrange(TIMERS), step.choice((0, 2 * HOUR)), 0, *step.choice(((0, 0), (0, 1), (HOUR, 0))))


@action("timers")
def delete_timer(step):
    def timer_delete(slot):
        timer, timers[slot] = timers[slot], -1
        syscall(SYS_TIMER_DELETE, timer)

    _take_expirations(step)
    step.call(timer_delete, step.randrange(TIMERS))


@action("tree", 2)
def wait(step):
    def waitid(pid, flags):
        return (info := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | flags)) and (info.si_code, info.si_status, info.si_uid)

    on_process(step, waitid, choose_process(step), step.flags(os.WNOWAIT, chance=0.5))


@action("sessions", 2)
def new_session(step):
    step.call(os.setsid)


@action("sessions", 4)
def set_group(step):
    def setpgid(pid, leader):
        os.setpgid(pid, pids[int(leader[1:])])

    index, leader = choose_process(step), choose_process(step)
    if not index or not leader:
        raise NothingToDo
    on_process(step, setpgid, index, f"p{step.choice((index, leader))}")


@action("attributes", 3)
def set_attribute(step):
    def prctl(what, value):
        return syscall(SYS_PRCTL, what, value, 0, 0, 0)

    step.choice((
        lambda: step.call(os.umask, step.choice((0, 0o22, 0o77))),
        lambda: step.call(os.nice, 1),
        lambda: step.call(resource.setrlimit, resource.RLIMIT_NOFILE, (step.choice((300, 500, 1000)), 1000)),
        lambda: step.call(prctl, PR_SET_NAME, step.choice((b"a b", b"x) S (", b"\xff\n", b"fifteen letters"))),
        lambda: os.getpid() != pids[0] and step.call(prctl, PR_SET_PDEATHSIG, step.choice((0, int(signal.SIGUSR1)))),
    ))()  # fmt: skip
