"""Builders for nf_tables netlink messages. Each expression's docstring gives its equivalent in ``nft`` syntax.

The 32-bit registers are used, from :data:`R` on; a key of several fields takes as many as it needs.
"""

from __future__ import annotations

import copy
import socket
import struct
import threading
from collections.abc import Iterable, Sequence
from functools import lru_cache

from mig.kernel.netlink import ACK, APPEND, CREATE, NESTED, REQUEST, Message, Netlink, attribute, number, text

_SUBSYSTEM = 10 << 8
_BEGIN, _END = 16, 17
_NEW_TABLE, _NEW_CHAIN, _DEL_CHAIN, _NEW_RULE, _DEL_RULE, _NEW_SET, _NEW_ELEMENT, _DEL_ELEMENT = (
    _SUBSYSTEM | n for n in (0, 3, 5, 6, 8, 9, 12, 14)
)
_INET = 1
_OWNER = 2
_ZONE = 17
R = 8
"""The first register."""
L4PROTO, NFPROTO, MARK, OIF = 16, 15, 3, 5
TRANSPARENT, SOCKET_MARK = 0, 1
NETWORK, TRANSPORT = 1, 2
EQ, NE, LTE, GTE = 0, 1, 3, 5
ACCEPT, DROP, GOTO = 1, 0, -4 & 0xFFFFFFFF
PREROUTING, INPUT, OUTPUT, INGRESS = 0, 1, 3, 5
_INTERVALS, _MAP, _FORGETS, _BY_RULES, _VERDICTS = 0x4, 0x8, 0x10, 0x20, 0xFFFFFF00
_MOST_ELEMENTS = 500
"""The maximum number of set elements in one message, whose attribute lengths have 16 bits."""
REMEMBERED = 1 << 15
"""The size of the caches of encoded keys, which shorten the pause in which a guest's connections are added to the rules."""


def _expression(name: str, *fields: bytes) -> bytes:
    return attribute(1 | NESTED, text(1, name), attribute(2 | NESTED, *fields))


def _value(kind: int, data: bytes) -> bytes:
    return attribute(kind | NESTED, attribute(1, data))


def _load(data: bytes, register: int = R) -> bytes:
    return _expression("immediate", number(1, register), _value(2, data))


def payload(base: int, offset: int, size: int, register: int = R) -> bytes:
    """Build ``@th,…`` or ``@nh,…``, which loads bytes of a packet header."""
    return _expression("payload", number(1, register), number(2, base), number(3, offset), number(4, size))


def write(base: int, offset: int, data: bytes) -> bytes:
    """Build ``@nh,… set data``, which overwrites header bytes without updating checksums."""
    return _load(data) + _expression("payload", number(5, R), number(2, base), number(3, offset), number(4, len(data)))


def meta(key: int, register: int = R) -> bytes:
    """Build ``meta …``, which loads packet metadata."""
    return _expression("meta", number(1, register), number(2, key))


def its_socket(key: int, register: int = R) -> bytes:
    """Build ``socket …``, which loads a property of the packet's local socket. The rule does not match if there is none."""
    return _expression("socket", number(1, key), number(2, register))


def address_type(flag: int, register: int = R) -> bytes:
    """Build ``fib saddr type`` (``flag`` 1) or ``fib daddr type`` (2), which loads an address's routing type."""
    return _expression("fib", number(1, register), number(2, 3), number(3, flag))


def compare(operator: int, data: bytes, register: int = R) -> bytes:
    """Build a comparison such as ``== data``. Bytes are compared in network order."""
    return _expression("cmp", number(1, register), number(2, operator), _value(3, data))


def masked(mask: bytes, register: int = R) -> bytes:
    """Build ``& mask``, which masks a register."""
    return _expression(
        "bitwise", number(1, register), number(2, register), number(3, len(mask)), _value(4, mask), _value(5, bytes(len(mask)))
    )


def among(name: str, register: int = R) -> bytes:
    """Build ``@name``, which matches if the key is in that set."""
    return _expression("lookup", text(1, name), number(2, register))


def remember(name: str, register: int = R) -> bytes:
    """Build ``update @name``, which adds the key to that set or refreshes its timeout."""
    return _expression("dynset", text(1, name), number(3, 1), number(4, register))


def forget(name: str) -> bytes:
    """Build ``delete @name``, which removes the key from that set."""
    return _expression("dynset", text(1, name), number(3, 2), number(4, R))


def every(n: int) -> tuple[bytes, ...]:
    """Build ``numgen inc mod n == 0``, which matches every n-th packet."""
    return _expression("numgen", number(1, R), number(2, n), number(3, 0)), compare(EQ, bytes(4))


