"""The base class of all messages, and their conversion between frozen dataclasses and the maps that are sent."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping
from functools import cache
from inspect import get_annotations
from types import NoneType, SimpleNamespace
from typing import Any, ClassVar, Self, get_args, get_origin, get_type_hints, is_typeddict

from mig.model import Mapped


class Message:
    """Base of all messages.  Subclasses are frozen dataclasses with keyword arguments only, and name themselves::

        @dataclass(frozen=True, kw_only=True)
        class Go(Message, op="go", by="the source", answered=(Running,)):

    A field that is None is left out of the map.  The metadata ``key`` names a field's key in the map where that is not its own name.
    """

    op: ClassVar[str] = ""
    by: ClassVar[str] = ""
    """The sender of the message, for the documentation."""
    answered: ClassVar[tuple[type, ...]] = ()
    """The possible replies: message classes or TypedDicts."""

    def __init_subclass__(cls, *, op: str = "", by: str = "", answered: tuple[type, ...] = ()) -> None:
        for name, value in (("op", op), ("by", by), ("answered", answered)):
            if value:
                setattr(cls, name, value)

    def to_map(self) -> dict[str, Any]:
        """Return the map that is sent for this message."""
        m: dict[str, Any] = {"op": self.op} if self.op else {}
        for name, key, _ in fields(type(self)):
            value = getattr(self, name)
            if value is not None:
                if type(value) is list and value and isinstance(value[0], (Mapped, Message)):
                    value = [item.to_map() for item in value]
                m[key] = value.to_map() if isinstance(value, (Mapped, Message)) else value
        return m

    @classmethod
    def from_map(cls, m: Mapping[str, Any]) -> Self:
        """Build the message from a received map.

        Raises ``TypeError`` if a value has the wrong type, or a field without a default is missing.
        """
        given = {}
        for name, key, kind in fields(cls):
            if (value := m.get(key)) is not None:
                try:
                    given[name] = _convert(kind, value)
                except (TypeError, ValueError) as e:
                    raise TypeError(f"{key} of {cls.op!r}: {e}") from None
        return cls(**given)


def read[M: Message](m: Mapping[str, Any] | None, *known: type[M]) -> M | None:
    """Parse ``m`` as one of the ``known`` message classes; return None if it is none of them. Raises as :meth:`Message.from_map`."""
    if m is not None:
        op = m.get("op", "")
        for kind in known:
            if kind.op == op:
                return kind.from_map(m)
    return None


_FIELDS: dict[type, tuple[tuple[str, str, Any], ...]] = {}


def fields(message: type) -> tuple[tuple[str, str, Any], ...]:
    """Each field's name, its key in the map, and its type."""
    if message not in _FIELDS:
        written = {name: (text, base.__module__) for base in reversed(message.__mro__) for name, text in get_annotations(base).items()}
        found = dataclasses.fields(message)
        _FIELDS[message] = tuple((f.name, f.metadata.get("key", f.name), _resolve(*written[f.name])) for f in found)
    return _FIELDS[message]


@cache
def _resolve(annotation: str, module: str) -> Any:
    """Resolve an annotation in a module. Cached, because each takes 0.1 ms and few are distinct."""
    return get_type_hints(SimpleNamespace(__annotations__={"": annotation}), vars(sys.modules[module]))[""]


def warm_up() -> None:
    """Resolve the fields of all imported messages now, so that this does not happen while a guest is frozen."""
    kinds = Message.__subclasses__()
    while kinds:
        fields(kind := kinds.pop())
        kinds += kind.__subclasses__()


@cache
def _parts(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the class and the type arguments of a field type, without its None."""
    if NoneType in (of := get_args(kind)):
        return _parts(next(k for k in of if k is not NoneType))
    return dict if is_typeddict(kind) else get_origin(kind) or kind, of


def _convert(kind: Any, value: Any) -> Any:
    """Convert ``value``, which is not None, to the field type ``kind``; raise ``TypeError`` if it does not fit."""
    if kind is Any or type(value) is kind:
        return value
    origin, of = _parts(kind)
    if origin is Any or (type(value) is origin and not of):
        return value
    if origin is tuple:
        if not isinstance(value, (list, tuple)):
            raise TypeError(f"{type(value).__name__} instead of a list")
        return tuple(_convert(k, v) for k, v in zip(of, value, strict=True))
    if issubclass(origin, Mapped) or (issubclass(origin, Message) and isinstance(value, dict)):
        return origin.from_map(value)
    if origin is list and isinstance(value, list) and isinstance(of[0], type) and issubclass(of[0], (Mapped, Message)):
        return [of[0].from_map(item) for item in value]
    if origin is float and type(value) is int:
        return float(value)
    if not isinstance(value, origin) or (origin is int and isinstance(value, bool)):
        raise TypeError(f"{type(value).__name__} instead of {origin.__name__}")
    return value
