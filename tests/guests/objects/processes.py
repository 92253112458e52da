"""Processes and threads."""

import ctypes
import mmap
import os
import signal
import struct
import subprocess
import threading
import time

from .common import BEFORE, Stops, call, child, moves, prctl, refused, same, soon, status, syscall


@moves("zombie children, with their exit status and user")
def zombies() -> Stops:
    kept = os.fork() or os._exit(0)
    while True:
        pids = []
        for code in (0, 7, 128, 255):
            pid = os.fork()
            if not pid:
                os._exit(code)
            pids.append(pid)
        killed = child(lambda: None)
        os.kill(killed, signal.SIGRTMAX)
        for pid in (*pids, killed):
            soon(lambda p=pid: status("State", p).startswith("Z"))
        yield
        users = {os.waitid(os.P_PID, p, os.WEXITED | os.WNOWAIT).si_uid for p in (*pids, killed)}
        same([os.waitpid(p, 0)[1] for p in (*pids, killed)], [0, 7 << 8, 128 << 8, 255 << 8, signal.SIGRTMAX])
        same((users, status("Uid", kept)), ({os.getuid()}, status("Uid")))
        if os.getuid():  # or the next move would find a tree with several users
            same(status("Groups", kept), status("Groups"))


@moves("child that was stopped by SIGTTIN, as a background job is that reads from its terminal")
def stopped_reader() -> Stops:
    pid = child(lambda: (os.setpgid(0, 0), signal.signal(signal.SIGTTIN, signal.SIG_DFL), signal.raise_signal(signal.SIGTTIN)))
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
    while True:
        yield
        same(os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT).si_status, signal.SIGTTIN)


@moves("children that start and exit constantly, with children of their own")
def births() -> Stops:
    count = mmap.mmap(-1, mmap.PAGESIZE)

    def bear() -> None:
        while True:
            pid = os.fork()
            if not pid:
                grandchild = os.fork()
                if grandchild:
                    os.waitpid(grandchild, 0)
                os._exit(0)
            os.waitpid(pid, 0)
            count[0] = (count[0] + 1) % 256
            time.sleep(0.005)  # who looks at the tree must find it at rest now and then

    child(bear)
    while True:
        yield
        for _ in range(3):
            before = count[0]
            soon(lambda b=before: count[0] != b)


@moves("stopped child, before and after its parent was notified", differs="a stop that the parent has seen is reported again")
def stopped_child() -> Stops:
    known, fresh = child(lambda: None), child(lambda: None)
    os.kill(known, signal.SIGSTOP)
    same(os.waitpid(known, os.WUNTRACED), (known, signal.SIGSTOP << 8 | 0x7F))
    while True:
        os.kill(fresh, signal.SIGSTOP)
        soon(lambda: status("State", fresh).startswith("T"))
        where = yield
        same([status("State", p)[0] for p in (known, fresh)], ["T", "T"])
        same(os.waitpid(fresh, os.WUNTRACED), (fresh, signal.SIGSTOP << 8 | 0x7F))
        again = where not in (BEFORE, "at the end")
        same(os.waitpid(known, os.WUNTRACED | os.WNOHANG), (known, signal.SIGSTOP << 8 | 0x7F) if again else (0, 0))
        os.kill(fresh, signal.SIGCONT)
        same(os.waitpid(fresh, os.WCONTINUED), (fresh, 0xFFFF))


@moves("orphans that go to a subreaper in the tree (PR_SET_CHILD_SUBREAPER)")
def subreaper() -> Stops:
    prctl(36, 1)
    r, w = os.pipe()

    def bear() -> None:
        os.write(w, b"%d\n" % child(lambda: None))
        os._exit(0)

    while True:
        os.waitpid(child(bear), 0)
        orphan = int(os.read(r, 99))
        soon(lambda p=orphan: status("PPid", p) == str(os.getpid()))
        yield
        same(status("PPid", orphan), str(os.getpid()))
        parent = child(bear)
        os.waitpid(parent, 0)
        second = int(os.read(r, 99))
        for pid in (orphan, second):
            os.kill(pid, signal.SIGKILL)
            same(os.waitpid(pid, 0)[1], signal.SIGKILL)


