"""Descriptors that a move may not use as long as it can be given up.

A helper has one or two for each connection and pipe of its guest, so that a move may take the last.  What comes then cannot be given up:
the roll-back, or all that follows the commit.
"""

from __future__ import annotations

import resource

_PART = 16
"""One of so many is held back."""


def hold_back() -> None:
    """A move begins."""
    now, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(now, most - most // _PART), most))


def release() -> None:
    """It is decided; idempotent."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
