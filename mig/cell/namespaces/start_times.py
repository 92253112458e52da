"""When the processes of a guest were started, as it is told.

Programs know a process by its number and by when it was started (field 22 of ``/proc/PID/stat``): psutil takes one whose time has changed
for another.  The kernel tells when CRIU has made it, and there is no way to change that.  So the ``stat`` of each process that was restored
is covered by a file of ours, which is read anew each time and says the same but for that field.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import queue
import stat
import threading
from collections.abc import Iterable, Mapping

from mig import timeouts
from mig.homefs import protocol as p
from mig.kernel import libc, procfs

log = logging.getLogger(__name__)

_PLACE = "tty"
"""A directory of /proc in which our files are for the moment in which they are mounted on others."""
_START = 22
_MOST = 4096
"""Bytes of a write, of which there is none: the kernel wants room for one."""
_FOR_EVER = 1 << 40
"""Seconds."""


def proc_of(init: int) -> int:
    """A descriptor of the /proc that the cell has.  The way there leads over home's files: with this one nobody waits for a silent home."""
    return os.open(f"/proc/{init}/root/proc", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)


class StartTimes:
    """Of the guest in the cell whose first process is ``init``.  To be made before the guest is there: most is done beside its move."""

    def __init__(self, init: int, proc: int, expected: Iterable[int] = ()) -> None:
        """``proc``: its /proc, see :func:`proc_of`; stays the caller's.  ``expected``: the processes that will come, as far as is known.
        Raises ``OSError``, on a node without FUSE."""
        self._times: dict[int, tuple[int, int]] = {}  # by process, as the guest numbers it: its own file, and the time to tell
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
        """These processes, which stand still, were started at these times, in ticks.  Blocking, for a moment; once."""
        self._orders.put(times)
        self._done.wait(timeouts.FACTS())

    def told(self) -> dict[int, int]:
        """What is told of those that live."""
        living = {}
        for pid, (fd, time) in self._times.items():
            with contextlib.suppress(ProcessLookupError):
                os.pread(fd, 1, 0)
                living[pid] = time
        return living

    def is_open(self, targets: procfs.Targets) -> bool:
        """Whether one of our files is among these descriptors.  CRIU finds it by its name only as long as it covers the other."""
        names = {f"/proc/{pid}/stat" for pid in self._times}
        for pid, its in targets.items():
            for fd in [fd for fd, to in its.items() if to in names]:
                with contextlib.suppress(OSError):  # it has ended
                    if os.stat(f"/proc/{pid}/fd/{fd}").st_dev == self._ours:
                        return True
        return False

    def withdraw(self) -> None:
        """The processes stand still: each has its own file again, which CRIU reads faster."""
        self._orders.put({})
        self._thread.join(timeouts.FACTS())  # it has ended long ago where nothing could be mounted

    def close(self) -> None:
        """No process will come, or all have ended."""
        self._orders.put({})
        self._orders.put({})

    def _work(self, namespace: int, proc: int, expected: Iterable[int]) -> None:
        """In a thread that is in the cell's mount namespace."""
        try:
            libc.unshare(libc.CLONE_FS)
            libc.setns(namespace, libc.CLONE_NEWNS)
            os.fchdir(proc)
            options = f"fd={self._device},rootmode=40000,user_id=0,group_id=0,allow_other"
            libc.mount("stat", _PLACE, "fuse.stat", libc.MS_NOSUID | libc.MS_NODEV, options)
            threading.Thread(target=self._serve, name="stat", daemon=True).start()
            try:
                self._ours = os.lstat(_PLACE).st_dev
                for pid in expected:
                    os.lstat(f"{_PLACE}/{pid}")  # the kernel knows our file from now on: nobody will wait for its answer in the pause
                self._cover(self._orders.get())
            finally:
                libc.umount2(_PLACE, libc.MNT_DETACH)
            self._done.set()
            self._orders.get()
            for pid in self._times:
                with contextlib.suppress(OSError):  # it has ended
                    libc.umount2(f"{pid}/stat", libc.MNT_DETACH)
        except OSError as e:
            log.warning("the guest's processes seem to have been started when they came here: %s", e)
        finally:
            os.close(namespace)
            os.close(proc)
            self._done.set()

    def _cover(self, times: Mapping[int, int]) -> None:
        for pid, time in times.items():
            with contextlib.suppress(FileNotFoundError):
                self._times[pid] = os.open(f"{pid}/stat", os.O_RDONLY | os.O_CLOEXEC), time
                libc.mount(f"{_PLACE}/{pid}", f"{pid}/stat", None, libc.MS_BIND)

    # -- the file system ---------------------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        """Until the last of our files is unmounted, which the end of its process does."""
        buffer = bytearray(1 << 16)
        while True:
            try:
                n = os.readv(self._device, [buffer])
            except OSError as e:
                if e.errno in (errno.ENOENT, errno.EINTR):
                    continue  # whoever asked does not wait any more
                for fd in (self._device, *(fd for fd, _ in self._times.values())):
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
                return p.INIT_OUT.pack(7, min(p.offered_flags(body)[0], 38), _MOST, 0, 64, 48, _MOST, 1, 1, 0, 0, 0, 0, 0)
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