@moves("threads with their names and IDs")
def threads() -> Stops:
    ids: dict[str, int] = {}

    def work(name: str) -> None:
        prctl(15, ctypes.cast(c := ctypes.c_char_p(name.encode()), ctypes.c_void_p).value or 0)
        same(c.value, name.encode())
        ids[name] = threading.get_native_id()
        threading.Event().wait()

    for i in range(5):
        threading.Thread(target=work, args=(f"worker-{i}",), daemon=True).start()
    soon(lambda: len(ids) == 5)
    while True:
        yield
        for name, tid in ids.items():
            with open(f"/proc/self/task/{tid}/comm") as f:
                same(f.read(), f"{name}\n")


@moves("sessions and process groups of children")
def sessions() -> Stops:
    leader = child(os.setsid)
    soon(lambda: os.getsid(leader) == leader)
    group = child(lambda: os.setpgid(0, 0))
    soon(lambda: os.getpgid(group) == group)
    member = child(lambda: os.setpgid(0, group))
    soon(lambda: os.getpgid(member) == group)
    pids = os.getpid(), leader, group, member
    before = [(os.getsid(p), os.getpgid(p)) for p in pids]
    while True:
        yield
        same([(os.getsid(p), os.getpgid(p)) for p in pids], before)


@moves("process group whose leader has exited")
def headless_group() -> Stops:
    leader = child(lambda: os.setpgid(0, 0))
    soon(lambda: os.getpgid(leader) == leader)
    member = child(lambda: os.setpgid(0, leader))
    soon(lambda: os.getpgid(member) == leader)
    os.kill(leader, signal.SIGKILL)
    os.waitpid(leader, 0)
    while True:
        yield
        same(os.getpgid(member), leader)
        os.killpg(leader, 0)


@refused("session whose leader has exited, inside the tree of another session", "foreign-session")
def headless_session() -> Stops:
    r, w = os.pipe()

    def lead() -> None:
        os.setsid()
        os.write(w, b"%d" % child(lambda: None))
        os._exit(0)

    prctl(36, 1)
    leader = child(lead)
    os.waitpid(leader, 0)
    member = int(os.read(r, 99))
    while True:
        yield
        same((os.getsid(member), os.getpgid(member)), (leader, leader))


@refused("child that a subreaper has adopted from another session in the tree", "foreign-session")
def adopted_from_session() -> Stops:
    r, w = os.pipe()

    def between() -> None:
        os.write(w, b"%d" % child(lambda: None))
        os._exit(0)

    prctl(36, 1)
    leader = child(lambda: (os.setsid(), os.waitpid(child(between), 0)))
    member = int(os.read(r, 99))
    soon(lambda: status("PPid", member) == str(os.getpid()))
    while True:
        yield
        same((os.getsid(member), os.waitpid(member, os.WNOHANG)), (leader, (0, 0)))


@refused("process group whose leader has joined another", "abandoned-group")
def abandoned_group() -> Stops:
    leader, member = child(lambda: None), child(lambda: None)
    os.setpgid(leader, leader), os.setpgid(member, leader), os.setpgid(leader, os.getpgrp())
    while True:
        yield
        same(os.getpgid(member), leader)


@moves("futex waits, within a process and between processes")
def futex() -> Stops:
    word = mmap.mmap(-1, mmap.PAGESIZE)
    address = ctypes.addressof(ctypes.c_int.from_buffer(word))

    def wait() -> None:
        while True:
            try:
                syscall(202, address, 0, 0, 0, 0, 0)
                word[8] += 1
            except OSError:
                pass  # woken by a signal, or the value was another

    child(wait)
    while True:
        seen = word[8]
        yield
        soon(lambda: syscall(202, address, 1, 1, 0, 0, 0) == 1)
        soon(lambda s=seen: word[8] == (s + 1) % 256)


