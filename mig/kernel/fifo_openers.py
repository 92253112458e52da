"""Find the processes that wait in open(2) for the other end of a named pipe. The kernel reports an open only when it has returned."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator

from mig.kernel import as_owner, libc, mounts, procfs, syscalls

_WAITS_IN = {b"wait_for_partner", b"fifo_open", b"0"}
"""The values of /proc/PID/wchan for such a thread: the first function may be inlined, and a kernel without symbols shows 0."""
_OPEN, _CREAT, _OPENAT, _OPENAT2 = 2, 85, 257, 437
_PATH_MAX = _PAGE = 4096


def awaited() -> set[tuple[int, int]]:
    """Return the device and inode of each file in whose open a thread is blocked. This is one pass over /proc, and needs root."""
    found = set()
    for pid, tid in _threads():
        with contextlib.suppress(OSError):  # it has exited or left the call
            if procfs.read(f"/proc/{pid}/task/{tid}/wchan").split(b".")[0] in _WAITS_IN and (file := _opening(pid, tid)):
                found.add(file)
    return found


def _threads() -> Iterator[tuple[int, int]]:
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(ProcessLookupError):
            yield from ((pid, tid) for tid in procfs.threads(pid))


def _opening(pid: int, tid: int) -> tuple[int, int] | None:
    call = procfs.syscall(pid, tid)
    if call is None or call.nr not in (_OPEN, _CREAT, _OPENAT, _OPENAT2) or _is_on_a_host(tid):
        return None
    directory, address = call.args[:2] if call.nr in (_OPENAT, _OPENAT2) else (libc.AT_FDCWD, call.args[0])
    directory, path = ctypes.c_int(directory).value, _string(tid, address)
    if not path.startswith("/"):
        return as_owner.if_denied(tid, libc.identity, f"/proc/{tid}/{'cwd' if directory == libc.AT_FDCWD else f'fd/{directory}'}/{path}")
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, root := os.open(f"/proc/{tid}/root", os.O_PATH | os.O_CLOEXEC))
        stack.callback(os.close, fd := as_owner.if_denied(tid, syscalls.open_in_root, root, path, os.O_PATH | os.O_CLOEXEC))
        return libc.identity(f"/proc/self/fd/{fd}")


def _is_on_a_host(pid: int) -> bool:
    """Return whether ``pid`` is a guest with its home's files, where a lookup would go over the network."""
    return any(m.where == "/" and m.kind == "fuse.homefs" for m in mounts.parse(procfs.read(f"/proc/{pid}/mounts")))


def _string(tid: int, address: int) -> str:
    data = libc.process_vm_readv(tid, address, _PAGE - address % _PAGE)
    if b"\0" not in data:
        data += libc.process_vm_readv(tid, address + len(data), _PATH_MAX)
    return os.fsdecode(data.partition(b"\0")[0])
