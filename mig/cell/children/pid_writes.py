"""Gives a young child its deputy before the guest writes its PID to a file.

A program at home would otherwise find no such process, and remove the file as a stale lock. The relay holds a write that begins a file with
a number (``mig/relay/output_order.c``).
"""

from __future__ import annotations

import logging

from mig.cell.agent_link import AgentLink
from mig.cell.children.reporter import ProcessReporter
from mig.messages.children import Show, Shown

log = logging.getLogger(__name__)

SEVERAL = 1
"""The relay's value for more than one number."""


async def before_write(children: ProcessReporter, agent: AgentLink, number: int) -> None:
    """Return when ``number`` is no child without a deputy."""
    await children.has_started.wait()
    if number == SEVERAL or children.lacks_deputy(number):
        try:
            await children.flush()
            await agent.ask(Show(), Shown)
        except (OSError, EOFError) as e:  # the write does not reach a home that is silent either
            log.warning("a child's PID file may precede its deputy: %s", e or type(e).__name__)
