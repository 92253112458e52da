"""Attributes: privileges, limits, scheduling and names."""

import ctypes
import os
import resource
import struct
import threading

from .common import BEFORE, Stops, call, child, moves, prctl, refused, same, soon, status, syscall


@moves("resource limits, soft and hard (setrlimit(2))")
def limits() -> Stops:
    kinds = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_") and name != "RLIMIT_OFILE"]
    new = {resource.RLIMIT_CORE: 0, resource.RLIMIT_NOFILE: 50, resource.RLIMIT_STACK: 1 << 22, resource.RLIMIT_CPU: 5000}
    for k, limit in new.items():
        resource.setrlimit(k, (limit, resource.getrlimit(k)[1]))
    before = [resource.getrlimit(k) for k in kinds]
    while True:
        yield
        same([resource.getrlimit(k) for k in kinds], before)


@moves("nice value, of the process and of one thread")
def nice() -> Stops:
    os.nice(7)
    ids: list[int] = []

    def work() -> None:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 12)
        ids.append(threading.get_native_id())
        threading.Event().wait()

    threading.Thread(target=work, daemon=True).start()
    soon(lambda: ids)
    while True:
        yield
        same((os.getpriority(os.PRIO_PROCESS, 0), os.getpriority(os.PRIO_PROCESS, ids[0])), (7, 12))


@moves("scheduling policy: batch")
def batch() -> Stops:
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    while True:
        yield
        same(os.sched_getscheduler(0), os.SCHED_BATCH)


@moves("scheduling policy: idle")
def idle() -> Stops:
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    while True:
        yield
        same(os.sched_getscheduler(0), os.SCHED_IDLE)


@moves("CPUs that it may use (sched_setaffinity(2))", differs="on a host it may use all CPUs; its own mask applies again at home")
def affinity() -> Stops:
    everywhere, ids = os.sched_getaffinity(0), list[int]()

    def work() -> None:
        ids.append(threading.get_native_id())
        os.sched_setaffinity(0, {1})
        threading.Event().wait()

    threading.Thread(target=work, daemon=True).start()
    soon(lambda: ids and os.sched_getaffinity(ids[0]) == {1})
    os.sched_setaffinity(0, {0})
    while True:
        where = yield
        bound = where not in ("n2", "n3")
        same([os.sched_getaffinity(t) for t in (0, ids[0])], [{0}, {1}] if bound else [everywhere] * 2)


@moves("scheduler slice and reset on fork (sched_setattr(2))")
def time_slice() -> Stops:
    attributes = ctypes.create_string_buffer(struct.pack("IIQiIQQQ", 48, 0, 1, 3, 0, 20_000_000, 0, 0))
    syscall(314, 0, attributes, 0)
    while True:
        yield
        syscall(315, 0, attributes, 48, 0)
        same(struct.unpack("IIQiIQQQ", attributes.raw[:48])[1:6], (0, 1, 3, 0, 20_000_000))


@moves("speculation controls (PR_SET_SPECULATION_CTRL)")
def speculation() -> Stops:
    for which in (0, 1):
        if prctl(52, which) & 1:  # a CPU without the fault has nothing to switch off
            prctl(53, which, 4)
    before = [prctl(52, which) for which in (0, 1)]
    while True:
        yield
        same([prctl(52, which) for which in (0, 1)], before)


@moves("I/O priority (ioprio_set(2))")
def io_priority() -> Stops:
    syscall(251, 1, 0, 2 << 13 | 6)
    ids: list[int] = []

    def work() -> None:
        syscall(251, 1, 0, 3 << 13)
        ids.append(threading.get_native_id())
        threading.Event().wait()

    threading.Thread(target=work, daemon=True).start()
    soon(lambda: ids)
    while True:
        yield
        same([syscall(252, 1, t) for t in (0, ids[0])], [2 << 13 | 6, 3 << 13])


@moves("OOM score adjustment (oom_score_adj)")
def oom_score() -> Stops:
    with open("/proc/self/oom_score_adj", "w") as f:
        f.write("321")
    while True:
        yield
        with open("/proc/self/oom_score_adj") as f:
            same(f.read(), "321\n")


CAPABILITIES = "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"


@moves("capabilities: dropped, inheritable and ambient ones", root=True)
def capabilities() -> Stops:
    prctl(24, 27)  # PR_CAPBSET_DROP: CAP_MKNOD
    fewer = int(status("CapPrm"), 16) & ~(1 << 27 | 1 << 22)
    head = struct.pack("Ii", 0x20080522, 0)
    low, high = fewer & 0xFFFFFFFF, fewer >> 32
    call("capset", head, struct.pack("6I", low, low, 1 << 10, high, high, 0))
    prctl(47, 2, 10)  # PR_CAP_AMBIENT_RAISE: CAP_NET_BIND_SERVICE
    before = [status(k) for k in CAPABILITIES]
    while True:
        yield
        same([status(k) for k in CAPABILITIES], before)


@moves("no new privileges (PR_SET_NO_NEW_PRIVS)")
def no_new_privileges() -> Stops:
    prctl(38, 1)
    while True:
        yield
        same(prctl(39), 1)


