"""epoll, eventfd, timerfd and signalfd."""

import ctypes
import fcntl
import os
import select
import signal
import struct
import time

from random_calls.processes import SIGNALS, choose_process, on_process, signal_set
from random_calls.step import action, descriptors, observer, syscall

SYS_EPOLL_WAIT, SYS_EPOLL_CTL, SYS_EPOLL_CREATE1 = 232, 233, 291
SYS_TIMERFD_CREATE, SYS_TIMERFD_SETTIME, SYS_TIMERFD_GETTIME, SYS_SIGNALFD4 = 283, 286, 287, 289
HOUR = 3600


def epoll_ctl(epoll, command, fd, events, data):
    return syscall(SYS_EPOLL_CTL, epoll, command, fd, struct.pack("=IQ", events, data))


def epoll_wait(epoll):
    buffer = ctypes.create_string_buffer(12 * 100)
    ready = syscall(SYS_EPOLL_WAIT, epoll, buffer, 100, 0)
    return sorted((data, events) for events, data in struct.iter_unpack("=IQ", buffer.raw[: 12 * ready]))


def in_hours(itimerspec):
    interval, _, left, nanoseconds = struct.unpack("4q", itimerspec)
    return interval, round(left / HOUR), bool(left or nanoseconds)


def timerfd_gettime(fd):
    syscall(SYS_TIMERFD_GETTIME, fd, buffer := ctypes.create_string_buffer(32))
    return in_hours(buffer.raw)


@observer
def observe(step):
    for _, fd in sorted(descriptors.items()):
        step.call(fcntl.fcntl, fd, fcntl.F_GETSIG)
        if fd.kind == "timerfd":
            step.call(timerfd_gettime, fd)


@action("epoll", 2)
def epoll(step):
    step.add(syscall(SYS_EPOLL_CREATE1, 0))


@action("epoll", 8)
def watch(step):
    events = step.flags(select.EPOLLIN, select.EPOLLOUT, chance=0.6) | step.flags(select.EPOLLRDHUP, select.EPOLLONESHOT)
    step.call(epoll_ctl, step.pick("eventpoll"), step.choice((1, 1, 1, 2, 3)), step.pick(but=("file", "directory")), events, step.number)


@action("epoll", 5)
def wait_for_events(step):
    step.call(epoll_wait, step.pick("eventpoll"))


@action("events", 2)
def eventfd(step):
    step.add(os.eventfd(step.randrange(3), os.EFD_NONBLOCK))


@action("events", 2)
def count(step):
    step.call(os.eventfd_write, step.pick("eventfd"), step.randrange(100))


@action("events", 3)
def consume(step):
    fd = step.pick("eventfd", "timerfd", "signalfd")
    step.call(os.read, fd, 128, show=lambda data: data[:12] if fd.kind == "signalfd" else data)


@action("events", 2)
def timerfd(step):
    step.add(syscall(SYS_TIMERFD_CREATE, step.choice((time.CLOCK_REALTIME, time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME)), os.O_NONBLOCK))


@action("events", 3)
def set_timerfd(step):
    def timerfd_settime(fd, *times):
        syscall(SYS_TIMERFD_SETTIME, fd, 0, struct.pack("4q", *times), 0)
        time.sleep(0.002)

    step.call(timerfd_settime, step.pick("timerfd"), step.choice((0, 2 * HOUR)), 0, *step.choice(((0, 0), (0, 1), (HOUR, 0))))


@action("pidfds", 2)
def pidfd(step):
    if fd := on_process(step, os.pidfd_open, choose_process(step)):
        step.add(fd)


@action("pidfds", 2)
def signal_by_pidfd(step):
    step.call(signal.pidfd_send_signal, step.pick("pidfd"), int(step.choice(SIGNALS)))


@action("owners", 3)
def set_owner(step):
    def set_async(pid, fd, number):
        fcntl.fcntl(fd, fcntl.F_SETOWN, pid)
        fcntl.fcntl(fd, fcntl.F_SETSIG, number)

    on_process(step, set_async, choose_process(step), step.pick("stream", "dgram", "pipe"), step.choice((0, 35)))


@action("signals")
def signalfd(step):
    step.add(syscall(SYS_SIGNALFD4, -1, signal_set(step.sample(SIGNALS, 3)), 8, os.O_NONBLOCK))
