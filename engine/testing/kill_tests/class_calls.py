"""Generates random calls of a replicated class from the annotations of its methods.

Values come from small sets, so that different calls often use the same keys. If a parameter has
neither an annotation nor a default, both strings and integers are tried on a local object, and the
type that fails less often is used.
"""

from __future__ import annotations

import dataclasses
import typing
from collections import abc
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice, product
from random import Random
from types import NoneType, UnionType
from typing import Any
from uuid import UUID

from engine.errors import UsageError
from engine.replicated.calls import pack_arguments, run_in_program
from engine.replicated.definition import ReplicatedClass
from engine.signatures import signature

WORDS = ("ant", "bee", "cat", "dog", "eel", "fox")
TRIAL_CALLS, TRIALS_MAX, DEPTH_MAX = 12, 32, 4

Draw = Callable[[Random], Any]
CallSource = Callable[[Random], tuple[str, bytes]]
"""Function that draws a random call: it returns the name of a method and its encoded arguments."""

_SIMPLE: dict[Any, Draw] = {
    NoneType: lambda _: None,
    bool: lambda rng: rng.random() < 0.5,
    int: lambda rng: rng.randrange(10),
    float: lambda rng: rng.randrange(40) / 4,
    str: lambda rng: rng.choice(WORDS),
    bytes: lambda rng: rng.choice(WORDS).encode(),
    Decimal: lambda rng: Decimal(rng.randrange(1000)) / 100,
    date: lambda rng: date(2030, 1, 1 + rng.randrange(9)),
    datetime: lambda rng: datetime(2030, 1, 1, rng.randrange(24)),
    timedelta: lambda rng: timedelta(minutes=rng.randrange(90)),
    UUID: lambda rng: UUID(int=rng.randrange(6)),
}
_COLLECTIONS = {abc.Sequence: list, abc.Iterable: list, abc.Collection: list, abc.Set: set}


def _draw_for(hint: Any, depth: int = 0) -> Draw:
    """Return a function that draws values of a type. Raises TypeError."""
    if depth > DEPTH_MAX:
        raise TypeError(hint)
    if isinstance(hint, typing.TypeAliasType):
        return _draw_for(hint.__value__, depth + 1)
    hint = getattr(hint, "__supertype__", str if hint in (Any, object) else hint)
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in _SIMPLE:
        return _SIMPLE[origin]
    if origin is typing.Literal:
        return lambda rng: rng.choice(arguments)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return lambda rng: rng.choice(list(origin))
    if dataclasses.is_dataclass(origin) or hasattr(origin, "_fields"):
        hints, names = typing.get_type_hints(origin), signature(origin).parameters
        fields = {name: _draw_for(hints.get(name, str), depth + 1) for name in names}
        return lambda rng: origin(**{name: draw(rng) for name, draw in fields.items()})
    draws = [_draw_for(one, depth + 1) for one in arguments if one is not ...] or [_SIMPLE[str]]
    if origin in (typing.Union, UnionType):
        return lambda rng: rng.choice(draws)(rng)
    if origin is tuple and arguments and ... not in arguments:
        return lambda rng: tuple(draw(rng) for draw in draws)
    if origin in (dict, abc.Mapping):
        return lambda rng: {draws[0](rng): draws[-1](rng) for _ in range(rng.randrange(4))}
    if (kind := _COLLECTIONS.get(origin, origin)) in (list, set, frozenset, tuple):
        return lambda rng: kind([draws[0](rng) for _ in range(rng.randrange(4))])
    raise TypeError(hint)


class MethodCalls:
    """Draws random arguments for one method. Raises UsageError if it cannot make values of a
    parameter's type."""

    def __init__(self, definition: ReplicatedClass, method: str) -> None:
        self._definition, self._method = definition, method
        function = getattr(definition.cls, method)
        _, *parameters = signature(function).parameters.values()
        self._parameters = [one for one in parameters if one.kind != one.VAR_KEYWORD]
        self.draws: dict[str, Draw] = {}
        self.untyped: list[str] = []
        for one in self._parameters:
            try:
                if one.annotation is not one.empty:
                    self.draws[one.name] = _draw_for(typing.get_type_hints(function)[one.name])
                elif one.default not in (one.empty, None):
                    self.draws[one.name] = _draw_for(type(one.default))
                else:
                    self.untyped.append(one.name)
            except TypeError, NameError:
                raise UsageError(
                    f"No values can be made for {one.name} of {definition.name}.{method}: give "
                    "--calls with a function that returns a method and its arguments."
                ) from None

    def draw(self, rng: Random) -> bytes:
        arguments, keywords = [], {}
        for one in self._parameters:
            if one.kind == one.KEYWORD_ONLY:
                keywords[one.name] = self.draws[one.name](rng)
            else:
                arguments.append(self.draws[one.name](rng))
        return pack_arguments(self._definition, self._method, tuple(arguments), keywords)

    def choose_types(self, instance: Any) -> None:
        """Choose `str` or `int` for each parameter without a type, so that the fewest trial calls
        on `instance` fail."""

        def failures(kinds: tuple[type, ...]) -> tuple[int, int]:
            self.draws |= {n: _SIMPLE[kind] for n, kind in zip(self.untyped, kinds, strict=True)}
            rng = Random(0)
            calls = [self.draw(rng) for _ in range(TRIAL_CALLS)]
            raised = [run_in_program(self._definition, instance, self._method, c)[0] for c in calls]
            return raised.count("TypeError"), sum(map(bool, raised))

        failures(
            min(islice(product((str, int), repeat=len(self.untyped)), TRIALS_MAX), key=failures)
        )


def generated_calls(definition: ReplicatedClass) -> CallSource:
    """Return a function that draws a random call of any method of the class. Raises UsageError."""
    methods = {name: MethodCalls(definition, name) for name in definition.methods}
    instance, names = definition.create(), list(methods)
    for calls in methods.values():
        calls.choose_types(instance)

    def draw(rng: Random) -> tuple[str, bytes]:
        name = rng.choice(names)
        return name, methods[name].draw(rng)

    return draw


def calls_of_function(definition: ReplicatedClass, name: str) -> CallSource:
    """Return a function that draws calls by using the user's function `name`, given with `--calls`.

    The user's function takes a `Random` and returns `(method, argument, …)`. If it is missing,
    fails or returns something else, UsageError is raised, here or at a later draw.
    """
    function = definition.codec.find("", name)
    if not callable(function):
        raise UsageError(f"The module of {definition.name} has no function {name}, for --calls.")

    def draw(rng: Random) -> tuple[str, bytes]:
        try:
            call = function(rng)
        except Exception as error:
            raise UsageError(f"{name} failed{definition.place_of(error)}: {error!r}.") from None
        if not isinstance(call, tuple) or not call or call[0] not in [*definition.methods]:
            raise UsageError(
                f"{name} must return a tuple of a method and its arguments, not {call!r:.80}."
            )
        return call[0], pack_arguments(definition, call[0], call[1:], {})

    draw(Random(0))
    return draw
