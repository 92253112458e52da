"""Keep a guest from using up the file server's descriptors.

Each permission event needs one, and home's kernel denies the open if there is none. So a guest that leaks descriptors would make programs
at home fail with ``EPERM``. The kernel always allocates the lowest free number, which therefore shows how many are left.
"""

from __future__ import annotations

import errno
import os
import resource

_FEW = 256
"""Below this many descriptors nothing is checked."""
_OPENS, _LOOKUPS = 8, 16
"""Opens leave one in this many descriptors free. Lookups go on for longer, so that a new file gets its node."""


def check_open(any_fd: int, handles: int) -> None:
    """Raise ``OSError`` (``EMFILE``) if a guest with that many ``handles`` may open no further file."""
    if handles >= _FEW:
        os.close(lowest := os.dup(any_fd))
        _check(lowest, _OPENS)


def check_lookup(fd: int) -> None:
    """Raise ``OSError`` (``EMFILE``) if a node may not keep the new descriptor ``fd``."""
    if fd >= _FEW:
        _check(fd, _LOOKUPS)


def _check(fd: int, part: int) -> None:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if fd >= limit - limit // part:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
