"""Files of /proc and /sys."""

import ctypes
import mmap
import os

from .common import Stops, child, moves, refused, same


def _held(path: str, starts: bytes = b"", flags: int = os.O_RDONLY) -> Stops:
    fd = os.open(path, flags)
    while True:
        yield
        os.lseek(fd, 0, 0)
        same(os.read(fd, 4096).startswith(starts), True)


@moves("its own statistics (/proc/self/stat)")
def stat() -> Stops:
    return _held("/proc/self/stat", b"%d " % os.getpid())


@refused("a file of /proc/self that is written too (oom_score_adj)", "kernel-file")
def written() -> Stops:
    fd = os.open("/proc/self/oom_score_adj", os.O_RDWR)
    while True:
        yield
        os.lseek(fd, 0, 0)
        same(os.read(fd, 9)[-1:], b"\n")


@moves("its directory of descriptors (/proc/self/fd)")
def descriptors() -> Stops:
    fd = os.open("/proc/self/fd", os.O_RDONLY)
    while True:
        yield
        same(str(fd) in os.listdir(fd), True)


@moves("what it can read of itself (/proc/self/maps, smaps, environ, cgroup, status, …)")
def itself() -> Stops:
    names = "maps", "smaps", "smaps_rollup", "environ", "cgroup", "status", "limits", "net/dev", "task"
    fds = [os.open(f"/proc/self/{name}", os.O_RDONLY) for name in names]
    while True:
        yield
        same([len(os.pread(fd, 8, 0)) for fd in fds[:-1]], [8] * (len(fds) - 1))
        same(os.listdir(fds[-1]), [str(os.getpid())])


@moves("its own memory, to read and to write (/proc/self/mem)")
def memory() -> Stops:
    fd, room = os.open("/proc/self/mem", os.O_RDWR), mmap.mmap(-1, 4096, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    room[:3] = b"old"
    at = ctypes.addressof(ctypes.c_char.from_buffer(room))
    while True:
        yield
        same(os.pread(fd, 3, at), room[:3])
        os.pwrite(fd, room[2::-1], at)
        same(sorted(room[:3]), sorted(b"old"))


@refused("its page map (/proc/self/pagemap)", "kernel-file")
def page_map() -> Stops:
    fd = os.open("/proc/self/pagemap", os.O_RDONLY)
    while True:
        yield
        same(len(os.pread(fd, 8, 0)), 8)


@moves("the machine's load, memory and time (/proc/loadavg, meminfo, uptime, stat)")
def machine() -> Stops:
    fds = [os.open(f"/proc/{name}", os.O_RDONLY) for name in ("loadavg", "meminfo", "uptime", "stat", "zoneinfo")]
    while True:
        yield
        same([len(os.pread(fd, 10, 0)) for fd in fds], [10] * 5)


@refused("kernel settings (/proc/sys)", "kernel-file")
def settings() -> Stops:
    return _held("/proc/sys/vm/overcommit_memory")


@moves("files of /sys (CPUs that are online)")
def sysfs() -> Stops:
    return _held("/sys/devices/system/cpu/online", b"0")


@refused("a namespace (/proc/self/ns/net)", "kernel-file")
def namespace() -> Stops:
    fd = os.open("/proc/self/ns/net", os.O_RDONLY)
    while True:
        yield
        same(os.fstat(fd).st_ino > 0, True)


@moves("files of a child")
def of_child() -> Stops:
    pid = child(lambda: None)
    fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY)
    while True:
        yield
        same(os.pread(fd, 99, 0).split()[0], b"%d" % pid)


@refused("files of a process that has exited", "proc-file")
def of_ended() -> Stops:
    pid = child(lambda: None)
    fd = os.open(f"/proc/{pid}", os.O_RDONLY)
    os.kill(pid, 9)
    os.waitpid(pid, 0)
    while True:
        yield
        same(os.readlink(f"/proc/self/fd/{fd}"), f"/proc/{pid} (deleted)")


@refused("files of another process", "proc-file")
def of_another() -> Stops:
    return _held("/proc/1/stat")
