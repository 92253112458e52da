"""Preserve the start times that /proc reports for a guest's processes.

Programs identify a process by its PID and start time (field 22 of ``/proc/PID/stat``); psutil takes a changed time for PID reuse. The
kernel reports when CRIU created the process, and that cannot be changed. So a FUSE file is bind-mounted over the ``stat`` of each
restored process. It passes the real contents through and replaces that one field.
"""

from __future__ import annotations

import contextlib
import errno
import os
import queue
import stat
import threading
from collections.abc import Iterable, Mapping

from mig import losses, timeouts
from mig.homefs import protocol as p
from mig.kernel import libc, procfs

_STAGING = "tty"
"""The directory in /proc on which the FUSE file system is mounted temporarily, as the source of the bind mounts."""
_START = 22
_MAX_WRITE = 4096
"""The max_write announced to the kernel, which requires one although nothing is written."""
_FOR_EVER = 1 << 40
"""Cache timeout for entries and attributes, in seconds: effectively infinite."""


def proc_of(init: int) -> int:
    """Open the cell's /proc. Its path crosses home's files, so keeping the descriptor avoids blocking on an unreachable home later."""
    return os.open(f"/proc/{init}/root/proc", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)


def report_failure(error: Exception) -> None:
    """Warn that the overrides are missing."""
    losses.warn(f"its processes have got other start times ({error}), so psutil takes them for new ones")