def _mutex(kind: int) -> tuple[mmap.mmap, ctypes.c_void_p]:
    """A mutex between processes; ``kind`` 1: its owner's death is told (PTHREAD_MUTEX_ROBUST)."""
    memory, attributes = mmap.mmap(-1, mmap.PAGESIZE), ctypes.create_string_buffer(64)
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory)))
    call("pthread_mutexattr_init", attributes)
    call("pthread_mutexattr_setpshared", attributes, 1)
    call("pthread_mutexattr_setrobust", attributes, kind)
    call("pthread_mutex_init", address, attributes)
    return memory, address


@moves("mutex between processes (PTHREAD_PROCESS_SHARED)")
def shared_mutex() -> Stops:
    memory, mutex = _mutex(0)

    def work() -> None:
        while True:
            call("pthread_mutex_lock", mutex)
            memory[100] = (memory[100] + 1) % 256
            call("pthread_mutex_unlock", mutex)
            time.sleep(0.001)

    child(work)
    while True:
        call("pthread_mutex_lock", mutex)
        held = memory[100]
        yield
        same(memory[100], held)
        call("pthread_mutex_unlock", mutex)
        soon(lambda h=held: memory[100] != h)


@moves("robust mutex whose owner dies")
def robust_mutex() -> Stops:
    while True:
        memory, mutex = _mutex(1)
        owner = child(lambda m=mutex, t=memory: (call("pthread_mutex_lock", m), t.__setitem__(100, 1)))
        soon(lambda t=memory: t[100])
        yield
        same(call("pthread_mutex_trylock", mutex), 16)  # EBUSY
        os.kill(owner, signal.SIGKILL)
        os.waitpid(owner, 0)
        same(call("pthread_mutex_lock", mutex), 130)  # EOWNERDEAD
        call("pthread_mutex_consistent", mutex)
        call("pthread_mutex_unlock", mutex)


@moves("processes that share their descriptor table (clone(2), CLONE_FILES)")
def shared_descriptors() -> Stops:
    r, w = os.pipe()
    pid = syscall(56, 0x400 | signal.SIGCHLD, 0, 0, 0, 0)
    if not pid:
        while True:
            time.sleep(1000)
    while True:
        yield
        same(os.readlink(f"/proc/{pid}/fd/{r}"), os.readlink(f"/proc/self/fd/{r}"))
        fd = os.dup(w)
        same(os.path.exists(f"/proc/{pid}/fd/{fd}"), True)
        os.close(fd)


@refused("processes that share their working directory (clone(2), CLONE_FS)", "shared-directory")
def shared_directory() -> Stops:
    pid = syscall(56, 0x200 | signal.SIGCHLD, 0, 0, 0, 0)
    if not pid:
        while True:
            os.chdir("/tmp")
            time.sleep(0.01)
    while True:
        yield
        os.chdir("/")
        soon(lambda: os.getcwd() == "/tmp")


@moves("waits for several futexes (futex_waitv(2)), or with mask and timeout (futex_wait(2))")
def newer_futex() -> Stops:
    memory = mmap.mmap(-1, mmap.PAGESIZE)
    word = ctypes.addressof(ctypes.c_int.from_buffer(memory))
    never = ctypes.create_string_buffer(struct.pack("qq", int(time.monotonic()) + 100_000, 0))
    several = ctypes.create_string_buffer(struct.pack("QQIIQQII", 0, word, 2, 0, 0, word + 4, 2, 0))

    def wait(counted: int, *arguments: object) -> None:
        while True:
            syscall(*arguments)  # an error ends the child, and with it the count
            memory[counted] += 1

    child(lambda: wait(100, 449, several, 2, 0, 0, 0))
    child(lambda: wait(101, 455, word + 8, 0, 0xFFFFFFFF, 2, never, 1))
    while True:
        before = memory[100], memory[101]
        yield
        for at in (4, 8):
            soon(lambda a=at: syscall(454, word + a, 0xFFFFFFFF, 1, 2) == 1)
        soon(lambda b=before: (memory[100], memory[101]) == (b[0] + 1, b[1] + 1))


