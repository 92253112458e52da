"""Queries to systemd. On a machine without systemd every query returns False."""

from __future__ import annotations

import logging
import subprocess
from pathlib import Path

from mig import timeouts

log = logging.getLogger(__name__)


def booted() -> bool:
    """Whether systemd manages this machine, as sd_booted(3)."""
    return Path("/run/systemd/system").is_dir()


def stopping() -> bool:
    """Whether the machine is being shut down or rebooted; blocks for some milliseconds."""
    if not booted():
        return False
    try:
        r = subprocess.run(["systemctl", "is-system-running"], capture_output=True, text=True, timeout=timeouts.LOCAL())
    except (OSError, subprocess.TimeoutExpired) as e:
        log.warning("systemd does not tell whether this machine is shutting down: %s", e)
        return False
    return r.stdout.strip() == "stopping"
