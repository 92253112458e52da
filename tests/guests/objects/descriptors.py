"""Descriptors that have no file name."""

import ctypes
import fcntl
import mmap
import os
import select
import signal
import socket
import struct
import time

from .common import Stops, call, child, directory, moves, refused, same, syscall

F_SETPIPE_SZ, F_GETPIPE_SZ = 1031, 1032


@moves("eventfd")
def eventfd() -> Stops:
    fd = os.eventfd(7, os.EFD_NONBLOCK)
    while True:
        yield
        same(os.eventfd_read(fd), 7)
        os.eventfd_write(fd, 7)


@refused("semaphore eventfd (EFD_SEMAPHORE)", "semaphore")
def eventfd_semaphore() -> Stops:
    fd = os.eventfd(3, os.EFD_NONBLOCK | os.EFD_SEMAPHORE)
    while True:
        yield
        same([os.eventfd_read(fd) for _ in range(3)], [1, 1, 1])
        os.eventfd_write(fd, 3)


@moves("epoll with pipes, an eventfd, another epoll, duplicates and one-shot members")
def epoll() -> Stops:
    r, w = os.pipe()
    r2, w2 = os.pipe()
    event, inner, outer = os.eventfd(0), select.epoll(), select.epoll()
    copy = os.dup(r)
    for fd, how in ((r, select.EPOLLIN), (copy, select.EPOLLIN | select.EPOLLET), (r2, select.EPOLLIN | select.EPOLLONESHOT)):
        outer.register(fd, how)
    inner.register(event, select.EPOLLIN)
    outer.register(inner.fileno(), select.EPOLLIN)
    while True:
        yield
        same(outer.poll(0), [])
        os.write(w, b"a"), os.write(w2, b"b"), os.eventfd_write(event, 1)
        same(sorted(fd for fd, _ in outer.poll(0)), sorted([r, copy, r2, inner.fileno()]))
        same(sorted(fd for fd, _ in outer.poll(0)), sorted([r, inner.fileno()]))
        os.read(r, 9), os.read(r2, 9), os.eventfd_read(event)
        outer.modify(r2, select.EPOLLIN | select.EPOLLONESHOT)


@moves("epoll with one-shot members that have fired, which report no hangup until they are rearmed")
def epoll_fired() -> Stops:
    while True:
        e, pairs = select.epoll(), [socket.socketpair() for _ in range(4)]
        for ours, theirs in pairs:
            e.register(ours, select.EPOLLIN | select.EPOLLONESHOT)
            theirs.send(b"x")
        same(len(e.poll(0)), 4)
        armed = [ours.fileno() for ours, _ in pairs[::2]]
        for fd in armed:
            e.modify(fd, select.EPOLLIN | select.EPOLLONESHOT)
        yield
        for _, theirs in pairs:
            theirs.close()
        same(sorted(fd for fd, _ in e.poll(0)), armed)
        e.modify(pairs[1][0], select.EPOLLIN | select.EPOLLONESHOT)
        same(e.poll(0), [(pairs[1][0].fileno(), select.EPOLLIN | select.EPOLLHUP)])


@moves("epoll with a member whose descriptor was closed, while a duplicate keeps it open")
def epoll_closed_member() -> Stops:
    r, w = os.pipe()
    e, copy = select.epoll(), os.dup(r)
    e.register(r, select.EPOLLIN)
    os.close(r)
    while True:
        yield
        os.write(w, b"a")
        same([fd for fd, _ in e.poll(0)], [r])
        same(os.read(copy, 9), b"a")


@moves("pidfd of a child, also of one that has exited")
def pidfd() -> Stops:
    lives = child(lambda: None)
    fd = os.pidfd_open(lives)
    while True:
        ended = os.fork()
        if not ended:
            os._exit(7)
        other = os.pidfd_open(ended)
        select.select([other], [], [])
        yield
        same(select.select([fd, other], [], [], 0)[0], [other])
        signal.pidfd_send_signal(fd, 0)
        same(os.waitpid(ended, 0), (ended, 7 << 8))
        os.close(other)


@refused("pidfd of a process outside of the tree", "pidfd")
def pidfd_outside() -> Stops:
    fd = os.pidfd_open(1)
    while True:
        yield
        same(select.select([fd], [], [], 0)[0], [])