def whose(name: str, register: int = R) -> bytes:
    """Build ``vmap @name``, which applies the verdict that the map has for the key."""
    return _expression("lookup", text(1, name), number(2, register), number(3, 0))


def _verdict(kind: int, code: int, chain: str) -> bytes:
    what = [number(1, code), *([text(2, chain)] if chain else [])]
    return attribute(kind | NESTED, attribute(2 | NESTED, *what))


@lru_cache(REMEMBERED)
def _element(key: bytes, to: bytes) -> bytes:
    return attribute(1 | NESTED, _value(1, key), to)


def verdict(code: int, chain: str = "") -> bytes:
    """Build a verdict: ``accept``, ``drop`` or ``goto chain``."""
    return _expression("immediate", number(1, 0), _verdict(2, code, chain))


def untracked() -> bytes:
    """Build ``notrack``, which exempts the packet from connection tracking."""
    return _expression("notrack")


def tracked() -> bytes:
    """Build ``ct zone set 0``, which subjects an untracked packet to connection tracking again."""
    return _load(bytes(2)) + _expression("ct", number(2, _ZONE), number(4, R))


def unconfirmed_reply() -> tuple[bytes, ...]:
    """Build ``ct direction reply ct status & confirmed == 0``, which matches replies of an unconfirmed connection."""
    direction, status = (_expression("ct", number(1, R), number(2, key)) for key in (1, 2))
    return direction, compare(EQ, b"\1"), status, masked((8).to_bytes(4, "little")), compare(EQ, bytes(4))


def set_mark(mark: int) -> bytes:
    """Build ``meta mark set …``, which sets the packet's mark."""
    return _load(mark.to_bytes(4, "little")) + _expression("meta", number(2, MARK), number(3, R))


def send_copy(register: int = R) -> bytes:
    """Build ``dup to …``, which sends a duplicate of the packet. Valid only in a table of a single address family."""
    return _expression("dup", number(1, register))


def send_copy_through(gateway: bytes, device: int) -> bytes:
    """Build ``dup to gateway device …``, like :func:`send_copy` but with a fixed route."""
    return _load(gateway) + _load(device.to_bytes(4, "little"), R + 4) + _expression("dup", number(1, R), number(2, R + 4))


def queue(n: int) -> bytes:
    """Build ``queue flags bypass to n``, which puts the packet into netfilter queue ``n``."""
    return _expression("queue", *(attribute(kind, struct.pack(">H", v)) for kind, v in ((1, n), (2, 1), (3, 1))))


def old_queue(n: int) -> bytes:
    """Build the iptables NFQUEUE target for queue ``n``, for kernels without the native ``queue`` expression."""
    return _expression("target", text(1, "NFQUEUE"), number(2, 3), attribute(3, struct.pack("=HHHH", n, 1, 1, 0)))


