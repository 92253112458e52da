"""Memory."""

import ctypes
import mmap
import os
import re
import resource
import socket
import struct

from .common import BEFORE, Stops, between, call, child, directory, moves, refused, same, soon, status, syscall

READ, WRITE, EXEC = mmap.PROT_READ, mmap.PROT_WRITE, mmap.PROT_EXEC
PRIVATE, SHARED, ANONYMOUS = mmap.MAP_PRIVATE, mmap.MAP_SHARED, mmap.MAP_ANONYMOUS
PAGE = mmap.PAGESIZE
_mmap = ctypes.CDLL(None, use_errno=True).mmap
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long


def area(length: int, protection: int = READ | WRITE, flags: int = PRIVATE | ANONYMOUS, fd: int = -1, at: int = 0) -> int:
    """mmap(2): the address."""
    address = int(_mmap(at, length, protection, flags, fd, 0) or 0)
    if address == 2**64 - 1:
        raise OSError(ctypes.get_errno(), "mmap")
    return address


def seen(address: int) -> tuple[str, set[str]]:
    """Permissions and VmFlags of the area at an address, as /proc/self/smaps tells them."""
    inside, permissions = False, ""
    with open("/proc/self/smaps") as f:
        for line in f:
            if found := re.match(r"([0-9a-f]+)-([0-9a-f]+) (\S+)", line):
                inside, permissions = int(found[1], 16) <= address < int(found[2], 16), found[3]
            elif inside and line.startswith("VmFlags:"):
                return permissions, set(line.split()[1:])
    raise AssertionError(f"nothing is mapped at {address:#x}")


def advise(address: int, length: int, advice: int) -> None:
    """madvise(2)."""
    call("madvise", ctypes.c_void_p(address), ctypes.c_size_t(length), advice)


@moves("code in shared memory that lies before all other code, as just-in-time compilers have it")
def code_before_all() -> Stops:
    at = area(PAGE, flags=SHARED | ANONYMOUS | 0x10, at=0x20000)  # MAP_FIXED
    ctypes.memmove(at, bytes.fromhex("b82a000000c3"), 6)  # return 42
    syscall(10, at, PAGE, READ | EXEC)  # mprotect
    while True:
        yield
        same(ctypes.CFUNCTYPE(ctypes.c_int)(at)(), 42)


@moves("memory that parent and child share (MAP_SHARED|MAP_ANONYMOUS)")
def shared_anonymous() -> Stops:
    m = mmap.mmap(-1, 1 << 20)
    turn = mmap.mmap(-1, PAGE)

    def echo() -> None:
        while True:
            soon(lambda: turn[0])
            m[0:5] = m[0:5].upper()
            turn[0] = 0

    child(echo)
    while True:
        m[0:5], m[-5:] = b"hello", b"there"
        yield
        turn[0] = 1
        soon(lambda: not turn[0])
        same((m[0:5], m[-5:]), (b"HELLO", b"there"))


@moves("file mapped privately and changed in memory only")
def private_file() -> Stops:
    path = f"{directory()}/file"
    with open(path, "wb") as f:
        f.write(b"file" * 5000)
    with open(path, "rb") as f:
        m = mmap.mmap(f.fileno(), 0, flags=PRIVATE, prot=READ | WRITE)
    m[0:4] = b"mine"
    while True:
        yield
        same((m[0:8], m[-4:]), (b"minefile", b"file"))
        with open(path, "rb") as f:
            same(f.read(4), b"file")


@moves("file mapped shared: what is written is in the file")
def shared_file() -> Stops:
    path = f"{directory()}/file"
    with open(path, "w+b") as f:
        f.write(bytes(20000))
        f.flush()
        m = mmap.mmap(f.fileno(), 0)
    for i in range(1, 200):
        m[-1] = i
        yield
        same(m[-1], i)
        m[0] = i
        m.flush()
        with open(path, "rb") as f:
            same(f.read()[:: len(m) - 1], bytes([i, i]))


@moves("deleted file that is mapped")
def deleted_file() -> Stops:
    path = f"{directory()}/file"
    with open(path, "w+b") as f:
        f.write(b"content" * 1000)
        f.flush()
        m = mmap.mmap(f.fileno(), 0)
    os.unlink(path)
    while True:
        yield
        same(m[-7:], b"content")


