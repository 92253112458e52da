"""A stand-in for NFS with root_squash, which not every kernel has: a FUSE mount of a server that treats root as nobody."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from mig.homefs.client import mount
from mig.homefs.guest import Guest
from mig.kernel import libc
from tests.support.kernel.homefs_host import Home

PRIVATE_GROUP = 4242
"""In a ``strict`` mount, root cannot search a 0700 directory of this group even if its entries are cached. Nobody can write to it."""
_STRICT = f"""
from mig.homefs import node
pack_attr = node.pack_attr
def with_invalid_group(*args, **kwargs):  # capabilities do not apply to such an inode
    attr = list(protocol.ATTR.unpack(pack_attr(*args, **kwargs)))
    attr[12] = 0xFFFFFFFF if attr[12] == {PRIVATE_GROUP} else attr[12]
    return protocol.ATTR.pack(*attr)
node.pack_attr = with_invalid_group
protocol.WANTED &= ~(protocol.POSIX_LOCKS | protocol.FLOCK_LOCKS)
"""


@contextlib.contextmanager
def private_mounts() -> Iterator[None]:
    """What this thread and its children mount meanwhile is seen by no other test."""
    namespace, directory = os.open("/proc/thread-self/ns/mnt", os.O_RDONLY), os.getcwd()
    try:
        libc.unshare(libc.CLONE_NEWNS)
        libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
        yield
    finally:
        libc.unshare(libc.CLONE_FS)
        libc.setns(namespace, libc.CLONE_NEWNS)
        os.close(namespace)
        os.chdir(directory)


@contextlib.contextmanager
def squashed(directory: Path, *, strict: bool = False) -> Iterator[None]:
    """The directory is mounted over itself, for user 1000. With ``strict``, /proc shows its locks, as it does those of NFS."""
    server = Home(more=["--root", str(directory)], change=_STRICT if strict else "")
    try:
        server.ask("guest", guest=Guest(uids=frozenset({1000}), gids=frozenset({1000})).to_map())
        mounted = mount.FuseMount(str(directory), *mount.connect("127.0.0.1", server.port, server.token), checked=strict)
        try:
            yield
        finally:
            mounted.close()
    finally:
        server.end()
