"""One step: its random choices, its report, and the descriptors of the process that takes it."""

import ctypes
import errno
import os
import random
import socket
import stat
import zlib

libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.restype = ctypes.c_long

ACTIONS = {}
"""``(function, weight)`` by ``family.name``."""
OBSERVERS = []
"""The functions that report a process's state without changing it."""
descriptors = {}
pids = {}
"""The PIDs of the tree by index. Reports name processes by their index."""
RESERVED_FDS = 100
_SAME_ERRORS = {errno.ECONNREFUSED: errno.ENOTCONN, errno.EXDEV: errno.ENOENT}
"""See limits.md: a datagram to a closed peer, and a rename from or to a deleted directory in /dev/shm."""


def action(family, weight=1):
    def register(function):
        ACTIONS[f"{family}.{function.__name__}"] = function, weight
        return function

    return register


def observer(function):
    OBSERVERS.append(function)
    return function


def syscall(number, *args):
    result = libc.syscall(number, *(ctypes.c_long(a) if isinstance(a, int) else a for a in args))
    if result == -1:
        raise OSError(ctypes.get_errno(), "")
    return result


def process_name(pid):
    return next((f"p{index}" for index, known in pids.items() if known == abs(pid)), "other" if pid else "none")


class Descriptor(int):
    """A descriptor whose report names its kind and the step that made its object."""

    def __repr__(self):
        return f"{int(self)}:{self.kind}#{self.origin}"


def kind_of(fd):
    mode, target = os.fstat(fd).st_mode, os.readlink(f"/proc/self/fd/{fd}")
    if stat.S_ISSOCK(mode):
        s = socket.socket(fileno=fd)
        is_unix, kind = s.family == socket.AF_UNIX, s.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE)
        s.detach()
        return {1: "stream", 2: "dgram", 5: "seqpacket"}[kind] if is_unix else "tcp"
    if target.startswith("anon_inode:"):
        return target[11:].strip("[]")
    if stat.S_ISFIFO(mode):
        return "pipe" if target.startswith("pipe:") else "fifo"
    if stat.S_ISCHR(mode):
        return "pty" if "/pt" in target else "device"
    return "directory" if stat.S_ISDIR(mode) else "memfd" if target.startswith("/memfd:") else "file"


class NothingToDo(Exception):
    """The process has no object for this step."""


class Step(random.Random):
    def __init__(self, number):
        super().__init__(number)
        self.number, self.lines = number, []

    def call(self, function, *args, show=lambda result: result, name=""):
        """Report a call, and return its result, or None if it failed."""
        try:
            result = function(*args)
            text = _brief(show(result))
        except OSError as e:
            result, text = None, errno.errorcode[_SAME_ERRORS.get(e.errno, e.errno)]
        self.lines.append(f"{name or function.__name__}({', '.join(map(_brief, args))}) = {text}")
        return result

    def pick(self, *kinds, but=()):
        """Choose a descriptor. The choice of a step stays the same if the steps that made the others are left out."""
        fitting = [fd for fd in descriptors.values() if (not kinds or fd.kind in kinds) and fd.kind not in but]
        if not fitting:
            raise NothingToDo
        salt = self.getrandbits(32)
        return max(fitting, key=lambda fd: hash((salt, fd.origin, fd.serial)))

    def add(self, *fds, origin=None):
        """Register new descriptors, and return the last."""
        for end, number in enumerate(fds):
            fd = descriptors[number] = Descriptor(number)
            fd.kind, fd.origin, fd.serial = kind_of(number), origin or self.number, self.number * 8 + end
            self.lines.append(f"new {fd!r}")
        return fd

    def flags(self, *choices, chance=0.25):
        return sum(flag for flag in choices if self.random() < chance)

    def data(self, sizes=(1, 3, 10, 100, 4000, 4096, 5000)):
        return self.randbytes(self.choice(sizes))


def _brief(value):
    if isinstance(value, (bytes, bytearray)) and len(value) > 24:
        return f"<{len(value)} bytes {zlib.crc32(value):08x}>"
    return f"({', '.join(map(_brief, value))})" if isinstance(value, (tuple, list)) else repr(value)
