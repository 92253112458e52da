"""Reloads the configuration and the cluster keys at SIGHUP or ``mosctl reload``.

All components share one :class:`Config` object and read it on each use, so the keys in :data:`LIVE` are updated in place. The other keys
(addresses, sockets, identity) are used only at startup; changes to them are reported and wait for a restart. omdiscd restarts by itself
only when the node has just joined a pool.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mig.config import Config, load, toml
from mig.errors import MigError
from mig.trust import keys
from omdiscd.gossip.seal import Seal

log = logging.getLogger(__name__)

LIVE = frozenset({
    "mem_total", "sample_s", "allow_uids", "allow_gids", "allow_root_guests", "allow_from", "remote_orders", "max_guests", "max_memory",
    "auto", "never", "balance_s", "min_age_s", "rest_s", "transfers", "move_timeout_s", "checkpoint_on", "metrics_listen", "service",
    "standby_s",
})  # fmt: skip
"""Configuration keys that take effect without a restart."""


def changes(now: Config, fresh: Config) -> dict[str, tuple[Any, Any]]:
    """Return the configuration keys that differ, each with its value in use and its value in the file."""
    names = [f.name for f in dataclasses.fields(Config)]
    return {n: (getattr(now, n), getattr(fresh, n)) for n in names if getattr(now, n) != getattr(fresh, n)}


_ANSWERED = 0.1
"""Seconds by which a restart is delayed, so that the requester gets its answer first."""


class Reloader:
    """The handler that reloads ``file`` (as given on the command line) into ``config``. ``anew(reason)`` requests a restart of omdiscd."""

    def __init__(self, file: Path | None, config: Config, seal: Seal, has_key: bool, anew: Callable[[str], None]) -> None:
        self.file, self.config, self.seal, self.has_key, self._anew = file, config, seal, has_key, anew

    def reload(self) -> list[str]:
        """Reload, and return a line for each change. Raises :class:`MigError` for an invalid file, in which case nothing changes."""
        fresh, cluster = load(self.file), keys.load()
        lines = []
        differ = changes(self.config, fresh)
        if cluster and (not self.has_key or (fresh.joined and "joined" in differ)):
            asyncio.get_running_loop().call_later(_ANSWERED, self._anew, "it has joined a pool")
            return ["this node has joined a pool: omdiscd restarts"]
        for name, (old, new) in differ.items():
            if name not in LIVE:
                lines.append(f"{name} = {new!r}: when omdiscd is restarted (now {old!r})")
            else:
                object.__setattr__(self.config, name, new)  # Config is frozen for all other code
                show = toml if name == "service" else repr
                lines.append(f"{name} = {show(new)} (was {show(old)})")
        lines += self._keys(cluster)
        lines = lines or ["nothing has changed"]
        for line in lines:
            log.info("reload: %s", line)
        return lines

    def at_signal(self) -> None:
        """Reload in response to SIGHUP, logging an error instead of raising it."""
        try:
            self.reload()
        except MigError as e:
            log.error("not reloaded, everything stays as it was: %s", e.one_line())

    def _keys(self, cluster: list[bytes]) -> list[str]:
        if bool(cluster) != self.has_key:
            return ["the cluster key: takes effect when omdiscd is restarted, as it decides where omdiscd listens"]
        if not cluster or cluster == self.seal.keys:
            return []
        self.seal.change(cluster)
        first, *rest = (keys.name(k) for k in cluster)
        return [f"key {first} seals" + (f", accepted too: {', '.join(rest)}" if rest else "")]
