"""The reports about a move that was committed before home had said whether it replaced any of the guest's open files meanwhile.

The source reports home's late answer. If the source dies or is cut off first, the home agent does.
"""

from __future__ import annotations

from collections.abc import Collection

from mig import losses
from mig.messages.home import Notice


def replaced(names: Collection[str], to: str) -> Notice:
    """Return the error for the open files ``names``, which were replaced during the move to the node ``to``."""
    what = f"{min(names)} was replaced at home in the middle of a move to {to}, where it runs on and may have the new file open"
    return Notice(kind="error", text=f"{what}; {losses.RUN_AGAIN}", unreliable=True)


def unconfirmed(why: str, to: str) -> Notice:
    """Return the warning for a move to the node ``to`` about which home has no answer."""
    what = f"home could not confirm that none of its open files was replaced during its move to {to} ({why})"
    return Notice(kind="error", text=f"{what}; if one was, it runs on with the new file, so check its results", prints=True)
