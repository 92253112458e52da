"""Expire what a host has cached and wait for its confirmation, before a move or when a mount is parked. No request thread may call this."""

from __future__ import annotations

import logging
import queue
import time
from collections.abc import Collection

from mig import timeouts
from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.coherence.invalidate import Invalidator, stale_file, stale_name
from mig.homefs.operations import Operations

log = logging.getLogger(__name__)


class Expiry:
    """The blocking invalidations of the mount ``name``."""

    def __init__(self, name: str, operations: Operations, invalidator: Invalidator) -> None:
        self._name, self._o, self._invalidator = name, operations, invalidator

    def expire(self, *, heard: bool = True, but: Collection[int] = (), may_time_out: bool = False) -> bool:
        """Expire the host's cached entries and attributes, and return whether it confirmed in time.  The nodes ``but`` are skipped, and
        without ``heard`` so are watched directories.

        Before Linux 6.2 the host cannot expire entries, so this waits until they time out.  With ``may_time_out`` so it does for a host
        that does not confirm, and fails only if that is still connected and may have stale pages or installed software.
        """
        same, changed = self._o.opened_ahead()
        if changed and not self.invalidate([stale_file(node) for node in changed]):
            return may_time_out and not self._invalidator.is_connected
        names, nodes, last = self._o.nodes.cached_metadata(heard=heard, but=but)
        nodes = {node: until for node, until in nodes.items() if node not in same}
        if names and not self._o.expires_only:
            time.sleep(max(0.0, last - time.monotonic()))
            return True
        messages = [stale_name(parent, name) for parent, name in names]
        earlier = self._invalidator.pending_nodes()
        done = self.invalidate(messages + [stale_file(node, attributes_only=True) for node in nodes])
        if done:
            self._o.nodes.expired(nodes)
        elif may_time_out and self._invalidator.is_connected:
            if self._o.nodes.installed_until(earlier) > time.monotonic():
                return False
            time.sleep(max(0.0, last + ARRIVED_S - time.monotonic()))
        return done or may_time_out

    def invalidate(self, messages: list[bytes], *, in_order: bool = False) -> bool:
        """Send the invalidations ``messages`` and return whether the host acknowledged them in time."""
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._invalidator.notify(messages, answers.put, in_order=in_order)
        try:
            return answers.get(timeout=timeouts.BARRIER())
        except queue.Empty:
            log.warning("mount %s did not acknowledge an invalidation in time", self._name)
            return False

    def misnamed(self, entry_s: float, *, tell: bool) -> list[str]:
        """Return the paths of open files that were renamed or removed at home.  With ``tell``, also expire those entries on the host,
        or wait ``entry_s`` for their timeout.
        """
        names = self._o.nodes.misnamed(ever=tell)
        if names and tell:
            if self._o.expires_only:
                self.invalidate([stale_name(parent, name) for parent, name in names])
            else:
                time.sleep(entry_s)
        return list(names.values())