@moves("pipe with unread data, full, with another size")
def pipe() -> Stops:
    r, w = os.pipe2(os.O_NONBLOCK)
    fcntl.fcntl(w, F_SETPIPE_SZ, 1 << 18)
    while True:
        data = bytes(range(256)) * 1024
        same(os.write(w, data), len(data))
        yield
        same(fcntl.fcntl(w, F_GETPIPE_SZ), 1 << 18)
        same(os.read(r, 1 << 20) == data, True)


@moves("pipe whose last page still has room")
def nearly_full_pipe() -> Stops:
    r, w = os.pipe2(os.O_NONBLOCK)
    while True:
        os.write(w, bytes(15 * 4096 + 10))
        yield
        same(os.write(w, bytes(4000)), 4000)
        same(len(os.read(r, 1 << 20)), 15 * 4096 + 4010)


@refused("pipe in packet mode (O_DIRECT)", "packet-pipe")
def packet_pipe() -> Stops:
    r, w = os.pipe2(os.O_DIRECT)
    while True:
        os.write(w, b"one"), os.write(w, b"two")
        yield
        same((os.read(r, 99), os.read(r, 99)), (b"one", b"two"))


@moves("pipe whose other end has been closed")
def broken_pipe() -> Stops:
    r, w = os.pipe()
    os.write(w, b"last words"), os.close(w)
    r2, w2 = os.pipe()
    os.close(r2)
    while True:
        yield
        got = os.read(r, 99)
        same(got in (b"last words", b""), True)
        same(os.read(r, 99), b"")
        try:
            os.write(w2, b"x")
        except BrokenPipeError:
            continue
        raise AssertionError("a pipe without a reader takes data")


@moves("pipe that was reopened for reading and writing, as by bash's `exec 3<> <(:)`")
def two_way_pipe() -> Stops:
    (r, w), (reader, writer) = os.pipe(), os.pipe()
    alone, beside = (os.open(f"/proc/self/fd/{fd}", os.O_RDWR) for fd in (r, reader))
    os.close(r), os.close(w)
    while True:
        os.write(alone, b"one"), os.write(beside, b"two")
        yield
        same([fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE for fd in (alone, beside, reader, writer)], [2, 2, 0, 1])
        same((os.read(alone, 9), os.read(reader, 9), fcntl.fcntl(alone, F_GETPIPE_SZ)), (b"one", b"two", 1 << 16))
        same(select.select([alone], [], [], 0)[0], [])


@refused("O_PATH descriptor of a pipe or memfd", "path-descriptor")
def path_of_pipe() -> Stops:
    fd = os.open(f"/proc/self/fd/{os.pipe()[0]}", os.O_PATH)
    while True:
        yield
        os.fstat(fd)


@moves("descriptor flags and numbers, and duplicates that share a position")
def flags() -> Stops:
    fd = os.open(f"{directory()}/file", os.O_RDWR | os.O_CREAT | os.O_APPEND)
    os.write(fd, b"0123456789")
    copy = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 700)
    while True:
        os.lseek(fd, 4, 0)
        yield
        same((copy, os.get_inheritable(copy), os.get_inheritable(fd)), (700, False, False))
        same(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND, os.O_APPEND)
        same((os.read(copy, 2), os.read(fd, 2)), (b"45", b"67"))


@moves("devices that are the same everywhere: null, zero, full, random, urandom")
def devices() -> Stops:
    fds = {name: os.open(f"/dev/{name}", os.O_RDWR if name in ("null", "zero", "full") else os.O_RDONLY) for name in
           ("null", "zero", "full", "random", "urandom")}  # fmt: skip
    while True:
        yield
        same((os.read(fds["null"], 4), os.read(fds["zero"], 4), len(os.read(fds["urandom"], 4)), len(os.read(fds["random"], 4))),
             (b"", bytes(4), 4, 4))  # fmt: skip
        same(os.write(fds["null"], b"gone"), 4)


@refused("inotify", "file-watch")
def inotify() -> Stops:
    fd, where = call("inotify_init1", os.O_NONBLOCK), directory()
    call("inotify_add_watch", fd, where.encode(), 0x100)  # IN_CREATE
    while True:
        yield
        os.close(os.open(f"{where}/{time.time_ns()}", os.O_CREAT | os.O_WRONLY))
        same(len(os.read(fd, 4096)) > 16, True)


