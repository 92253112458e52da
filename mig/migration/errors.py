"""The error by which a move's source asks for another attempt."""

from __future__ import annotations

from mig.errors import MoveFailed


class Changed(MoveFailed):
    """The process's resources changed in the middle of the move. Retrying the move helps."""
