"""Gives a young child its deputy before the guest writes its PID to a file.

A program at home would otherwise find no such process, and remove the file as a stale lock. The relay holds a write that begins a file with
a number (``mig/relay/output_order.c``).
"""

from __future__ import annotations

from collections.abc import Callable

from mig.cell.agent_link import AgentLink
from mig.cell.children.reporter import ProcessReporter
from mig.messages.children import Show, Shown

SEVERAL = 1
"""The relay's value for more than one number."""
_STALE = (
    "it has written a child's PID to a file before that child existed at home ({}), so a program there may have taken the file for a "
    "stale lock; check the results, or run it at home (mosrun -h)"
)


async def before_write(children: ProcessReporter, agent: AgentLink | None, warn: Callable[[str], None], number: int) -> None:
    """Return when ``number`` is no child without a deputy, or else ``warn``. ``agent`` is None if home does not know ``show``."""
    await children.has_started.wait()
    if agent is None:
        if children.lacks_deputy(number):
            warn(_STALE.format("home runs an older version"))
    elif number == SEVERAL or children.lacks_deputy(number):
        try:
            await children.flush()
            await agent.ask(Show(), Shown)
        except (OSError, EOFError):
            warn(_STALE.format("home did not create its deputy in time"))
