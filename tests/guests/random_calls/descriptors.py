"""Calls for any descriptor, and pipes."""

import contextlib
import fcntl
import os
import select
import stat
import struct
import termios
import time

from random_calls.step import action, descriptors, observer

STREAMS = "pipe", "fifo", "stream", "tcp"
DATAGRAMS = "dgram", "seqpacket"
SEEKABLE = "file", "memfd"
STATUS_FLAGS = os.O_ACCMODE | os.O_APPEND | os.O_NONBLOCK | os.O_PATH | os.O_SYNC | os.O_NOATIME | os.O_ASYNC
_EVENTS = select.POLLIN | select.POLLOUT | select.POLLPRI | select.POLLRDHUP
_UNCOMPARED = {"fifo": select.POLLHUP, "tcp": select.POLLHUP | select.POLLERR}
"""See limits.md: named pipes that have had no writer, and connections whose peer has closed."""


def settle(fd):
    """Wait for the kernel thread that passes on a terminal's data, or for a packet that goes through home."""
    if fd.kind in ("pty", "tcp"):
        time.sleep(0.004)
    while fd.kind == "tcp" and descriptors.get(fd) is fd and _is_sending(fd):
        time.sleep(0.004)


def _is_sending(fd):
    p = select.poll()
    p.register(fd, 0)
    return any(fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4))) and not p.poll(0)


def poll(fd):
    p = select.poll()
    p.register(fd, _EVENTS)
    return sum(events for _, events in p.poll(0)) & ~_UNCOMPARED.get(fd.kind, 0)


def is_broken(fd):
    """Return whether this is an anonymous pipe that has lost one end. Only /proc could bring that back."""
    return fd.kind == "pipe" and poll(fd) & (select.POLLERR | select.POLLHUP)


def has_room(fd):
    """A restored pipe is packed differently, so it fills up at another byte. A datagram to a closed peer discards the unread ones."""
    if fd.kind == "dgram":
        return not unread(fd)
    return fd.kind not in ("pipe", "fifo") or is_broken(fd) or unread(fd) < 12000


def unread(fd):
    return struct.unpack("i", fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))[0]


def status_flags(fd):
    return oct(fcntl.fcntl(fd, fcntl.F_GETFL) & STATUS_FLAGS)


def attributes(fd):
    s = os.fstat(fd)
    if fd.kind in (*SEEKABLE, "fifo", "directory"):
        return stat.filemode(s.st_mode), s.st_uid, s.st_nlink if fd.kind != "directory" else 0, s.st_size if fd.kind in SEEKABLE else 0
    return stat.S_IFMT(s.st_mode), s.st_uid


def aliases(fd):
    """Return the descriptors for the same inode."""
    return [other for other in descriptors.values() if other.kind == fd.kind and os.path.sameopenfile(fd, other)]


@observer
def observe(step):
    step.call(lambda: sorted(int(n) for n in os.listdir("/proc/self/fd")), name="descriptors")
    for _, fd in sorted(descriptors.items()):
        for function in (status_flags, os.get_inheritable, attributes, poll):
            step.call(function, fd)
        if is_broken(fd):
            continue
        if fd.kind in (*STREAMS, *DATAGRAMS, "pty"):
            step.call(unread, fd)
        if fd.kind in (*STREAMS, *DATAGRAMS, *SEEKABLE, "directory"):
            step.call(aliases, fd)
        if fd.kind in ("pipe", "fifo"):
            step.call(fcntl.fcntl, fd, fcntl.F_GETPIPE_SZ)
        if fd.kind in SEEKABLE:
            step.call(os.lseek, fd, 0, os.SEEK_CUR)
            step.call(os.pread, fd, 1 << 16, 0)
            step.call(os.pread, fd, 1 << 20, 5 << 20)


@action("all", 0)
def drain(step):
    for _, fd in sorted(descriptors.items()):
        if fd.kind in (*STREAMS, *DATAGRAMS, "eventfd", "pty"):
            while step.call(os.read, fd, 1 << 17):
                settle(fd)


@action("base", 4)
def close(step):
    step.call(os.close, fd := step.pick())
    del descriptors[fd]
    settle(fd)


@action("base", 2)
def duplicate(step):
    fd, number = step.pick(), step.randrange(3, 40)
    if number != fd:
        step.call(os.dup2, fd, descriptors.get(number, number), step.random() < 0.5)
        replaced = descriptors.get(number, fd)
        step.add(number, origin=fd.origin)
        settle(replaced)


@action("base", 8)
def write(step):
    if not has_room(fd := step.pick(*STREAMS, *DATAGRAMS, *SEEKABLE)):
        return
    if fd.kind != "tcp":
        step.call(os.write, fd, step.data())
    elif not poll(fd) & select.POLLRDHUP:
        step.call(os.write, fd, step.data((1, 10, 100)))
    else:
        with contextlib.suppress(OSError):  # the first write to a closed peer succeeds only while the kernel still has its socket
            os.write(fd, b"late")
    settle(fd)


@action("base", 5)
def read(step):
    step.call(os.read, step.pick(*STREAMS, *DATAGRAMS, *SEEKABLE), step.choice((1, 2, 8, 50, 4096, 10000)))


@action("base")
def toggle_append(step):
    fd = step.pick(*SEEKABLE, *STREAMS)
    step.call(fcntl.fcntl, fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & STATUS_FLAGS ^ os.O_APPEND)


@action("reopen", 3)
def reopen(step):
    def through_proc(fd, flags):
        return os.open(f"/proc/self/fd/{int(fd)}", flags)

    fd = step.pick("pipe", "fifo", "directory", *SEEKABLE)
    flags = step.choice((os.O_RDONLY, os.O_WRONLY, os.O_RDWR)) | os.O_NONBLOCK
    if is_broken(fd):
        return
    if new := step.call(through_proc, fd, flags):
        step.add(new, origin=fd.origin)


@action("pipes", 4)
def pipe(step):
    step.add(*os.pipe2(os.O_NONBLOCK))


@action("pipes")
def resize(step):
    step.call(fcntl.fcntl, step.pick("pipe", "fifo"), fcntl.F_SETPIPE_SZ, step.choice((1 << 16, 1 << 17, 1 << 18)))


@action("pipes", 2)
def splice(step):
    source, target = step.pick("pipe", "fifo", "stream"), step.pick("pipe", "fifo", "stream", *SEEKABLE)
    if has_room(target):
        step.call(lambda *args: os.splice(*args, flags=os.SPLICE_F_NONBLOCK), source, target, step.choice((1, 50, 5000)), name="splice")
