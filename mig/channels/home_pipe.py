"""The home agent's end of a pipe of the guest.

The agent keeps home's real descriptor for as long as the guest lives, and gets a new connection for every cell that the guest comes to run
in (an epoch).  What the old cell's guest wrote comes out strictly before what the new one writes.
"""

from __future__ import annotations

from collections.abc import Callable

from mig.channels.home_end import HomePipe, nothing
from mig.channels.home_input import HomeInput
from mig.channels.home_output import HomeOutput

__all__ = ["HomePipe", "home_pipe"]


def home_pipe(
    fd: int,
    direction: str,
    *,
    shared: bool = False,
    on_closed: Callable[[], None] = nothing,
    on_lost: Callable[[Exception], None] = nothing,
    on_differs: Callable[[int, str], None] = nothing,
) -> HomePipe:
    """Create home's end of a pipe that the guest reads (``direction`` "r") or writes ("w"). Data flows after :meth:`HomePipe.attach`.

    For ``on_differs(at, text)``, see :class:`HomeOutput`. Must be called in the agent's running loop. Raises ``OSError`` if the pipe
    cannot be reopened.
    """
    if direction == "r":
        return HomeInput(fd, shared, on_closed, on_lost)
    output = HomeOutput(fd, on_closed, on_lost, on_differs)
    output.is_shared = shared
    return output
