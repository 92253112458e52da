"""System V and POSIX IPC."""

import ctypes
import mmap
import os
import struct
import threading

from .common import Stops, call, child, moves, refused, same

_shmat = ctypes.CDLL(None, use_errno=True).shmat
_shmat.restype = ctypes.c_void_p
_sem_open = ctypes.CDLL(None, use_errno=True).sem_open
_sem_open.restype = ctypes.c_void_p


@refused("System V shared memory that is attached", "sysv-memory")
def shared_memory() -> Stops:
    number = call("shmget", 0, 5000, 0o1600)
    address = _shmat(number, None, 0)
    call("shmctl", number, 0, None)  # IPC_RMID: gone with its last user
    while True:
        yield
        same(ctypes.string_at(address, 1), b"\0")


@refused("System V shared memory that is not attached at the moment", "sysv-object")
def shared_memory_detached() -> Stops:
    number = call("shmget", 0, 5000, 0o1600)
    while True:
        yield
        address = _shmat(number, None, 0)
        same(ctypes.string_at(address, 1), b"\0")
        call("shmdt", ctypes.c_void_p(address))


@refused("System V semaphores", "sysv-object")
def semaphores() -> Stops:
    number = call("semget", 0, 1, 0o1600)
    call("semop", number, struct.pack("Hhh", 0, 5, 0), ctypes.c_size_t(1))
    while True:
        yield
        same(call("semctl", number, 0, 12), 5)  # GETVAL


@refused("System V message queue", "sysv-object")
def message_queue() -> Stops:
    number = call("msgget", 0, 0o1600)
    while True:
        call("msgsnd", number, struct.pack("l8s", 3, b"message"), ctypes.c_size_t(8), 0)
        yield
        got = ctypes.create_string_buffer(16)
        same(call("msgrcv", number, got, ctypes.c_size_t(8), ctypes.c_long(0), 0o4000), 8)
        same(got.raw[8:15], b"message")


@refused("POSIX message queue (mq_open(3))", "message-queue")
def posix_queue() -> Stops:
    name = f"/object-{os.getpid()}".encode()
    fd = call("mq_open", name, os.O_RDWR | os.O_CREAT, 0o600, None)
    call("mq_unlink", name)
    while True:
        call("mq_send", fd, b"message", ctypes.c_size_t(7), 1)
        yield
        got = ctypes.create_string_buffer(8192)
        same(call("mq_receive", fd, got, ctypes.c_size_t(8192), None), 7)


@moves("POSIX semaphore in memory that processes share (sem_init(3))")
def unnamed_semaphore() -> Stops:
    memory = mmap.mmap(-1, mmap.PAGESIZE)
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory)))
    call("sem_init", address, 1, 0)

    def post() -> None:
        while True:
            call("sem_wait", ctypes.c_void_p(address.value + 64 if address.value else 0))
            call("sem_post", address)

    call("sem_init", ctypes.c_void_p(address.value + 64 if address.value else 0), 1, 0)
    child(post)
    while True:
        yield
        call("sem_post", ctypes.c_void_p(address.value + 64 if address.value else 0))
        call("sem_wait", address)


@moves("POSIX semaphore with a name (sem_open(3))")
def named_semaphore() -> Stops:
    name = f"/object-{os.getpid()}".encode()
    first = ctypes.c_void_p(_sem_open(name, os.O_CREAT | os.O_EXCL, 0o600, 0))
    while True:
        call("sem_post", first)
        yield
        again, value = ctypes.c_void_p(_sem_open(name, 0)), ctypes.c_int()  # glibc maps it anew if the device number has changed
        call("sem_trywait", again)
        call("sem_getvalue", first, ctypes.byref(value))
        same(value.value, 0)
        call("sem_close", again)


@moves("POSIX semaphore (sem_open(3)) that a process outside of the tree uses too, as in [process pools](process-pools.md)")
def shared_semaphore() -> Stops:
    names = [f"/object-{os.getpid()}-{n}".encode() for n in range(2)]
    ping, pong = (ctypes.c_void_p(_sem_open(name, os.O_CREAT | os.O_EXCL, 0o600, 0)) for name in names)
    for name in names:
        call("sem_unlink", name)
    alive, held = os.pipe()

    def answer() -> None:
        while True:
            call("sem_wait", ping)
            call("sem_post", pong)

    def leave_tree() -> None:
        if not os.fork():
            for fd in (0, 1, 2, held):
                os.close(fd)
            threading.Thread(target=answer, daemon=True).start()
            os.read(alive, 1)
        os._exit(0)

    os.waitpid(child(leave_tree), 0)
    os.close(alive)
    while True:
        yield
        call("sem_post", ping)
        call("sem_wait", pong)


@moves("POSIX shared memory with a name (shm_open(3))")
def posix_memory() -> Stops:
    name = f"/object-{os.getpid()}".encode()
    fd = call("shm_open", name, os.O_RDWR | os.O_CREAT, 0o600)
    os.ftruncate(fd, 5000)
    memory = mmap.mmap(fd, 5000)
    os.close(fd)
    while True:
        memory[:8] = word = os.urandom(8)
        yield
        with open(b"/dev/shm" + name, "rb") as f:
            same((memory[:8], f.read(8)), (word, word))


@moves("POSIX shared memory that was unlinked (shm_unlink(3))")
def posix_memory_unlinked() -> Stops:
    name = f"/object-{os.getpid()}".encode()
    fd = call("shm_open", name, os.O_RDWR | os.O_CREAT, 0o600)
    os.ftruncate(fd, 5000)
    memory = mmap.mmap(fd, 5000)
    call("shm_unlink", name)
    memory[0] = 65
    while True:
        yield
        same((memory[0], os.pread(fd, 1, 0)), (65, b"A"))