class StartTimes:
    """The start time overrides in the cell whose PID 1 is ``init``. Create it before the restore, so that setup stays out of the pause."""

    def __init__(self, init: int, proc: int, expected: Iterable[int] = ()) -> None:
        """``proc`` comes from :func:`proc_of` and remains the caller's. ``expected`` lists the PIDs that are likely to be restored.

        Raises ``OSError`` on a node without FUSE.
        """
        self._times: dict[int, tuple[int, int]] = {}  # by in-cell PID: the real stat file, and the start time to report
        self._orders: queue.SimpleQueue[Mapping[int, int]] = queue.SimpleQueue()
        self._done = threading.Event()
        self._ours = 0  # the device of our files
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(os.close, device := os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC))
            on_failure.callback(os.close, namespace := os.open(f"/proc/{init}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC))
            on_failure.callback(os.close, proc := os.dup(proc))
            self._device = device
            self._thread = threading.Thread(target=self._work, args=(namespace, proc, expected), name="start times", daemon=True)
            self._thread.start()
            on_failure.pop_all()

    def tell(self, times: Mapping[int, int]) -> None:
        """Set the start times, in clock ticks by in-cell PID, of frozen processes. Blocks briefly; call it only once."""
        self._orders.put(times)
        self._done.wait(timeouts.FACTS())

    def current(self) -> dict[int, int]:
        """Return the overridden start times of the processes that are still alive."""
        living = {}
        for pid, (fd, time) in self._times.items():
            with contextlib.suppress(ProcessLookupError):
                os.pread(fd, 1, 0)
                living[pid] = time
        return living

    def is_open(self, targets: procfs.Targets) -> bool:
        """Return whether the guest has one of the FUSE files open. CRIU can then resolve its path only while it stays mounted."""
        names = {f"/proc/{pid}/stat" for pid in self._times}
        for pid, its in targets.items():
            for fd in [fd for fd, to in its.items() if to in names]:
                with contextlib.suppress(OSError):  # it has ended
                    if os.stat(f"/proc/{pid}/fd/{fd}").st_dev == self._ours:
                        return True
        return False

    def withdraw(self) -> None:
        """Unmount the overrides of the frozen processes, because CRIU reads the real files faster."""
        self._orders.put({})
        self._thread.join(timeouts.FACTS())  # the thread has already exited if mounting failed

    def close(self) -> None:
        """Stop the mounting thread. Call this when all processes have exited or none will be restored."""
        self._orders.put({})
        self._orders.put({})

    def _work(self, namespace: int, proc: int, expected: Iterable[int]) -> None:
        """Enter the cell's mount namespace, mount the overrides, and unmount them on request. Runs in its own thread."""
        try:
            libc.unshare(libc.CLONE_FS)
            libc.setns(namespace, libc.CLONE_NEWNS)
            os.fchdir(proc)
            options = f"fd={self._device},rootmode=40000,user_id=0,group_id=0,allow_other"
            libc.mount("stat", _STAGING, "fuse.stat", libc.MS_NOSUID | libc.MS_NODEV, options)
            threading.Thread(target=self._serve, name="stat", daemon=True).start()
            try:
                self._ours = os.lstat(_STAGING).st_dev
                for pid in expected:
                    os.lstat(f"{_STAGING}/{pid}")  # cache the dentry now, so that no lookup is needed during the pause
                self._cover(self._orders.get())
            finally:
                libc.umount2(_STAGING, libc.MNT_DETACH)
            self._done.set()
            self._orders.get()
            for pid in self._times:
                with contextlib.suppress(OSError):  # it has ended
                    libc.umount2(f"{pid}/stat", libc.MNT_DETACH)
        except OSError as e:
            report_failure(e)
        finally:
            os.close(namespace)
            os.close(proc)
            self._done.set()

    def _cover(self, times: Mapping[int, int]) -> None:
        for pid, time in times.items():
            with contextlib.suppress(FileNotFoundError):
                self._times[pid] = os.open(f"{pid}/stat", os.O_RDONLY | os.O_CLOEXEC), time
                libc.mount(f"{_STAGING}/{pid}", f"{pid}/stat", None, libc.MS_BIND)

    # -- the file system ---------------------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        """Serve FUSE requests until the last override is unmounted, which also happens when its process exits."""
        buffer = bytearray(1 << 16)
        while True:
            try:
                n = os.readv(self._device, [buffer])
            except OSError as e:
                if e.errno in (errno.ENOENT, errno.EINTR):
                    continue  # the request was interrupted
                times, self._times = self._times, {}  # the guest may outlive all restored processes
                for fd in (self._device, *(fd for fd, _ in times.values())):
                    os.close(fd)
                return
            _, op, unique, node, *_ = p.IN_HEADER.unpack_from(buffer)
            if op in (p.FORGET, p.BATCH_FORGET, p.INTERRUPT):
                continue
            try:
                error, reply = 0, self._answer(op, node, memoryview(buffer)[p.IN_HEADER.size : n])
            except OSError as e:
                error, reply = e.errno or errno.EIO, b""
            with contextlib.suppress(OSError):
                os.write(self._device, p.OUT_HEADER.pack(p.OUT_HEADER.size + len(reply), -error, unique) + reply)

    def _answer(self, op: int, node: int, body: memoryview) -> bytes:
        match op:
            case p.INIT:
                return p.INIT_OUT.pack(7, min(p.offered_flags(body)[0], 38), _MAX_WRITE, 0, 64, 48, _MAX_WRITE, 1, 1, 0, 0, 0, 0, 0)
            case p.LOOKUP:
                pid = int(p.name_at(body))
                return p.ENTRY_OUT.pack(pid, 0, _FOR_EVER, _FOR_EVER, 0, 0) + _attributes(pid)
            case p.GETATTR:
                return p.ATTR_OUT.pack(_FOR_EVER, 0, 0) + _attributes(node)
            case p.OPEN:
                return p.OPEN_OUT.pack(0, p.FOPEN_DIRECT_IO, 0)
            case p.READ:
                _, offset, size, *_ = p.READ_IN.unpack_from(body)
                return self._text(node)[offset : offset + size]
            case p.STATFS:
                return bytes(p.STATFS_OUT.size)
            case p.RELEASE | p.DESTROY:
                return b""
        raise OSError(errno.ENOSYS, "only to be read")

    def _text(self, pid: int) -> bytes:
        fd, time = self._times[pid]
        text = os.pread(fd, 4096, 0)
        name, _, rest = text.rpartition(b")")  # a program may be called anything
        fields = rest.split(b" ")
        fields[_START - 2] = b"%d" % time
        return name + b")" + b" ".join(fields)


def _attributes(node: int) -> bytes:
    mode, links = (stat.S_IFDIR | 0o555, 2) if node == 1 else (stat.S_IFREG | 0o444, 1)
    return p.ATTR.pack(node, 0, 0, 0, 0, 0, 0, 0, 0, mode, links, 0, 0, 0, 4096, 0)
