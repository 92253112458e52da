"""What all messages have in common: a frozen dataclass becomes a map to travel, and is made of one on arrival."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping
from functools import cache
from inspect import get_annotations
from types import NoneType, SimpleNamespace
from typing import Any, ClassVar, Self, TypeVar, get_args, get_origin, get_type_hints, is_typeddict

from mig.model import Mapped


class Message:
    """Base of all messages.  Subclasses are frozen dataclasses with keyword arguments only, and name themselves::

        @dataclass(frozen=True, kw_only=True)
        class Go(Message, op="go", by="the source", answered=(Running,)):

    A field that is None is left out of the map.  The metadata ``key`` names a field's key in the map where that is not its own name.
    """

    op: ClassVar[str] = ""
    by: ClassVar[str] = ""
    """Who says it."""
    answered: ClassVar[tuple[type, ...]] = ()
    """Messages, or typed maps."""

    def __init_subclass__(cls, *, op: str = "", by: str = "", answered: tuple[type, ...] = ()) -> None:
        for name, value in (("op", op), ("by", by), ("answered", answered)):
            if value:
                setattr(cls, name, value)

    def to_map(self) -> dict[str, Any]:
        """The map that travels."""
        m: dict[str, Any] = {"op": self.op} if self.op else {}
        for name, key, _ in fields(type(self)):
            value = getattr(self, name)
            if value is not None:
                if type(value) is list and value and isinstance(value[0], Mapped):
                    value = [item.to_map() for item in value]
                m[key] = value.to_map() if isinstance(value, (Mapped, Message)) else value
        return m

    @classmethod
    def from_map(cls, m: Mapping[str, Any]) -> Self:
        """The message in a map that has arrived.

        Raises ``TypeError`` for a value of another type than the field's, and for a missing one that has no default.
        """
        given = {}
        for name, key, kind in fields(cls):
            if (value := m.get(key)) is not None:
                try:
                    given[name] = _taken(kind, value)
                except (TypeError, ValueError) as e:
                    raise TypeError(f"{key} of {cls.op!r}: {e}") from None
        return cls(**given)


M = TypeVar("M", bound=Message)


def read(m: Mapping[str, Any] | None, *known: type[M]) -> M | None:
    """The message in a map, if there is one and it is of the ``known`` classes; raises as :meth:`Message.from_map`."""
    return next((kind.from_map(m) for kind in known if kind.op == m.get("op", "")), None) if m is not None else None


_FIELDS: dict[type, tuple[tuple[str, str, Any], ...]] = {}


def fields(message: type) -> tuple[tuple[str, str, Any], ...]:
    """Each field's name, its key in the map, and its type."""
    if message not in _FIELDS:
        written = {name: (text, base.__module__) for base in reversed(message.__mro__) for name, text in get_annotations(base).items()}
        found = dataclasses.fields(message)
        _FIELDS[message] = tuple((f.name, f.metadata.get("key", f.name), _meant(*written[f.name])) for f in found)
    return _FIELDS[message]


@cache
def _meant(annotation: str, module: str) -> Any:
    """The type that an annotation means in a module; few are different, and each takes 0.1 ms."""
    return get_type_hints(SimpleNamespace(__annotations__={"": annotation}), vars(sys.modules[module]))[""]


def warm_up() -> None:
    """Find the fields of all messages that are imported, before somebody stands frozen and waits for it."""
    kinds = Message.__subclasses__()
    while kinds:
        fields(kind := kinds.pop())
        kinds += kind.__subclasses__()


def _taken(kind: Any, value: Any) -> Any:
    """``value``, which is not None, as a field of the type ``kind``."""
    if kind is Any:
        return value
    of = get_args(kind)
    if NoneType in of:
        return _taken(next(k for k in of if k is not NoneType), value)
    origin: Any = dict if is_typeddict(kind) else get_origin(kind) or kind
    if origin is tuple:
        if not isinstance(value, (list, tuple)):
            raise TypeError(f"{type(value).__name__} instead of a list")
        return tuple(_taken(k, v) for k, v in zip(of, value, strict=True))
    if issubclass(origin, Mapped) or (issubclass(origin, Message) and isinstance(value, dict)):
        return origin.from_map(value)
    if origin is list and isinstance(value, list) and isinstance(of[0], type) and issubclass(of[0], Mapped):
        return [of[0].from_map(item) for item in value]
    if origin is float and type(value) is int:
        return float(value)
    if not isinstance(value, origin) or (origin is int and isinstance(value, bool)):
        raise TypeError(f"{type(value).__name__} instead of {origin.__name__}")
    return value