class Table:
    """An nf_tables table owned by its netlink socket, so that the kernel removes it when the socket closes, even after a crash."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._link = Netlink(12)
        self._family = _INET

    def of(self, family: int) -> Table:
        """Return the table of the same name for IPv4 or IPv6 only, which is owned by the same socket."""
        other = copy.copy(self)
        other._family = family
        return other

    def close(self) -> None:
        """Close the socket, which removes the table; idempotent."""
        self._link.close()

    def discard(self) -> None:
        """Close the socket in the background, because the kernel waits for an RCU grace period, 10 to 30 ms, to remove the table."""
        threading.Thread(target=self.close, name="nft-close", daemon=True).start()

    def make(self, messages: Iterable[Message]) -> None:
        """Apply ``messages`` as one atomic batch. Raises ``OSError``."""
        flagged = list(messages)
        kind, flags, body = flagged[-1]
        flagged[-1] = (kind, flags | ACK, body)
        head = struct.pack(">BBH", 0, 0, 10)
        self._link.change([(_BEGIN, REQUEST, head), *flagged, (_END, REQUEST, head)], "the kernel's packet rules")

    def _message(self, kind: int, *fields: bytes, create: bool = True) -> Message:
        return kind, REQUEST | (CREATE if create else 0), struct.pack(">BBH", self._family, 0, 0) + text(1, self.name) + b"".join(fields)

    def table(self, *, is_owned: bool = True) -> Message:
        """Return the message that creates the table. One that is not owned lasts as long as its network namespace."""
        return self._message(_NEW_TABLE, number(2, _OWNER * is_owned))

    def chain(self, name: str, hook: int | None = None, priority: int = 0, device: str = "", kind: str = "filter") -> Message:
        """Return the message that creates a chain: a base chain if it has a ``hook``. An ingress chain needs a ``device``."""
        if hook is None:
            return self._message(_NEW_CHAIN, text(3, name))
        where = attribute(4 | NESTED, number(1, hook), number(2, priority & 0xFFFFFFFF), text(3, device) if device else b"")
        return self._message(_NEW_CHAIN, text(3, name), text(7, kind), number(5, ACCEPT), where)

    def set(
        self, name: str, number_in_batch: int, fields: Sequence[int], types: Sequence[int], *, map: bool = False, forgets: int = 0
    ) -> Message:
        """Return the message that creates a set whose keys have fields of ``fields`` bytes; ``types`` are for ``nft list``.

        With ``map``, it maps keys to chains. With ``forgets``, rules add the elements, which expire after that many seconds.
        """
        kind = 0
        for t in types:
            kind = kind << 6 | t
        size = sum((f + 3) & ~3 for f in fields)
        to = [number(6, _VERDICTS), number(7, 0)] if map else []
        if forgets:
            to.append(attribute(11, struct.pack(">Q", forgets * 1000)))
        flags = number(3, (_MAP if map else 0) | (_FORGETS | _BY_RULES if forgets else 0))
        return self._message(_NEW_SET, text(2, name), flags, number(4, kind), number(5, size), *to, number(10, number_in_batch))

    def port_ranges(self, name: str, number_in_batch: int) -> Message:
        """Return the message that creates an interval set of ports."""
        return self._message(_NEW_SET, text(2, name), number(3, _INTERVALS), number(4, 13), number(5, 2), number(10, number_in_batch))

    def replace_ranges(self, name: str, ranges: Iterable[tuple[int, int]]) -> list[Message]:
        """Return the messages that replace an interval set's contents with these inclusive port ranges, which must end below 65535."""
        ends = [e for first, last in ranges for e in (_element(port(first), b""), _element(port(last + 1), number(3, 1)))]
        return [self.empty(name), *self._listed(_NEW_ELEMENT, name, ends)]

    def rule(self, chain: str, *expressions: bytes, first: bool = False) -> Message:
        """Return the message that appends a rule to ``chain``, or prepends it with ``first``."""
        kind, flags, body = self._message(_NEW_RULE, text(2, chain), attribute(4 | NESTED, *expressions))
        return kind, flags | (0 if first else APPEND), body

    def clear(self, chain: str) -> Message:
        """Return the message that flushes all rules of a chain."""
        return self._message(_DEL_RULE, text(2, chain), create=False)

    def end_chain(self, name: str) -> list[Message]:
        """Return the messages that delete a chain and its rules. Nothing may refer to the chain any more."""
        return [self.clear(name), self._message(_DEL_CHAIN, text(3, name), create=False)]

    def _elements(self, kind: int, name: str, keys: Sequence[bytes], chain: str = "") -> list[Message]:
        to = _verdict(2, GOTO, chain) if chain else b""
        return self._listed(kind, name, [_element(k, to) for k in keys])

    def _listed(self, kind: int, name: str, elements: Sequence[bytes]) -> list[Message]:
        parts = (elements[i : i + _MOST_ELEMENTS] for i in range(0, len(elements), _MOST_ELEMENTS))
        return [self._message(kind, text(2, name), attribute(3 | NESTED, *part), create=kind == _NEW_ELEMENT) for part in parts]

    def add(self, name: str, keys: Sequence[bytes], chain: str = "") -> list[Message]:
        """Return the messages that add keys to a set, or to a map with ``chain`` as their target."""
        return self._elements(_NEW_ELEMENT, name, keys, chain)

    def remove(self, name: str, keys: Sequence[bytes]) -> list[Message]:
        """Return the messages that remove keys from a set. The keys must be present."""
        return self._elements(_DEL_ELEMENT, name, keys)

    def empty(self, name: str) -> Message:
        """Return the message that removes all elements of a set."""
        return self._message(_DEL_ELEMENT, text(2, name), create=False)


def key(*fields: bytes) -> bytes:
    """Concatenate fields into a set key, padding each to whole registers."""
    return b"".join(f + bytes(-len(f) % 4) for f in fields)


def address(text_: str) -> bytes:
    """Convert an IPv4 or IPv6 address to network byte order."""
    return socket.inet_pton(socket.AF_INET6 if ":" in text_ else socket.AF_INET, text_)


def port(n: int) -> bytes:
    """Convert a port to network byte order."""
    return struct.pack(">H", n)
