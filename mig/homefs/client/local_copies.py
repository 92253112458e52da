"""Give the relay the host's own ``/usr`` and ``/opt``, from which it reads the blocks that equal home's (``mig/relay/local_copies.c``)."""

from __future__ import annotations

import contextlib
import functools
import logging
import os

from mig.kernel import mount_api, syscalls
from mig.trust import relay_control

log = logging.getLogger(__name__)

_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


@functools.cache
def enable() -> None:
    """Enable local copies for this process's mount, whose file server must be on another node: it could delay the relay's open.

    Mounts below the two directories are left out, and so is one on ``/opt``, because a network file system could block the relay.
    """
    with contextlib.ExitStack() as stack:
        trees = []
        try:
            for path in ("/usr", "/opt"):
                directory = os.open(path, _DIRECTORY) if path == "/usr" else syscalls.open_in_mount(path, _DIRECTORY)
                stack.callback(os.close, directory)
                stack.callback(os.close, tree := mount_api.clone_read_only(directory))
                trees.append(tree)
        except OSError as e:
            log.info("software in %s is read from home: %s", path, e)
        if trees:
            relay_control.use_local_copies(trees)