@refused("fanotify", "file-watch", root=True)
def fanotify() -> Stops:
    call("fanotify_init", 0, os.O_RDONLY)
    while True:
        yield


@refused("io_uring that is polled by the kernel", "io_uring")
def io_uring_polled() -> Stops:
    _ring(2)
    while True:
        yield


@moves("io_uring between two requests")
def io_uring() -> Stops:
    fd, ring, requests, (head, tail, _, _, _, _, numbers), (taken, there, _, _, _, results) = _ring(0)
    done = 0
    while True:
        yield
        for _ in range(11):  # more than there is room for
            slot = done % 4
            requests[64 * slot : 64 * slot + 64] = struct.pack("32xQ24x", 7000 + done)  # does nothing
            struct.pack_into("I", ring, numbers + 4 * slot, slot)
            done += 1
            struct.pack_into("I", ring, tail, done)  # as liburing does, which does not look at what is there
            same(syscall(426, fd, 1, 1, 1, 0, 0), 1)
            same([struct.unpack_from("I", ring, at)[0] for at in (head, there)], [done, done])
            same(struct.unpack_from("Qi", ring, results + 16 * ((done - 1) % 8)), (7000 + done - 1, 0))
            struct.pack_into("I", ring, taken, done)


def _ring(flags: int) -> tuple[int, ctypes.Array[ctypes.c_char], ctypes.Array[ctypes.c_char], tuple[int, ...], tuple[int, ...]]:
    """Room for 4 requests and 8 results: the descriptor, both areas, and the places in the first one."""
    params = ctypes.create_string_buffer(struct.pack("3I", 0, 0, flags), 120)
    fd = syscall(425, 4, params)
    sq, cq = struct.unpack_from("7I", params, 40), struct.unpack_from("6I", params, 80)
    areas = [  # Python's own mmap would keep a duplicate of the descriptor
        (ctypes.c_char * size).from_address(syscall(9, 0, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, at))
        for size, at in ((sq[6] + 16, 0), (4 * 64, 0x10000000))
    ]
    return fd, areas[0], areas[1], sq, cq


@moves("AIO context (io_setup(2)) for buffered files, with results that were not fetched")
def aio() -> Stops:
    context, fd = _aio_context(), os.open(f"{directory()}/f", os.O_RDWR | os.O_CREAT)
    data, result = ctypes.create_string_buffer(b"written", 7), ctypes.create_string_buffer(32)
    done = 0
    while True:
        request = ctypes.create_string_buffer(struct.pack("Q8xHHIQQq16x", 7000 + done, 1, 0, fd, ctypes.addressof(data), 7, 7 * done))
        same(syscall(209, context, 1, ctypes.byref(ctypes.c_void_p(ctypes.addressof(request)))), 1)  # io_submit, of a pwrite
        yield
        same(syscall(208, context, 1, 1, result, 0), 1)  # io_getevents
        same(struct.unpack_from("Q8xq", result), (7000 + done, 7))
        done += 1
        same(os.pread(fd, 999, 0), b"written" * done)


@refused("AIO context beside a file that is open with O_DIRECT", "direct-aio")
def direct_aio() -> Stops:
    _aio_context()
    os.open("/usr/bin/env", os.O_RDONLY | os.O_DIRECT)
    while True:
        yield


def _aio_context() -> int:
    context = ctypes.c_long(0)
    syscall(206, 4, ctypes.byref(context))  # io_setup
    return context.value


@refused("userfaultfd", "kernel-object", root=True)
def userfaultfd() -> Stops:
    syscall(323, 0)
    while True:
        yield


@refused("perf event", "kernel-object", root=True)
def perf() -> Stops:
    attributes = struct.pack("=IIQ", 1, 112, 0).ljust(112, b"\0")  # software event: CPU clock
    syscall(298, ctypes.create_string_buffer(attributes), 0, -1, -1, 0)
    while True:
        yield


@refused("BPF map", "kernel-object", root=True)
def bpf() -> Stops:
    attributes = struct.pack("IIII", 2, 4, 4, 1).ljust(72, b"\0")  # an array
    syscall(321, 0, ctypes.create_string_buffer(attributes), 72)
    while True:
        yield


@refused("Landlock ruleset that is not applied yet", "kernel-object")
def landlock_rules() -> Stops:
    syscall(444, ctypes.create_string_buffer(struct.pack("QQ", 1, 0)), 8, 0)
    while True:
        yield