@moves("protection: PROT_NONE, read only, executable code")
def protection() -> Stops:
    none, readable, code = area(8 * PAGE), area(8 * PAGE), area(PAGE)
    ctypes.memmove(none, b"hidden", 6), ctypes.memmove(readable, b"read", 4)
    ctypes.memmove(code, bytes.fromhex("b8 2a 00 00 00 c3"), 6)  # mov eax, 42; ret
    for address, length, how in ((none, 8 * PAGE, 0), (readable, 8 * PAGE, READ), (code, PAGE, READ | EXEC)):
        call("mprotect", ctypes.c_void_p(address), ctypes.c_size_t(length), how)
    run = ctypes.CFUNCTYPE(ctypes.c_int)(code)
    while True:
        yield
        same([seen(a)[0] for a in (none, readable, code)], ["---p", "r--p", "r-xp"])
        same((run(), ctypes.string_at(readable, 4)), (42, b"read"))
        call("mprotect", ctypes.c_void_p(none), ctypes.c_size_t(PAGE), READ)
        same(ctypes.string_at(none, 6), b"hidden")
        call("mprotect", ctypes.c_void_p(none), ctypes.c_size_t(PAGE), 0)


@moves("area that grows downwards (MAP_GROWSDOWN)")
def grows_down() -> Stops:
    top = area(64 * PAGE, 0) + 60 * PAGE
    area(4 * PAGE, flags=PRIVATE | ANONYMOUS | 0x10 | 0x0100, at=top)  # MAP_FIXED
    call("munmap", ctypes.c_void_p(top - 60 * PAGE), ctypes.c_size_t(60 * PAGE))
    lowest = top
    while True:
        ctypes.memset(lowest, 7, 1)
        yield
        same("gd" in seen(top)[1], True)
        lowest -= PAGE
        ctypes.memset(lowest, 8, 1)
        same(ctypes.string_at(lowest + PAGE, 1), b"\x07")


@moves("locked memory (mlock(2), mlock2(2), mlockall(2))")
def locked() -> Stops:
    now, lazy = area(16 * PAGE), area(16 * PAGE)
    call("mlock", ctypes.c_void_p(now), ctypes.c_size_t(16 * PAGE))
    call("mlock2", ctypes.c_void_p(lazy), ctypes.c_size_t(16 * PAGE), 1)
    while True:
        yield
        same([("lo" in seen(a)[1]) for a in (now, lazy)], [True, True])


@moves("memory locked on fault (MLOCK_ONFAULT)")
def locked_on_fault() -> Stops:
    address = area(1 << 30, flags=PRIVATE | ANONYMOUS | 0x4000)
    with_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    length = 1 << 30 if with_limit == resource.RLIM_INFINITY or not os.getuid() else with_limit // 2 // PAGE * PAGE
    call("mlock2", ctypes.c_void_p(address), ctypes.c_size_t(length), 1)
    ctypes.memset(address, 1, PAGE)
    while True:
        yield
        same({"lo", "lf"} <= seen(address)[1], True)
        between(1, int(status("VmRSS").split()[0]), 100_000)


@moves("droppable memory (MAP_DROPPABLE)")
def droppable() -> Stops:
    address = area(16 * PAGE, flags=0x08 | ANONYMOUS)
    while True:
        ctypes.memset(address, 5, PAGE)
        yield
        same(("dp" in seen(address)[1], ctypes.string_at(address, 1) in (b"\0", b"\x05")), (True, True))


@moves("locking of future mappings (mlockall(MCL_FUTURE))", root=True, differs="what it maps after a move is not locked")
def locked_future() -> Stops:
    call("mlockall", 2)
    while True:
        where = yield
        same("lo" in seen(area(16 * PAGE))[1], where == BEFORE)


ADVICE = {"dd": 16, "dc": 10, "wf": 18, "hg": 14, "nh": 15, "sr": 2, "rr": 1, "mg": 12}
"""VmFlags by the advice that sets them: DONTDUMP, DONTFORK, WIPEONFORK, HUGEPAGE, NOHUGEPAGE, SEQUENTIAL, RANDOM, MERGEABLE."""


@moves("madvise(2): dump, fork, huge page, merge and read-ahead advice")
def advice() -> Stops:
    areas = {flag: area(4 << 20) for flag in ADVICE}
    for flag, address in areas.items():
        advise(address, 4 << 20, ADVICE[flag])
        area(PAGE, 0)  # so that none merges with the next
        ctypes.memset(address, 1, 3 * PAGE)
    while True:
        yield
        same([flag for flag, address in areas.items() if flag not in seen(address)[1]], [])


