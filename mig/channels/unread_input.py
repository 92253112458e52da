"""The unread input that travels with a guest, so that it is in the new cell's pipes before the guest can poll them. No I/O.

It is a map from external IDs to bytes. A pipe's state is under a negative key, which an older version stores but otherwise ignores.
"""

from __future__ import annotations

ENDED = b"E"
"""The state of a pipe in which the end of file follows the unread input."""
MISSED = b"M"
"""The state of a pipe that the guest has polled in vain (:mod:`mig.channels.missed_polls`)."""
WITHHELD = b"W"
"""The state of a shared pipe that has input at home."""
_FIRST_STATE = -1024
_MAX_PEEKED = 2 << 20
"""The most bytes that home copies from all pipes together: half of a message."""


def state_key(external: int) -> int:
    """Return the key for the state of a pipe."""
    return _FIRST_STATE - external


def states(unread: dict[int, bytes]) -> dict[int, bytes]:
    """Return the states in ``unread`` by external ID."""
    return {_FIRST_STATE - key: state for key, state in unread.items() if key <= _FIRST_STATE}


def shares(sizes: dict[int, int]) -> dict[int, int]:
    """Return how many bytes to copy from pipes that contain ``sizes``. Only the fullest are cut short."""
    found: dict[int, int] = {}
    left = _MAX_PEEKED
    for i in sorted(sizes, key=sizes.__getitem__):
        found[i] = min(sizes[i], left // (len(sizes) - len(found)))
        left -= found[i]
    return found
