"""Abort the FUSE mounts of a killed process that cannot exit, because one of its threads waits for a mount that it serves itself."""

from __future__ import annotations

import contextlib
import os
import re

from mig.kernel import mounts
from mig.kernel.fullio import write_all

_ABORT_FILE = re.compile(r"/(\d+/abort)")


def abort_held(tid: int) -> bool:
    """Abort each mount whose file ``abort`` in fusectl is open in thread ``tid``, and return whether there was one.

    A keeper holds that file. It also finds a mount that is detached, and so in no mount table.
    """
    has_aborted = False
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for link in [f"/proc/{tid}/fd/{name}" for name in os.listdir(f"/proc/{tid}/fd")]:
            with contextlib.suppress(FileNotFoundError):
                if match := _ABORT_FILE.fullmatch(os.readlink(link)):
                    with open(mounts.open_in("fusectl", match[1], os.O_WRONLY), "wb", buffering=0) as abort:
                        if os.path.samestat(os.fstat(abort.fileno()), os.stat(link)):  # a name alone could be any file's
                            write_all(abort.fileno(), b"1")
                            has_aborted = True
    return has_aborted
