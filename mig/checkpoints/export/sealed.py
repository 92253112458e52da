"""The format of an exported checkpoint: a sequence of records that is encrypted and authenticated with the cluster key.

::

    MAGIC | name of the cluster key (8) | header of libsodium's secretstream (24) | { length (4) | ciphertext }…

Each record is a msgpack map. The last one is empty and tagged as final, so a changed, reordered or truncated stream is detected.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Any, BinaryIO

from nacl import bindings as sodium
from nacl.exceptions import CryptoError

from mig import wire
from mig.errors import CannotMove
from mig.trust import keys

MAGIC = b"mig checkpoint 1"
CHUNK = 1 << 20
"""The most bytes of a file in one record."""
_LENGTH = Struct(">I")
_LONGEST = 8 * CHUNK
_FINAL = sodium.crypto_secretstream_xchacha20poly1305_TAG_FINAL


def write(to: BinaryIO, key: bytes, records: Iterable[dict[str, Any]]) -> None:
    """Write ``records`` to a buffered stream, sealed with the cluster key ``key``. Blocks; raises ``OSError``."""
    state = sodium.crypto_secretstream_xchacha20poly1305_state()
    to.write(MAGIC + keys.name(key).encode() + sodium.crypto_secretstream_xchacha20poly1305_init_push(state, _derive(key)))

    def push(plain: bytes, tag: int) -> None:
        data = sodium.crypto_secretstream_xchacha20poly1305_push(state, plain, None, tag)
        to.write(_LENGTH.pack(len(data)) + data)

    for record in records:
        push(wire.dumps(record), 0)
    push(b"", _FINAL)
    to.flush()


def read(source: BinaryIO, known: list[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the authenticated records of a buffered stream that one of the ``known`` keys has sealed. Raises :class:`CannotMove`."""
    if _receive(source, len(MAGIC)) != MAGIC:
        raise damaged("it is not an exported checkpoint, or one of a newer version")
    name = _receive(source, 8)
    if (key := next((k for k in known if keys.name(k).encode() == name), None)) is None:
        raise damaged("this node lacks the cluster key that it was written with: it is from another pool, or that key was dropped")
    state = sodium.crypto_secretstream_xchacha20poly1305_state()
    header = _receive(source, sodium.crypto_secretstream_xchacha20poly1305_HEADERBYTES)
    sodium.crypto_secretstream_xchacha20poly1305_init_pull(state, header, _derive(key))
    while True:
        (length,) = _LENGTH.unpack(_receive(source, _LENGTH.size))
        if length > _LONGEST:
            raise damaged("it was damaged or modified")
        try:
            plain, tag = sodium.crypto_secretstream_xchacha20poly1305_pull(state, _receive(source, length), None)
        except CryptoError:
            raise damaged("it was damaged or modified") from None
        if tag == _FINAL:
            if source.read(1):
                raise damaged("it was damaged or modified")
            return
        yield wire.unpack(plain)


def damaged(why: str) -> CannotMove:
    """Return the error for a stream that cannot be used."""
    return CannotMove("the checkpoint is refused, and nothing was started", reasons=[why])


def _derive(key: bytes) -> bytes:
    return hashlib.blake2b(key, digest_size=32, person=b"mig export").digest()


def _receive(source: BinaryIO, size: int) -> bytes:
    if len(data := source.read(size)) < size:
        raise damaged("it is truncated")
    return data