def _filter(action: int) -> tuple[bytes, ctypes.Array[ctypes.c_char]]:
    """A seccomp filter that answers acct(2) with this action; the second is its program, which must live as long."""
    code = struct.pack("HBBI" * 4, 0x20, 0, 0, 0, 0x15, 0, 1, 163, 0x06, 0, 0, action, 0x06, 0, 0, 0x7FFF0000)
    program = ctypes.create_string_buffer(code)
    return struct.pack("HxxxxxxP", 4, ctypes.addressof(program)), program


@moves("system call filter (seccomp(2))")
def seccomp() -> Stops:
    prctl(38, 1)
    head, program = _filter(0x00050000 | 77)  # SECCOMP_RET_ERRNO
    syscall(317, 1, 0, ctypes.create_string_buffer(head))
    while True:
        yield
        same((status("Seccomp"), len(program)), ("2", 33))
        try:
            syscall(163, 0)
        except OSError as e:
            same(e.errno, 77)
        else:
            raise AssertionError("the filter is gone")


@refused("supervisor of another's seccomp filter (seccomp_unotify(2))", "kernel-object")
def seccomp_notify() -> Stops:
    prctl(38, 1)
    head, program = _filter(0x7FC00000)  # SECCOMP_RET_USER_NOTIF
    syscall(317, 1, 8, ctypes.create_string_buffer(head))
    while True:
        yield
        same(len(program), 33)


@moves("whether it may be traced and dumped (PR_SET_DUMPABLE)")
def dumpable() -> Stops:
    prctl(4, 0)
    while True:
        yield
        same(prctl(3), 0)


@moves("personality(2): no address randomization")
def personality() -> Stops:
    call("personality", 0x0040000)
    while True:
        yield
        same(call("personality", ctypes.c_ulong(0xFFFFFFFF)), 0x0040000)


@moves("name of the program (PR_SET_NAME)")
def name() -> Stops:
    with open("/proc/self/comm", "w") as f:
        f.write("another name")
    while True:
        yield
        with open("/proc/self/comm") as f:
            same(f.read(), "another name\n")


@moves("overwritten arguments, as by setproctitle, and the environment")
def title() -> Stops:
    with open("/proc/self/stat") as f:
        start, end, env, env_end = (int(n) for n in f.read().rpartition(")")[2].split()[45:49])
    length = end - start
    ctypes.memset(start, 0, length)
    ctypes.memmove(start, b"title", 5)
    with open("/proc/self/environ", "rb") as f:
        before = f.read()
    while True:
        yield
        with open("/proc/self/cmdline", "rb") as f:
            same(f.read().rstrip(b"\0"), b"title")
        with open("/proc/self/environ", "rb") as f:
            same((f.read() == before, env < env_end), (True, True))


@moves("transparent huge pages switched off for the process (PR_SET_THP_DISABLE)")
def no_thp() -> Stops:
    prctl(41, 1)
    while True:
        yield
        same(prctl(42), 1)


@moves("timer slack (PR_SET_TIMERSLACK)")
def timer_slack() -> Stops:
    prctl(29, 77777)
    while True:
        yield
        same(prctl(30), 77777)


@moves("merging of equal pages for the process (PR_SET_MEMORY_MERGE)", root=True)
def merged() -> Stops:
    prctl(67, 1)
    while True:
        yield
        same(prctl(68), 1)


@moves("no memory both writable and executable (PR_SET_MDWE)", differs="after a move it may have such memory again")
def write_or_execute() -> Stops:
    prctl(65, 1)
    while True:
        where = yield
        same(prctl(66), int(where == BEFORE))


@moves("core dump filter (coredump_filter)")
def core_filter() -> Stops:
    with open("/proc/self/coredump_filter", "w") as f:
        f.write("0x11")
    while True:
        yield
        with open("/proc/self/coredump_filter") as f:
            same(f.read(), "00000011\n")


@moves("securebits, and capabilities kept when the user changes (PR_SET_KEEPCAPS)", root=True)
def secure_bits() -> Stops:
    prctl(28, 0x4 | 0x10)
    while True:
        yield
        same(prctl(27), 0x14)


@moves("real, effective and saved user and group, and supplementary groups", root=True)
def credentials() -> Stops:
    os.setgroups([1001, 1002])
    os.setresgid(1000, 1001, 1002)
    os.setresuid(1000, 1001, 1002)
    while True:
        yield
        same((os.getresuid(), os.getresgid(), os.getgroups()), ((1000, 1001, 1002), (1000, 1001, 1002), [1001, 1002]))


@refused("Landlock rules that it applied to itself", "sandbox")
def landlock() -> Stops:
    rules = syscall(444, ctypes.create_string_buffer(struct.pack("Q", 1 << 7)), 8, 0)  # LANDLOCK_ACCESS_FS_MAKE_DIR
    prctl(38, 1)
    syscall(446, rules, 0)
    os.close(rules)
    while True:
        yield
        try:
            os.mkdir("/tmp/landlock")
        except PermissionError:
            continue
        raise AssertionError("the rules are gone")


@refused("its own network namespace (unshare(2))", "namespace", root=True)
def own_network() -> Stops:
    call("unshare", 0x40000000)
    while True:
        yield


@refused("its own time namespace", "namespace", root=True)
def own_clocks() -> Stops:
    call("unshare", 0x80)
    with open("/proc/self/timens_offsets", "w") as f:
        f.write("monotonic 1000 0\n")
    child(lambda: None)
    while True:
        yield


@refused("its own cgroup namespace", "namespace", root=True)
def own_cgroups() -> Stops:
    call("unshare", 0x02000000)
    while True:
        yield