@moves("registration for membarrier(2)")
def membarrier() -> Stops:
    for register in (1 << 4, 1 << 6):  # PRIVATE_EXPEDITED, and that of cores
        syscall(324, register, 0, 0)
    while True:
        yield
        for use in (1 << 3, 1 << 5):
            syscall(324, use, 0, 0)


@moves("restartable sequences (rseq(2)), as the C library registers them")
def restartable_sequences() -> Stops:
    offset = ctypes.c_long.in_dll(ctypes.CDLL(None), "__rseq_offset").value
    base = ctypes.c_ulong()
    syscall(158, 0x1003, ctypes.addressof(base))  # ARCH_GET_FS
    before = os.sched_getaffinity(0)
    while True:
        yield
        for cpu in (0, 1):
            os.sched_setaffinity(0, {cpu})
            same(struct.unpack("I", ctypes.string_at(base.value + offset + 4, 4))[0], cpu)
        os.sched_setaffinity(0, before)


def _lone_thread(flag: int) -> Stops:
    ready = threading.Event()
    threading.Thread(target=lambda: (call("unshare", flag), ready.set(), time.sleep(10000)), daemon=True).start()
    ready.wait()
    while True:
        yield


@refused("thread with its own working directory (unshare(2), CLONE_FS)", "lone-thread")
def thread_directory() -> Stops:
    return _lone_thread(0x200)


@refused("thread with its own descriptors (unshare(2), CLONE_FILES)", "lone-thread")
def thread_descriptors() -> Stops:
    return _lone_thread(0x400)


@refused("child with another exit signal than SIGCHLD (clone(2))", "exit-signal")
def exit_signal() -> Stops:
    if not syscall(56, signal.SIGURG, 0, 0, 0, 0):
        os.closerange(0, 1024)
        prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
        while True:
            time.sleep(1000)
    while True:
        yield


@refused("process whose main thread has exited", "dead-leader")
def dead_leader() -> Stops:
    """A child: this one has to answer."""
    pid = os.fork()
    if not pid:
        threading.Thread(target=time.sleep, args=(10000,)).start()
        syscall(60, 0)  # exit(2), of this thread alone
    soon(lambda: status("State", pid).startswith("Z"))
    while True:
        yield
        same(status("Threads", pid), "2")


def _started(pid: int) -> int:
    with open(f"/proc/{pid}/stat") as f:
        return int(f.read().rpartition(")")[2].split()[19])


@moves("process start times, by which programs identify them (psutil)")
def start_times() -> Stops:
    born: dict[int, int] = {}
    while True:
        if not (pid := os.fork()):
            time.sleep(10000)
        born[pid] = _started(pid)
        born.setdefault(os.getpid(), _started(os.getpid()))
        same(max(born.values()), born[pid])
        yield
        same({p: _started(p) for p in born}, born)


@moves("program started by posix_spawn(3), with environment and pipe")
def spawned() -> Stops:
    p = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"A": "b"})
    assert p.stdin and p.stdout
    while True:
        yield
        p.stdin.write(b"through\n"), p.stdin.flush()
        same(p.stdout.readline(), b"through\n")
        with open(f"/proc/{p.pid}/environ", "rb") as f:
            same(f.read(), b"A=b\0")


@refused("process that traces its child (ptrace(2))", "traced")
def tracer() -> Stops:
    pid = child(lambda: None)
    soon(lambda: status("State", pid).startswith("S"))
    syscall(101, 0x4206, pid, 0, 0)  # PTRACE_SEIZE
    while True:
        yield
        same(status("TracerPid", pid), str(os.getpid()))
