"""Leases of home's ephemeral ports to its guests.

A host's kernel picks source ports without asking home, so no two guests may have the same ones. Each guest gets an equal share of half
the pool in advance, and more on demand (:mod:`mig.cell.resources.ports`). A recalled port stays leased until the keeper reports it
unused.

A lease is a bitmap in a file that its agent keeps locked, so it ends when the agent exits. There is no global lock, which a stopped
agent could hold: an agent writes its claim first, then withdraws any ports that another file also claims.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path

from mig.kernel.fullio import pread_all, pwrite_all
from mig.network import portset

POOL = portset.of([(10240, 32767), (61000, 65534)])
"""The ports available for leases: those below and above the kernel's default ephemeral range, which home's own sockets use."""
GUESTS, LEAST = 128, 32
"""Up to GUESTS guests are guaranteed LEAST ports each, whatever the others request."""
_ON_DEMAND = 10240
"""Ports that are not handed out in advance."""
_MOST_RANGES = 250
"""The maximum number of ranges in a lease. The gaps between them must fit into one write to ``ip_local_reserved_ports``."""
_BLOCK = 176
"""The size of a lease in version 0.1, whose agents lock a file named after the first port, and whose keepers use only
:attr:`Lease.base`.
"""
_BYTES, _TRIES = 8192, 8


def share(guests: int) -> int:
    """Return how many ports each guest gets in advance if there are ``guests`` guests."""
    return max(LEAST, (POOL.bit_count() - GUESTS * LEAST - _ON_DEMAND) // max(1, guests))


def spare(free: int, guests: int) -> int:
    """How many of the ``free`` ports may be leased without taking the minimum of guests that may still come."""
    return max(0, free - max(0, GUESTS - guests) * LEAST)


class Lease:
    """One guest's lease of ephemeral ports, as a file in ``directory``. Raises ``OSError``: ``EUSERS`` if no port is free."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self._directory, self._file = directory, directory / f"lease-{os.getpid()}-{os.urandom(4).hex()}"
        self.lent = self.held = 0
        """``lent`` has the ports that the guest may pick; ``held`` adds the recalled ones that it may still be using."""
        self._fitting: tuple[int, int, int] | None = None
        self._fd = os.open(directory, os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX)
            self._publish()
            self._grow(share(self._guests()), LEAST)
            if not self.lent:
                raise OSError(errno.EUSERS, "this node's other guests have taken all ephemeral port ranges")
        except BaseException:
            self.close()
            raise
        first, last = portset.longest(self.lent, 1)[0]
        self.base = (first, min(last, first + _BLOCK - 1))
        """A range that is never recalled."""

    def _publish(self) -> None:
        """Link the lease file into the directory. It must be locked first, or another agent would remove it as stale."""
        directory = os.open(self._directory, os.O_PATH | os.O_CLOEXEC)
        try:
            os.link(f"/proc/self/fd/{self._fd}", self._file.name, dst_dir_fd=directory)
        finally:
            os.close(directory)

    def _guests(self) -> int:
        return len(os.listdir(self._directory))

    def adjust(self, wanted: int) -> None:
        """Lend the guest's share, or ``wanted`` ports if that is more, as far as they are free.  A small difference changes nothing."""
        guests = self._guests()
        target, have = max(wanted, share(guests)), self.lent.bit_count()
        if have < max(wanted, target * 3 // 5):
            self._grow(target, 0)
        elif have > target * 9 // 8:
            self.recall(target)
        else:
            self._fitting = wanted, guests, self.lent

    def fits(self, wanted: int) -> bool:
        """Return whether :meth:`adjust` is known to change nothing."""
        return self._fitting == (wanted, self._guests(), self.lent)

    def recall(self, keep: int) -> None:
        """Lend only ``keep`` ports, or the base if that is more."""
        base = portset.of([self.base])
        self.lent = base | portset.take(self.lent & ~base, keep - base.bit_count(), _MOST_RANGES)

    def release(self, busy: int) -> None:
        """Give back the recalled ports, except those that are ``busy``."""
        self._hold(self.lent | self.held & busy)

    def _grow(self, target: int, least: int) -> None:
        for _ in range(_TRIES):
            free = POOL & ~self._others() & ~self.lent
            count = min(target - self.lent.bit_count(), max(least, spare((free & ~self.held).bit_count(), self._guests())))
            before, more = self.held, portset.take(free, count, _MOST_RANGES - len(portset.ranges(self.lent)))
            self._hold(before | more)
            contested = more & ~before & self._others() if more else 0
            self._hold(self.held & ~contested)
            self.lent |= more & ~contested
            if not contested:
                return

    def _hold(self, ports: int) -> None:
        if ports != self.held:
            pwrite_all(self._fd, ports.to_bytes(_BYTES, "little"), 0)
            self.held = ports

    def _others(self) -> int:
        """The ports of all other leases; files of agents that have ended are removed."""
        ports = 0
        for path in self._directory.iterdir():
            if path != self._file:
                with contextlib.suppress(FileNotFoundError), path.open("rb") as f:
                    try:
                        fcntl.flock(f, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    except BlockingIOError:
                        if path.name.isdigit():
                            ports |= portset.of([(int(path.name), int(path.name) + _BLOCK - 1)])
                        else:
                            ports |= int.from_bytes(pread_all(f.fileno(), _BYTES, 0), "little")
                    else:
                        path.unlink()
        return ports

    def close(self) -> None:
        """End the lease; idempotent."""
        if self._fd >= 0:
            self._file.unlink(missing_ok=True)
            os.close(self._fd)
            self._fd = -1