@moves("sealed memfd (memfd_create(2))")
def memfd() -> Stops:
    fd = os.memfd_create("object", os.MFD_ALLOW_SEALING | os.MFD_CLOEXEC)
    os.write(fd, b"content")
    call("fcntl", fd, 1033, 0x2 | 0x4)  # F_ADD_SEALS: SHRINK, GROW
    m = mmap.mmap(fd, 7)
    while True:
        yield
        same((call("fcntl", fd, 1034), os.readlink(f"/proc/self/fd/{fd}")), (6, "/memfd:object (deleted)"))
        os.pwrite(fd, b"C", 0)
        same((m[:], os.pread(fd, 99, 0)), (b"Content", b"Content"))


@refused("TCP socket that is mapped for zero-copy receive", "mapped-socket")
def mapped_socket() -> Stops:
    with socket.socket() as s:
        at = area(PAGE, READ, SHARED, s.fileno())
        while True:
            yield
            with open("/proc/self/maps") as maps:
                same([int(line.partition("-")[0], 16) for line in maps if "socket:" in line], [at])


@refused("memfd that is sealed against writing and mapped", "sealed-memory")
def memfd_readonly() -> Stops:
    fd = os.memfd_create("const", os.MFD_ALLOW_SEALING)
    os.write(fd, b"constant")
    call("fcntl", fd, 1033, 0x1 | 0x2 | 0x4 | 0x8)  # SEAL, SHRINK, GROW, WRITE
    m = mmap.mmap(fd, 8, prot=READ)
    while True:
        yield
        same((call("fcntl", fd, 1034), m[:]), (15, b"constant"))


@refused("reserved huge pages (MAP_HUGETLB)", "huge-pages")
def huge_pages() -> Stops:
    area(2 << 20, flags=PRIVATE | ANONYMOUS | 0x40000 | 0x4000)  # nothing is reserved: MAP_NORESERVE
    while True:
        yield


@moves("heap that grew (brk(2))")
def heap() -> Stops:
    brk = ctypes.CDLL(None).sbrk
    brk.restype = ctypes.c_void_p
    address = brk(ctypes.c_long(1 << 20))
    ctypes.memset(address, 5, 1 << 20)
    while True:
        yield
        same((brk(ctypes.c_long(0)), ctypes.string_at(address, 3)), (address + (1 << 20), b"\x05\x05\x05"))


@moves("untouched memory, and large holes in mappings")
def untouched() -> Stops:
    address = area(1 << 36, flags=PRIVATE | ANONYMOUS | 0x4000)
    ctypes.memset(address + (1 << 35), 9, 10)
    while True:
        yield
        same((ctypes.string_at(address, 1), ctypes.string_at(address + (1 << 35), 2)), (b"\0", b"\x09\x09"))


@refused("more than 80 TiB of address space, as ThreadSanitizer reserves", "address-space")
def address_space() -> Stops:
    for _ in range(90):
        area(1 << 40, 0)
    while True:
        yield


@refused("no vDSO, as under Valgrind", "vdso")
def no_vdso() -> Stops:
    with open("/proc/self/maps") as maps:
        start, end = (int(address, 16) for address in re.search(r"(\w+)-(\w+) .*\[vdso\]", maps.read()).groups())
    (from_child, to_parent), (from_parent, to_child) = os.pipe(), os.pipe()
    if not os.fork():  # it must not read the clock any more
        os.close(to_child)
        ctypes.CDLL(None).munmap(ctypes.c_void_p(start), ctypes.c_size_t(end - start))
        os.write(to_parent, b"x")
        os.read(from_parent, 1)
        os._exit(0)
    same(os.read(from_child, 1), b"x")
    while True:
        yield


@moves("guard pages (MADV_GUARD_INSTALL)")
def guard_pages() -> Stops:
    address = area(8 << 20)
    advise(address, 16 * PAGE, 102)
    ctypes.memset(address + 16 * PAGE, 3, (8 << 20) - 16 * PAGE)
    r, w = os.pipe()
    while True:
        yield
        same(ctypes.string_at(address + (8 << 20) - 1, 1), b"\x03")
        try:
            os.write(w, ctypes.string_at(address + 16 * PAGE, 1))
            call("write", w, ctypes.c_void_p(address), ctypes.c_size_t(1))
        except OSError as e:
            same((e.errno, os.read(r, 9)), (14, b"\x03"))  # EFAULT
        else:
            raise AssertionError("a guard page can be read")


