"""Hold the open of a program or library that asks for CPU numbers until the keeper has confined its process.

That is needed only if the host has more CPUs than home (:mod:`mig.cell.resources.cpu_confinement`). The host never repeats such an open
by itself, because it caches no deferred reply.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable

from mig.cpu import getcpu, numbers
from mig.homefs.arrival import Arrival
from mig.homefs.callers import OPENS_GETCPU, AskCaller
from mig.homefs.guest import Key
from mig.homefs.node import Node, Version, settled, version
from mig.homefs.request import Deferred, InOrder, Request
from mig.homefs.special.programs import is_binary
from mig.kernel import procfs
from mig.kernel.elf import Image

_MAX_VERDICTS = 4096
_verdicts: dict[tuple[Key, Version], bool] = {}  # a server serves one job after another


class GetcpuFiles:
    """The check of the files that one guest opens for reading."""

    def __init__(self, arrival: Arrival, ask: AskCaller, in_order: InOrder) -> None:
        self._arrival, self._ask, self._in_order, self._homes = arrival, ask, in_order, numbers.count()

    def hold(self, r: Request, node: Node, fd: int, reply: bytes | Deferred) -> bytes | Deferred:
        """Return the ``reply`` to an OPEN that has given ``fd``, deferred if the file has such code."""
        if self._homes >= self._arrival.cpus or self._arrival.is_restoring(r.uid) or node.virtual:  # the keeper examines what is restored
            return reply
        node.has_getcpu = is_binary(fd) and not numbers.is_harmless(os.fsdecode(node.name)) and _has_getcpu(node.key, fd)
        if not node.has_getcpu:
            return reply
        begin, opened = (reply.begin, reply.reply) if isinstance(reply, Deferred) else (self._in_order, reply)
        tid, path = r.pid, procfs.readlink(f"/proc/self/fd/{fd}")

        def after_query(answer: Callable[[], None]) -> None:
            def heard(_: bool) -> None:
                begin(answer)

            self._ask(OPENS_GETCPU, tid, node.number, heard, path)

        return Deferred(after_query, opened)


def _has_getcpu(key: Key, fd: int) -> bool:
    """Search the file, once for each version. If it cannot be read, assume that it has such code."""
    try:
        if (verdict := _verdicts.get((key, now := version(os.fstat(fd))))) is None:
            is_settled, verdict = settled(now), getcpu.is_used_by(Image.in_file(fd))
            if len(_verdicts) >= _MAX_VERDICTS:
                _verdicts.clear()
            if is_settled:
                _verdicts[key, now] = verdict
    except OSError as e:
        return e.errno != errno.EFAULT
    return verdict
