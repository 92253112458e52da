"""Digests of installed software, by which a host reads identical blocks from its own disk (``mig/relay/local_copies.c``).

The relay asks in two fields of a READ that the kernel leaves empty.  The digest is Poly1305, which is faster than encrypting the block.
It serves as a universal hash: each relay chooses a random key, on which neither copy of the file depends.
"""

from __future__ import annotations

import ctypes
import hashlib
import logging
import os
from collections.abc import Callable
from ctypes import c_char_p, c_size_t, c_void_p
from functools import partial
from struct import Struct

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.guest import Key
from mig.homefs.handles import OpenFile
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request

log = logging.getLogger(__name__)

HAS_DIGESTS = 1 << 53
"""The mark of a reply that ends with the file's path and a ``_TRAILER``."""
BLOCK, BLOCKS = 32 << 10, 64
"""The bytes that one digest covers, and the digests in one reply."""
_TAG = 16
_TRAILER = Struct(f"={BLOCKS * _TAG}sII")  # the digests, the size of the file, the length of the path
_TOPS = b"/usr/", b"/opt/"
_SIZES = range(256 << 10, 1 << 32)
_PATH_MAX = 4096


def _load() -> Callable[..., int | None] | None:
    """Return OpenSSL's ``EVP_Q_mac``, or None.  It is loaded at import, because a later open could wait for this process."""
    try:
        mac = ctypes.CDLL("libcrypto.so.3").EVP_Q_mac
    except OSError:
        return None
    mac.restype = c_void_p
    mac.argtypes = c_void_p, c_char_p, c_char_p, c_char_p, c_void_p, c_char_p, c_size_t, c_void_p, c_size_t, c_void_p, c_size_t, c_void_p
    return mac


_mac = _load()


def wrap(o: Operations, is_leased: Callable[[Key], bool], table: Table) -> Table:
    """Return ``table`` with a READ that appends digests.  ``is_leased`` tells whether a file is unchanged until its next invalidation."""
    return table | {p.READ: partial(_read, o, is_leased, table[p.READ])}


def _read(o: Operations, is_leased: Callable[[Key], bool], inner: Do, r: Request) -> bytes | int | Deferred:
    reply = inner(r)
    handle, _, _, _, seed, _, window = p.READ_IN.unpack_from(r.body)
    if not window or not isinstance(reply, int) or reply + _PATH_MAX + _TRAILER.size > p.MAX_WRITE:
        return reply
    node, f, path = o.nodes.get(r.node), o.handles.file(handle), os.fsencode(o.nodes.known_path(r.node))
    if not path.startswith(_TOPS) or len(path) >= _PATH_MAX or not is_leased(node.key):
        return reply
    st = os.fstat(f.fd)
    if st.st_size not in _SIZES or (st.st_uid and not node.is_installed):  # a user's data may be in use on the host
        return reply
    try:
        found = _digests(f, (window - 1) * BLOCKS * BLOCK, hashlib.sha256(p.U64.pack(seed)).digest())
    except OSError as e:  # the guest may never read that block
        log.info("no digests of %r: %s", path, e)
        return reply
    if not found or not is_leased(node.key):
        return reply
    trailer = path + _TRAILER.pack(found, st.st_size, len(path))
    r.data[reply : reply + len(trailer)] = trailer
    r.unique |= HAS_DIGESTS
    return reply + len(trailer)


def _digests(f: OpenFile, offset: int, key: bytes) -> bytes:
    """Return the digests of up to :data:`BLOCKS` blocks from ``offset`` on; none without Poly1305, as in FIPS mode."""
    block, tag, found = ctypes.create_string_buffer(BLOCK), ctypes.create_string_buffer(_TAG), []
    view = memoryview(block).cast("B")
    for at in range(offset, offset + BLOCKS * BLOCK, BLOCK):
        if not (n := f.read_into(view, at)):
            break
        if _mac is None or not _mac(None, b"POLY1305", None, None, None, key, len(key), block, n, tag, _TAG, None):
            return b""
        found.append(tag.raw)
    return b"".join(found)
