"""Every exception of the package can be copied, as a process pool needs."""

from __future__ import annotations

import builtins
import inspect
import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from support import COPIERS

from engine.errors import EngineError

ROOT = Path(__file__).parents[1]
CLASS = re.compile(r"^class (\w+)\(([\w., ]+)\)", re.MULTILINE)


def exception_classes() -> list[type[BaseException]]:
    """Return the exceptions of all modules and kernels; other modules are not imported."""
    classes = [
        (path.relative_to(ROOT), name, set(re.findall(r"\w+", bases)))
        for path in [
            *ROOT.glob("engine/**/*.py"),
            *ROOT.glob("engine/kernels/*.pyi"),
            *ROOT.glob("cmd/**/*.py"),
        ]
        for name, bases in CLASS.findall(path.read_text())
    ]
    names = {name for name, value in vars(builtins).items() if is_exception(value)}
    while new := {name for _, name, bases in classes if bases & names} - names:
        names |= new
    found = []
    for path, name, bases in classes:
        if bases & names:
            module = re.sub("^cmd", "engine_cmd", ".".join(path.with_suffix("").parts))
            try:
                found.append(getattr(import_module(module.removesuffix(".__init__")), name))
            except ModuleNotFoundError as error:
                if error.name not in ("numpy", "pyarrow"):  # the extra `test` lacks them
                    raise
    return list(filter(is_exception, found))


def is_exception(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, BaseException)


def example_of(kind: type[BaseException]) -> BaseException:
    """Return an exception with another value for each parameter, also the optional ones."""
    if inspect.ismethoddescriptor(kind.__init__) and not hasattr(kind.__init__, "__code__"):
        return kind("message")
    arguments: list[Any] = []
    keywords = {}
    for at, parameter in enumerate([*inspect.signature(kind.__init__).parameters.values()][1:]):
        annotation = str(parameter.annotation)
        value = f"text {at}" if "str" in annotation else b"key" if "bytes" in annotation else at + 2
        if parameter.kind is parameter.KEYWORD_ONLY:
            keywords[parameter.name] = value
        else:
            arguments.append(value)
    return kind(*arguments, **keywords)


def described(error: Any) -> tuple[object, ...]:
    return type(error), str(error), error.args, vars(error), getattr(error, "errno", None)


def test_every_exception_survives_pickle_and_copy() -> None:
    kinds, broken = exception_classes(), set()
    assert len(kinds) > 80
    for kind in kinds:
        error = example_of(kind)
        error.add_note("note")
        for copier in COPIERS:
            try:
                assert described(copier(error)) == described(error)
            except AssertionError, TypeError, ValueError:
                broken.add(f"{kind.__module__}.{kind.__name__}")
    assert not broken, "these need `__reduce__ = reduce_exception`"


class OutOfStock(EngineError):
    def __init__(self, item: str, *, count: int) -> None:
        super().__init__(f"Only {count} of {item} are left.")
        self.count = count


@pytest.mark.parametrize("copier", COPIERS)
def test_subclass_of_a_user_survives(copier: Callable[[Any], Any]) -> None:
    error = OutOfStock("tea", count=2)
    assert described(copier(error)) == described(error)
