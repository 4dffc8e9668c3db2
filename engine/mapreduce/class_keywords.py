"""Separates engine's settings from other keywords in a class statement such as `class Rows(Job,
csv_quote="none")`."""

from __future__ import annotations

from engine.errors import UsageError
from engine.static_typing import Any, Sequence


def take_settings(
    cls: type, keywords: dict[str, Any], known: Sequence[str], mixins: Sequence[type]
) -> dict[str, Any]:
    """Remove engine's settings, whose names are `known`, from `keywords`, and return them.

    Raises UsageError for a setting that the `__init_subclass__` of one of the other base classes,
    `mixins`, names too, and for a keyword that no base class can take.
    """
    takers = [base for base in mixins if base is not object and "__init_subclass__" in vars(base)]
    settings = {name: keywords.pop(name) for name in known if name in keywords}
    for base in takers:
        code = getattr(base.__init_subclass__, "__code__", None)
        for name in settings:
            if code and name in (*code.co_varnames, *code.co_consts):
                raise UsageError(
                    f"class {cls.__name__}: the keyword {name!r} is a built-in setting, but "
                    f"{base.__name__} takes it too; rename it there."
                )
    if keywords and not takers:
        name = next(iter(keywords))
        advice = "set it in the class body" if hasattr(cls, name) else f"use {', '.join(known)}"
        raise UsageError(f"class {cls.__name__}: a job takes no keyword {name!r}; {advice}.")
    return settings