@moves("sealed mappings (mseal(2))")
def sealed() -> Stops:
    address = area(4 * PAGE)
    ctypes.memset(address, 6, PAGE)
    syscall(462, address, 4 * PAGE, 0)
    while True:
        yield
        same(ctypes.string_at(address, 1), b"\x06")
        try:
            call("munmap", ctypes.c_void_p(address), ctypes.c_size_t(PAGE))
        except PermissionError:
            continue
        raise AssertionError("it can be unmapped")


def key_of(address: int) -> int:
    """The protection key of the area at an address."""
    with open("/proc/self/smaps") as f:
        found = re.findall(r"^([0-9a-f]+)-([0-9a-f]+) .*?^ProtectionKey: +(\d+)", f.read(), re.M | re.S)
    return next(int(key) for start, end, key in found if int(start, 16) <= address < int(end, 16))


@moves("memory protection keys (pkeys(7)), as V8 uses them")
def protection_keys() -> Stops:
    no_access, no_write, size = 1, 2, 2 << 20
    rights = no_write, no_write | no_access, no_write, 0
    try:
        keys = [call("pkey_alloc", 0, r) for r in rights]
    except OSError:
        with open("/proc/cpuinfo") as f:
            same("ospke" in f.read().split(), False)
        keys = []
    areas = [(area(length), length, keys[i]) for i, length in ((0, size), (3, size), (3, PAGE)) if keys]  # two keys have no memory yet
    for address, length, key in areas:
        ctypes.memset(address, key, length)
        call("pkey_mprotect", ctypes.c_void_p(address), ctypes.c_size_t(length), READ | WRITE, key)
    while True:
        yield
        same([call("pkey_get", key) for key in keys], list(rights[: len(keys)]))
        for address, length, key in areas:
            same((key_of(address), seen(address)[0], ctypes.string_at(address + length - 1, 1)), (key, "rw-p", bytes([key])))
        for key in keys:
            call("pkey_mprotect", ctypes.c_void_p(address := area(PAGE)), ctypes.c_size_t(PAGE), READ, key)
            call("munmap", ctypes.c_void_p(address), ctypes.c_size_t(PAGE))


@refused("secret memory (memfd_secret(2))", "secret-memory")
def secret() -> Stops:
    fd = syscall(447, 0)
    os.ftruncate(fd, PAGE)
    address = area(PAGE, flags=SHARED, fd=fd)
    ctypes.memset(address, 4, PAGE)
    while True:
        yield
        same(ctypes.string_at(address, 1), b"\x04")


@moves("parent and children that have mapped other parts of one file, or with another protection, at the same address")
def same_address() -> Stops:
    with open(name := f"{directory()}/parts", "wb") as f:
        f.write(b"".join(bytes([n]) * (1 << 16) for n in range(3)))
    requests, (answers, answer) = [os.pipe() for _ in range(3)], os.pipe()
    at = area(3 << 16)
    syscall(10, at + (2 << 16), 1 << 16, 0)  # mprotect, so that the second area is not merged with its neighbour

    def take(part: int) -> None:
        fd = os.open(name, os.O_RDONLY)
        syscall(9, at, 1 << 16, READ, PRIVATE | 0x10, fd, part % 3 << 16)  # mmap with MAP_FIXED
        os.close(fd)
        syscall(10, at + (1 << 16), 1 << 16, READ | WRITE | EXEC * (part == 3))  # mprotect

    def look() -> bytes:
        return ctypes.string_at(at, 1) + seen(at + (1 << 16))[0].encode()

    def work(part: int) -> None:
        take(part)
        os.write(answer, b"ready")
        while os.read(requests[part - 1][0], 1):
            os.write(answer, look())

    take(0)
    for part in (1, 2, 3):
        child(lambda p=part: work(p))
        os.read(answers, 5)
    while True:
        yield
        got = [os.write(w, b"?") and os.read(answers, 5) for _, w in requests]
        same([look(), *got], [b"\0rw-p", b"\1rw-p", b"\2rw-p", b"\0rwxp"])


@moves("file that is mapped at two places")
def mapped_twice() -> Stops:
    fd = os.memfd_create("twice")
    os.ftruncate(fd, 1 << 20)
    a, b = area(1 << 20, flags=SHARED, fd=fd), area(1 << 20, flags=SHARED, fd=fd)
    number = 0
    while True:
        number += 1
        ctypes.memmove(a, struct.pack("i", number), 4)
        yield
        same(struct.unpack("i", ctypes.string_at(b, 4))[0], number)
        ctypes.memmove(b, struct.pack("i", -number), 4)
        same(struct.unpack("i", ctypes.string_at(a, 4))[0], -number)
