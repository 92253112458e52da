"""The memory of the original processes at home, held until the guest has all of it (post-copy).

The root's memory stays with a *holder*, a process that shares the old address space (:mod:`mig.deputy.convert`). The root's descendants
stay frozen in a cgroup of their own (:class:`HeldMembers`).

The exec that makes the deputy ends the other threads, and the kernel writes into the held memory when a thread exits: zero to its
clear_child_tid, and a flag into each robust futex that it holds. Those pages are copied beforehand, and served from the copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from functools import partial
from typing import TYPE_CHECKING

from mig import timeouts
from mig.criu import images
from mig.deputy.remote_syscalls import injecting
from mig.kernel import cgroup, libc, pidfd, portable, procfs, robust
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import TraceeDied
from mig.memory.source.lazy_memory import LazyMemory
from mig.model import ProcessId

if TYPE_CHECKING:
    from mig.agent.deputy_link import DeputyLink
    from mig.agent.move.home_source import HomeSource

PAGE = 4096
PREFIX = "mig-held-"


async def keep_exit_writes(source: HomeSource) -> None:
    """Copy the pages that the exit of the frozen original's threads will change. Does nothing after a full dump."""
    carrier = source.carrier
    if not isinstance(carrier, LazyMemory) or carrier.source is None:
        return
    pages: dict[int, bytes] = {}
    memory = carrier.source
    for tid_word, head in images.exit_words(source.img, procfs.threads(source.pid)):
        for addr in filter(None, (tid_word, *(word for _, word in robust.entries(partial(memory.read, 0), head)))):
            page = addr & ~(PAGE - 1)
            with contextlib.suppress(OSError):
                pages.setdefault(page, memory.read(0, page, PAGE))
    if pages:
        await memory.save(0, pages)


def cancel_death_signals(source: HomeSource) -> None:
    """Cancel ``PR_SET_PDEATHSIG`` in the originals of the children of all threads but the main one. Blocks, and raises ``OSError``.

    The exec of the deputy ends those threads. The signal would kill a child whose memory is still to be sent, or be forwarded to its copy.
    """
    for child in set(procfs.children(source.pid)).difference(procfs.children(source.pid, has_threads=False)):
        if images.has_death_signal(source.img, child):
            with contextlib.suppress(ProcessLookupError, TraceeDied), injecting(child) as (thread, _):
                thread.syscall("prctl", libc.PR_SET_PDEATHSIG, 0)


class HeldMembers:
    """The descendants of a process that has left home, kept frozen in their own cgroup until their memory is no longer needed.

    The cgroup's name identifies the agent, so that :mod:`mig.agent.cleanup` finds those of an agent that was killed.
    """

    def __init__(self, pids: list[int]) -> None:
        """Move the frozen processes into the cgroup. Raises ``OSError``."""
        me = pidfd.identity(os.getpid())
        self.group = Cgroup(cgroup.root() / f"{PREFIX}{me.pid}-{me.start}")
        self._ending: asyncio.Future[None] | None = None
        self.group.create()
        self.group.freeze()
        for p in pids:
            with contextlib.suppress(ProcessLookupError):
                self.group.add(p)

    async def end(self) -> None:
        """Kill the processes. Idempotent; concurrent callers wait for the same kill."""
        if self._ending is None:
            self._ending = asyncio.ensure_future(asyncio.to_thread(end_group, self.group))
        await asyncio.shield(self._ending)


def end_group(group: Cgroup) -> None:
    """Kill all processes in the cgroup, and remove it. Blocks."""
    group.kill()
    group.remove()


def owner(name: str) -> ProcessId | None:
    """Return the agent that owns the cgroup of held members with this name, or None for any other name."""
    m = re.fullmatch(PREFIX + r"(\d+)-(\d+)(?:-lent)?", name)  # see mig.deputy.remote_syscalls
    return ProcessId(int(m[1]), int(m[2]), pidfd.boot_id()) if m else None


async def release(holder: int, deputy: DeputyLink | None) -> None:
    """Kill the holder, which frees the memory (0.1 s per GiB), and have the deputy reap it."""
    if not holder:
        return
    try:
        fd = portable.pidfd_open(holder)
    except ProcessLookupError:
        return
    loop = asyncio.get_running_loop()
    gone = asyncio.Event()
    loop.add_reader(fd, gone.set)
    try:
        portable.pidfd_send_signal(fd, signal.SIGKILL)
        await asyncio.wait_for(gone.wait(), timeouts.HOLDER_ENDED())
    except (ProcessLookupError, TimeoutError):
        pass
    finally:
        loop.remove_reader(fd)
        os.close(fd)
    if deputy is not None:
        deputy.reap()
