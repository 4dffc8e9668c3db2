"""Standard library settings of a process: decimal precision, logging, recursion limit and others.

A program that sets them before it starts its job changes the job's results, although they are not
globals of its file. They are part of the state that workers get.
"""

from __future__ import annotations

import sys
from typing import Any

_DIALECT_PARAMETERS = (
    *("delimiter", "doublequote", "escapechar", "lineterminator", "quotechar", "quoting"),
    *("skipinitialspace", "strict"),
)
"""Parameters of `csv.register_dialect`."""


def get_settings() -> dict[str, Any]:
    """Return the settings of this process, except those of modules that are not imported."""
    found: dict[str, Any] = {"recursion": sys.getrecursionlimit()}
    found["digits"] = sys.get_int_max_str_digits()
    if csv := sys.modules.get("csv"):
        found["field_size"] = csv.field_size_limit()
        found["dialects"] = {
            name: {
                parameter: getattr(csv.get_dialect(name), parameter)
                for parameter in _DIALECT_PARAMETERS
            }
            for name in sorted(csv.list_dialects())
        }
    if decimal := sys.modules.get("decimal"):
        found["decimal"] = decimal.getcontext().copy()
        found["decimal"].clear_flags()  # they are results of earlier calculations
    if logging := sys.modules.get("logging"):
        known = {"": logging.getLogger(), **logging.root.manager.loggerDict}
        found["log_levels"] = {
            name: logger.level for name, logger in sorted(known.items()) if hasattr(logger, "level")
        }
        found["log_handlers"] = [
            (target, handler.level, handler.formatter)
            for handler in logging.getLogger().handlers
            if (target := _handler_target(logging, handler))
            and type(handler.formatter) in (type(None), logging.Formatter)
        ]
    return found


def _handler_target(logging: Any, handler: Any) -> str:
    """Return the target of a handler: "stdout", "stderr", a path, or "" if workers lack it."""
    if type(handler) is logging.StreamHandler:
        return {id(sys.stdout): "stdout", id(sys.stderr): "stderr"}.get(id(handler.stream), "")
    appends = type(handler) is logging.FileHandler and handler.mode == "a"
    return handler.baseFilename if appends else ""


def apply_settings(settings: dict[str, Any]) -> None:
    """Apply the settings of another process to this one."""
    sys.setrecursionlimit(settings["recursion"])
    sys.set_int_max_str_digits(settings["digits"])
    if "dialects" in settings:
        import csv

        csv.field_size_limit(settings["field_size"])
        for name, parameters in settings["dialects"].items():
            csv.register_dialect(name, **parameters)
    if "decimal" in settings:
        import decimal

        decimal.setcontext(settings["decimal"])
    if "log_levels" in settings:
        _apply_logging(settings["log_levels"], settings["log_handlers"])


def _apply_logging(levels: dict[str, int], handlers: list[tuple[str, int, Any]]) -> None:
    import logging

    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    root = logging.getLogger()
    if root.handlers:  # configured by the job's file
        return
    for target, level, formatter in handlers:
        handler = (
            logging.StreamHandler(getattr(sys, target))
            if target in ("stdout", "stderr")
            else logging.FileHandler(target)
        )
        handler.setLevel(level)
        handler.setFormatter(formatter)
        root.addHandler(handler)
