"""`Record`: a NamedTuple whose subclasses take a seventh of the time to define.

`typing.NamedTuple` compiles source text for every class. That delays the start of a program with
sixty of them by 7 ms, a large part of the time of a small job. For type checkers `Record` is
`NamedTuple`; at run time it behaves the same, built from a tuple and C getters.
"""

from engine.static_typing import TYPE_CHECKING, Any, ClassVar

__all__ = ["Record"]

if TYPE_CHECKING:
    from typing import NamedTuple as Record
else:
    from _collections import _tuplegetter

    from engine.kernels.records import construct_natively

    class Record(tuple):
        """Base class with the behavior of NamedTuple. Subclasses annotate fields, those with
        defaults last."""

        __slots__ = ()
        _fields: ClassVar[tuple[str, ...]] = ()
        _field_defaults: ClassVar[dict[str, Any]] = {}  # noqa: RUF012

        def __init_subclass__(cls) -> None:
            names = tuple(cls.__annotations__)
            if not names:
                return
            cls._fields = cls.__match_args__ = names
            cls._field_defaults = {n: cls.__dict__[n] for n in names if n in cls.__dict__}
            for index, name in enumerate(names):
                setattr(cls, name, _tuplegetter(index, ""))
            construct_natively(cls)  # some loops would spend half their time creating records

        def __new__(cls, /, *values: Any, **named: Any) -> Record:
            return tuple.__new__(cls, cls._complete(values, named))

        @classmethod
        def _complete(cls, values: tuple[Any, ...], named: dict[str, Any]) -> list[Any]:
            if len(values) > len(cls._fields):
                raise TypeError(f"{cls.__name__} has {len(cls._fields)} fields, not {len(values)}")
            full = list(values)
            for name in cls._fields[len(values) :]:
                if name in named:
                    full.append(named.pop(name))
                elif name in cls._field_defaults:
                    full.append(cls._field_defaults[name])
                else:
                    raise TypeError(f"{cls.__name__} needs {name}")
            if named:
                raise TypeError(f"{cls.__name__} has no {', '.join(named)} (or twice)")
            return full

        @classmethod
        def _make(cls, values: Any) -> Record:
            return cls(*values)

        def _replace(self, **named: Any) -> Record:
            values = [named.pop(name, was) for name, was in zip(self._fields, self, strict=True)]
            if named:
                raise TypeError(f"{type(self).__name__} has no {', '.join(named)}")
            return tuple.__new__(type(self), values)

        def _asdict(self) -> dict[str, Any]:
            return dict(zip(self._fields, self, strict=True))

        def __getnewargs__(self) -> tuple[Any, ...]:
            return tuple(self)

        def __repr__(self) -> str:
            fields = ", ".join(f"{n}={v!r}" for n, v in zip(self._fields, self, strict=True))
            return f"{type(self).__name__}({fields})"
