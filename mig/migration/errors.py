"""The error by which a move's source asks for another attempt."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

from mig.criu import causes
from mig.criu.log import CriuError
from mig.errors import MoveFailed


class Changed(MoveFailed):
    """The process's resources changed in the middle of the move. Retrying the move helps."""


class Connected(Changed):
    """The process has a network socket at the freeze, and had none at its inspection. The retry prepares for one in any case."""

    def __init__(self) -> None:
        super().__init__("it connected to the network while the move was prepared", hint="try again")


def renamed_error(names: Iterable[str]) -> Changed:
    """Return the error for open files that have lost their ``names`` during the move."""
    return Changed(f"{min(names)} was renamed or replaced at home in the middle of the move", hint="try again")


@contextlib.contextmanager
def late_connections() -> Iterator[None]:
    """Raise :class:`Changed` if the dump finds a connection to a service. A guest's datagram socket connects unnoticed by its keeper."""
    try:
        yield
    except CriuError as e:
        if causes.is_foreign_socket(e.first_error):
            raise Changed("it connected to a service while the move was prepared", reasons=e.reasons, hint="try again") from e
        raise
