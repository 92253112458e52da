"""Home's disk has lost a job's checkpoints, and the job is to go on from one: its guard has the last one that it was given."""

from __future__ import annotations

import logging
import shutil

from mig import timeouts, wire
from mig.checkpoints.disk import Damaged, Kept
from mig.errors import MigError
from mig.guard import replicate
from mig.guard.state import Guarded
from mig.messages import nodes
from mig.messages.guard import Counts, Ready
from mig.trust import links

log = logging.getLogger(__name__)


def usable(kept: Kept) -> int | None:
    """The last checkpoint here that is as it was written; those after it are removed.  None: there is none, and nothing is removed."""
    for number in reversed(kept.numbers()):
        try:
            kept.load(number)
        except Damaged as e:
            log.error("%s", e)
            continue
        kept.drop(n for n in kept.numbers() if n > number)
        return number
    return None


def fetch(kept: Kept, g: Guarded) -> int:
    """Have the guard's instead of those here, none of which can be used; returns its number.  Raises :class:`MigError`.  Blocking."""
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
