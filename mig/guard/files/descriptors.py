"""Hold more O_PATH descriptors than RLIMIT_NOFILE allows.

Neither a path nor a file handle can replace one: files are renamed, overlayfs has no handles, and those of FUSE expire.  But the limit
applies to each descriptor table, so idle threads with tables of their own hold the files, which are reopened through /proc.
"""

from __future__ import annotations

import errno
import os
import resource
import threading
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from itertools import pairwise

from mig.kernel import libc


class Descriptors(Mapping[int, int]):
    """O_PATH descriptors by number.  One stays valid while fewer than eight others are used.  Raises ``OSError``."""

    def __init__(self) -> None:
        self._most = max(8, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 8)
        self._open = OrderedDict[int, int]()
        self._links: dict[int, str] = {}
        """For each file, its link in /proc if a thread holds it, or else ""."""
        self._holders: list[threading.Thread] = []
        self._closed = threading.Event()

    def __getitem__(self, number: int) -> int:
        if number in self._open:
            self._open.move_to_end(number)
        else:
            self._cache(number, os.open(self._links[number], os.O_PATH | os.O_CLOEXEC))
        return self._open[number]

    def __contains__(self, number: object) -> bool:
        return number in self._links

    def __iter__(self) -> Iterator[int]:
        return iter(self._links)

    def __len__(self) -> int:
        return len(self._links)

    def add(self, number: int, fd: int) -> None:
        """Take ownership of ``fd`` as the file ``number``."""
        self.discard(number)
        self._links[number] = ""
        self._cache(number, fd)

    def discard(self, number: int) -> None:
        """Forget the file ``number``, if there is one."""
        self._links.pop(number, None)
        if number in self._open:
            os.close(self._open.pop(number))

    def close(self) -> None:
        """Close all descriptors."""
        self._closed.set()
        for holder in self._holders:
            holder.join()
        for number in list(self):
            self.discard(number)

    def _cache(self, number: int, fd: int) -> None:
        self._open[number] = fd
        if len(self._open) > self._most:
            if not self._links[next(iter(self._open))]:
                self._hand_over({n: its for n, its in self._open.items() if not self._links[n]})
            os.close(self._open.popitem(last=False)[1])

    def _hand_over(self, fds: dict[int, int]) -> None:
        ready = Future[str]()
        holder = threading.Thread(target=self._hold, args=(sorted(fds.values()), ready), name="descriptors", daemon=True)
        try:
            holder.start()
        except RuntimeError as e:
            raise OSError(errno.EAGAIN, "no thread can be started") from e
        self._holders.append(holder)
        thread = ready.result()
        self._links |= {number: f"/proc/{thread}/fd/{fd}" for number, fd in fds.items()}

    def _hold(self, fds: list[int], ready: Future[str]) -> None:
        try:
            libc.unshare(libc.CLONE_FILES)
            end = max(map(int, os.listdir("/proc/thread-self/fd"))) + 1
            for below, above in pairwise([-1, *fds, end]):  # a copy would keep a connection or a written file open
                if below + 1 < above:
                    libc.close_range(below + 1, above - 1)
            ready.set_result(os.readlink("/proc/thread-self"))
        except OSError as e:
            ready.set_exception(e)
            return
        self._closed.wait()
        libc.close_range(0)  # join() returns before the kernel has ended the thread
