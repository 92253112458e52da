"""Authenticated encryption of gossip datagrams with the cluster key, with replay protection.

A datagram is ``"m2"``, a random nonce of 24 bytes, and a libsodium secret box (XSalsa20, Poly1305) around a msgpack map. Every map
carries the sender's node id ``f``, its incarnation ``i`` (the wall time of its start, so that it grows across restarts) and a counter
``c``. A receiver accepts each counter of a sender's newest incarnation once. It rejects older incarnations, and its own datagrams if
they are reflected.
"""

from __future__ import annotations

from typing import Any, cast

import msgpack
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from mig.records import record

MAX_DATAGRAM = 1400
"""Maximum datagram size in bytes. It fits an Ethernet frame with a tunnel header, so nothing is fragmented."""
MAGIC = b"m2"
OVERHEAD = len(MAGIC) + SecretBox.NONCE_SIZE + SecretBox.MACBYTES
"""Bytes that sealing adds to the encoded map."""
WINDOW = 128
"""Size of the anti-replay window, in datagrams per sender. Multipath networks reorder a few; each slot costs one bit."""
_LARGEST = 1 << 62


class SealError(ValueError):
    """A datagram was rejected as foreign, damaged or replayed."""


class OtherKey(SealError):
    """A datagram does not decrypt with any cluster key: it is from another pool, or noise."""


class SeenBefore(SealError):
    """A datagram is a duplicate, caused by the network, by two interfaces on one link, or by a replay attack."""


class Outlived(SeenBefore):
    """A datagram is from an older incarnation: it was replayed, or its sender lost its state and had its clock set back."""


class Reflected(SealError):
    """A datagram is this node's own: looped-back multicast, or a reflection by another host."""


@record()
class _Sender:
    """The anti-replay state for one sender: its incarnation, its highest counter, and a bitmap of the last ``WINDOW`` counters."""

    incarnation: int
    newest: int = 0
    taken: int = 0

    def take(self, counter: int) -> bool:
        if counter > self.newest:
            self.taken = (self.taken << min(counter - self.newest, WINDOW) | 1) & ((1 << WINDOW) - 1)
            self.newest = counter
            return True
        bit = 1 << (self.newest - counter)
        if self.newest - counter >= WINDOW or self.taken & bit:
            return False
        self.taken |= bit
        return True


class Seal:
    """The cipher for one node's datagrams. The first of ``keys`` encrypts; all of them are tried for decryption."""

    def __init__(self, keys: bytes | list[bytes], node: int, incarnation: int) -> None:
        self.node, self.incarnation = node, incarnation
        self._counter = 0
        self._senders: dict[int, _Sender] = {}
        self.change([keys] if isinstance(keys, bytes) else keys)

    def change(self, keys: list[bytes]) -> None:
        """Replace the cluster keys. The first encrypts; all of them are tried for decryption."""
        self.keys = list(keys)
        self._boxes = [SecretBox(k) for k in keys]

    def seal(self, body: dict[str, Any]) -> bytes:
        """Encrypt ``body`` into one datagram. Raises ``ValueError`` if it would exceed :data:`MAX_DATAGRAM`."""
        self._counter += 1
        # a name that is not UTF-8 must neither fail here nor make peers drop the datagram
        payload = cast(bytes, msgpack.packb({**body, "f": self.node, "i": self.incarnation, "c": self._counter}, unicode_errors="replace"))
        if OVERHEAD + len(payload) > MAX_DATAGRAM:
            raise ValueError(f"datagram of {OVERHEAD + len(payload)} bytes")
        return MAGIC + bytes(self._boxes[0].encrypt(payload))

    def open(self, datagram: bytes) -> dict[str, Any]:
        """Decrypt and verify a datagram, and return its map. Raises :class:`SealError`.

        A different sender that uses this node's id is accepted, so that the caller can report the conflict.
        """
        m = self._map(self._decrypt(datagram))
        node, incarnation, counter = (_number(m, k) for k in "fic")
        if node == self.node and incarnation == self.incarnation:
            raise Reflected("our own, sent back")
        sender = self._senders.get(node)
        if sender is None or incarnation > sender.incarnation:
            sender = self._senders[node] = _Sender(incarnation)
        if incarnation < sender.incarnation:
            days = (sender.incarnation - incarnation) / 86_400_000
            raise Outlived(f"from before its last start, by {days:.1f} days: if its clock was set back, restart omdiscd here")
        if not sender.take(counter):
            raise SeenBefore("seen before")
        return m

    def _decrypt(self, datagram: bytes) -> bytes:
        if datagram[:2] != MAGIC or not OVERHEAD < len(datagram) <= MAX_DATAGRAM:
            raise SealError("not a datagram of ours")
        for box in self._boxes:
            try:
                return bytes(box.decrypt(datagram[len(MAGIC) :]))
            except CryptoError:
                continue
        raise OtherKey("not sealed with our key")

    @staticmethod
    def _map(plain: bytes) -> dict[str, Any]:
        try:
            m = msgpack.unpackb(plain, strict_map_key=False)
        except Exception as e:  # msgpack raises several that have no common base
            raise SealError("no map in it") from e
        if not isinstance(m, dict):
            raise SealError("no map in it")
        return m


def _number(m: dict[str, Any], key: str) -> int:
    v = m.get(key)
    if type(v) is not int or not 0 <= v < _LARGEST:
        raise SealError("no sender, incarnation and counter in it")
    return v
