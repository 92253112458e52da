"""Count the hits of kernel tracepoints with perf_event_open(2), to learn of system calls that leave no other trace. Needs root."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import functools
import os
import struct
import threading
from collections.abc import Iterable

from mig.kernel import mounts
from mig.kernel.libc import oserror

_NR_PERF_EVENT_OPEN = 298
_PERF_TYPE_TRACEPOINT, _DISABLED, _INHERIT, _REMOVE_ON_EXEC = 2, 1, 2, 1 << 36
_PERF_FLAG_PID_CGROUP, _PERF_FLAG_FD_CLOEXEC = 4, 8
_IOC_ENABLE, _IOC_SET_FILTER = 0x2400, 0x40082406
_ATTR = struct.Struct("=IIQ24xQ16x")  # type, size, config, flags
_libc = ctypes.CDLL(None, use_errno=True)


class Counter:
    """The number of hits of the tracepoint ``event`` ("filelock/flock_lock_inode") that match the ftrace filter ``condition``.

    It counts in ``threads`` and in those that they start, or in the cgroup with the path ``cgroup``, or else in all processes. With
    ``until_exec`` a thread stops counting when it executes a program. The constructor raises ``OSError`` if the kernel lacks the tracepoint
    or forbids its use.
    """

    def __init__(
        self, event: str, condition: str, *, threads: Iterable[int] | None = None, cgroup: str = "", until_exec: bool = False
    ) -> None:
        self._fds: list[int] = []
        options = _DISABLED | _INHERIT * (threads is not None) | _REMOVE_ON_EXEC * until_exec
        attr = _ATTR.pack(_PERF_TYPE_TRACEPOINT, _ATTR.size, int(_describe(event, "id")), options)
        group = os.open(cgroup, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) if cgroup else -1
        flags = _PERF_FLAG_FD_CLOEXEC | _PERF_FLAG_PID_CGROUP * bool(cgroup)
        cpus = range(os.sysconf("SC_NPROCESSORS_CONF"))
        try:
            for target, cpu in [(group, cpu) for cpu in cpus] if threads is None else [(tid, -1) for tid in threads]:
                fd = int(_libc.syscall(_NR_PERF_EVENT_OPEN, attr, target, cpu, -1, ctypes.c_ulong(flags)))
                if fd >= 0:
                    self._fds.append(fd)
                    fcntl.ioctl(fd, _IOC_SET_FILTER, ctypes.create_string_buffer(condition.encode(), 4096))
                    fcntl.ioctl(fd, _IOC_ENABLE, 0)
                elif ctypes.get_errno() not in (errno.ENODEV, errno.ESRCH):  # an offline CPU, or a thread that has exited
                    oserror("perf_event_open", event)
        except OSError:
            self.close()
            raise
        finally:
            if group >= 0:
                os.close(group)

    def read(self) -> int:
        """Return the number of hits so far, or 0 after :meth:`close`."""
        return sum(struct.unpack("=Q", os.read(fd, 8))[0] for fd in self._fds)

    def close(self) -> None:
        """Stop counting. A thread closes the descriptors, because a tracepoint's last user waits for an RCU grace period. Idempotent."""
        fds, self._fds = self._fds, []
        if fds:
            try:
                threading.Thread(target=_close, args=(fds,), name="tracepoint", daemon=True).start()
            except RuntimeError:  # no thread can be started
                _close(fds)


def _close(fds: list[int]) -> None:
    for fd in fds:
        os.close(fd)


def has_field(event: str, name: str) -> bool:
    """Return whether the tracepoint ``event`` has the field ``name``. Raises ``OSError`` if there is no such tracepoint."""
    return f" {name};" in _describe(event, "format")


def kernel_device(device: int) -> int:
    """Return the number that tracepoints show as ``s_dev`` for the ``st_dev`` of a file system."""
    return os.major(device) << 20 | os.minor(device)


@functools.cache
def _describe(event: str, name: str) -> str:
    with open(mounts.open_in("tracefs", f"events/{event}/{name}")) as f:
        return f.read()
