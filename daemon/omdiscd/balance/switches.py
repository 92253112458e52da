"""A node's openMosix switches and its speed override. They survive a restart of omdiscd, but not a reboot."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os

from mig import paths
from mig.model import Mapped
from mig.records import record

log = logging.getLogger(__name__)

WORDS = {
    "stay": "nothing leaves this node by itself",
    "lstay": "this node's own processes do not leave by themselves; guests may",
    "quiet": "this node's advertised load is frozen, and it does not balance",
}
"""What each switch means when it is on."""


@record()
class Switches(Mapped):
    """The administrator's overrides for the balancer. A ``speed`` of 0 means the measured or configured speed."""

    stay: bool = False
    lstay: bool = False
    quiet: bool = False
    speed: float = 0.0

    @classmethod
    def load(cls) -> Switches:
        """Load the switches that were saved since the last boot, or return the defaults."""
        f = paths.RUN / "switches.json"
        with contextlib.suppress(FileNotFoundError):
            try:
                return cls.from_map(json.loads(f.read_text()))
            except (ValueError, TypeError) as e:
                log.warning("%s is not readable, switches are reset to their defaults: %s", f, e)
        return cls()

    def save(self) -> None:
        """Write the switches to the runtime directory."""
        f = paths.RUN / "switches.json"
        temporary = f.with_suffix(".new")
        temporary.write_text(json.dumps(dataclasses.asdict(self)))
        os.replace(temporary, f)

    def on(self) -> list[str]:
        """Return the names of the switches that are on."""
        return [name for name in WORDS if getattr(self, name)]
