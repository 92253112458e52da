"""The decorator ``record``: a ``dataclass`` whose generated methods are shared by all classes.

The standard decorator compiles new methods for each class. That takes up to 1 ms of CPU time, and each of our processes imports about
250.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn, dataclass_transform


@dataclass_transform(field_specifiers=(dataclasses.field,))
def record[C: type](*, frozen: bool = False, kw_only: bool = False) -> Callable[[C], C]:
    """Make a class a dataclass that works with ``fields``, ``replace`` and ``asdict``. ``__post_init__`` is not supported."""

    def made(cls: C) -> C:
        dataclasses.dataclass(init=False, repr=False, eq=False, kw_only=kw_only)(cls)
        for name, method in {"__record__": _Record.of(cls), **(_FROZEN if frozen else _METHODS)}.items():
            if name not in vars(cls):
                setattr(cls, name, method)
        return cls

    return made


class _Record(NamedTuple):
    """The field layout of a record class, used by the shared methods."""

    names: frozenset[str]
    places: tuple[str, ...]
    """The fields that may be passed positionally."""
    defaults: dict[str, Any]
    factories: dict[str, Callable[[], Any]]
    order: tuple[str, ...]
    """All fields, in declaration order."""

    @classmethod
    def of(cls, kind: type) -> _Record:
        fields = dataclasses.fields(kind)
        return cls(
            names=frozenset(f.name for f in fields),
            places=tuple(f.name for f in fields if not f.kw_only),
            defaults={f.name: f.default for f in fields if f.default is not dataclasses.MISSING},
            factories={f.name: f.default_factory for f in fields if f.default_factory is not dataclasses.MISSING},
            order=tuple(f.name for f in fields),
        )


def _init(self: Any, /, *args: Any, **given: Any) -> None:
    record: _Record = self.__record__
    if args:
        if len(args) > len(record.places):
            raise TypeError(f"{type(self).__name__} takes {len(record.places)} positional arguments, not {len(args)}")
        given = dict(**dict(zip(record.places, args, strict=False)), **given)  # says if one is given twice
    values = {**record.defaults, **given}
    for name, make in record.factories.items():
        if name not in given:
            values[name] = make()
    if values.keys() != record.names:
        raise TypeError(f"{type(self).__name__}: missing or unknown: {', '.join(sorted(values.keys() ^ record.names))}")
    self.__dict__.update(values)


def _values(self: Any) -> tuple[Any, ...]:
    return tuple([getattr(self, name) for name in self.__record__.order])


def _repr(self: Any) -> str:
    shown = (f.name for f in dataclasses.fields(self) if f.repr)
    return f"{type(self).__qualname__}({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"


def _eq(self: Any, other: object) -> bool:
    return _values(self) == _values(other) if type(other) is type(self) else NotImplemented


def _hash(self: Any) -> int:
    return hash(_values(self))


def _set(_self: Any, name: str, _value: object) -> NoReturn:
    raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")


def _delete(_self: Any, name: str) -> NoReturn:
    raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")


_METHODS = {"__init__": _init, "__repr__": _repr, "__eq__": _eq, "__hash__": None}
_FROZEN = _METHODS | {"__hash__": _hash, "__setattr__": _set, "__delattr__": _delete}
