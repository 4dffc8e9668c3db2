"""Separates engine's settings from other keywords in a class statement such as `class Rows(Job,
csv_quote="none")`."""

from __future__ import annotations

from engine.errors import UsageError
from engine.static_typing import Any, Sequence


def take_settings(
    cls: type, keywords: dict[str, Any], known: Sequence[str], mixins: Sequence[type]
) -> dict[str, Any]:
    """Remove engine's settings, whose names are `known`, from `keywords`, and return them.

    A keyword stays if the `__init_subclass__` of one of the other base classes, `mixins`, mentions
    its name. Raises UsageError for a keyword that no base class can take.
    """
    methods = (getattr(vars(base).get("__init_subclass__"), "__func__", None) for base in mixins)
    codes = [method.__code__ for method in methods if method is not None]
    theirs = [name for code in codes for name in (*code.co_varnames, *code.co_consts)]
    ours = [name for name in keywords if name in known and name not in theirs]
    settings = {name: keywords.pop(name) for name in ours}
    if keywords and not codes:
        name = next(iter(keywords))
        advice = "set it in the class body" if hasattr(cls, name) else f"use {', '.join(known)}"
        raise UsageError(f"class {cls.__name__}: a job takes no keyword {name!r}; {advice}.")
    return settings
