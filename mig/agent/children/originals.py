"""Catches the signals that are sent to the originals of a guest's children, between a first move and their replacement by deputies.

An original stays frozen for as long as its memory is served. Its signals are blocked, or a fatal one would take that memory along. They
stay pending until they are taken from there by ptrace.
"""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Iterable
from pathlib import Path

from mig import losses
from mig.agent.deputy_link import as_sent
from mig.deputy import pending_signals
from mig.kernel import procfs
from mig.kernel.ptrace import TraceeDied
from mig.messages.children import ChildSignal

log = logging.getLogger(__name__)


class Originals:
    """The frozen descendants of a process that has left home. All methods block.

    ``tree``: the root and these descendants. ``inner_pids``: their PIDs in their own namespace, if that is not ours.
    """

    def __init__(self, tree: list[int], inner_pids: Iterable[int] = ()) -> None:
        self._tree, self._inner_pids = tree, set(inner_pids) or set(tree)
        self._living = {pid for pid in tree[1:] if procfs.state(pid) is not None}
        self._lock = threading.Lock()

    @property
    def pids(self) -> list[int]:
        """The descendants."""
        return self._tree[1:]

    def collect(self) -> list[ChildSignal]:
        """Return the signals that processes have sent to them since the previous call, those for parents first."""
        found: list[ChildSignal] = []
        with self._lock:
            for pid in [p for p in reversed(self._tree) if p in self._living]:  # so a parent's is never found later than its child's
                try:
                    found[:0] = self._collect(pid)
                except (OSError, TraceeDied) as e:
                    log.info("cannot read the signals of the original %d: %s", pid, e)
                    if not procfs.is_dying(pid):  # else the next pass reports its death
                        self._living.discard(pid)
                        losses.report(f"signals for its process {pid} were lost during its move ({e})")
        return [m for m in found if m.sender not in self._inner_pids]  # a parent-death signal, as the conversion ends the root's threads

    def close(self) -> None:
        """Report nothing more: they are about to be killed by us."""
        with self._lock:
            self._living = set()

    def forget_dead(self) -> None:
        """Ignore those that are dead now: the conversion of the root may have killed them by their parent-death signal."""
        self._living = {pid for pid in self._living if not procfs.is_dying(pid)}

    def _collect(self, pid: int) -> list[ChildSignal]:
        if procfs.state(pid) == "Z":  # the freezer lets fatal signals through
            self._living.discard(pid)
            sig = int(Path(f"/proc/{pid}/stat").read_bytes().split()[-1]) & 0x7F
            return [ChildSignal(pid=pid, sig=sig)] if sig else []
        if not (pending := procfs.status(pid).shd_pending):
            return []
        taken = [as_sent(s, pid) for s in pending_signals.take_sent(pid)]
        stops = [ChildSignal(pid=pid, sig=int(signal.SIGSTOP))] if pending >> (signal.SIGSTOP - 1) & 1 else []  # it has taken effect
        return stops + [ChildSignal(pid=pid, sig=s.sig, sender=s.pid, origin=s.origin) for s in taken]
