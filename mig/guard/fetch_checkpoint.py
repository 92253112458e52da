"""Fetch a job's last checkpoint back from its guard when home's own are damaged or lost."""

from __future__ import annotations

import logging
import shutil

from mig import timeouts, wire
from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.errors import MigError
from mig.guard import replicate
from mig.guard.state import Guarded
from mig.messages import nodes
from mig.messages.guard import Counts, Ready
from mig.trust import links

log = logging.getLogger(__name__)


def usable(kept: CheckpointDir) -> int | None:
    """Return the last intact local checkpoint and remove the later ones.  If none is intact, return None and remove nothing."""
    for number in reversed(kept.numbers()):
        try:
            kept.load(number)
        except Damaged as e:
            log.error("%s", e)
            continue
        kept.drop(n for n in kept.numbers() if n > number)
        return number
    return None


def fetch(kept: CheckpointDir, g: Guarded) -> int:
    """Replace the local checkpoints with the guard's last one, and return its number.  Blocks; raises :class:`MigError`."""
    guard = g.node(g.guard)
    try:
        with links.dial(guard.id, links.addresses().of(guard.id) or guard.addr, guard.port) as conn:
            conn.settimeout(timeouts.UNDOING())
            wire.send(conn, **nodes.Fetch(job=g.job, checkpoint=True).to_map())
            replicate.expect(conn, Ready)
            kept.clear()
            number = replicate.receive(conn, kept, shutil.disk_usage(kept.directory).total)
            wire.send(conn, **Counts().to_map())
    except (OSError, EOFError) as e:
        raise MigError(f"no checkpoint could be fetched from its guard {guard.name}: {str(e) or type(e).__name__}") from e
    log.warning("checkpoint %d came back from the guard %s: home's own were lost", number, guard.name)
    return number
