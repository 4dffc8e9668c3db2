"""Standard library settings of a process: decimal precision, logging, recursion limit and others.

A program that sets them before it starts its job changes the job's results, although they are not
globals of its file. They are part of the state that workers get.
"""

from __future__ import annotations

import fcntl
import os
import sys
import warnings
from contextlib import suppress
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
        loggers = {name: one for name, one in sorted(known.items()) if hasattr(one, "level")}
        found["log_levels"] = {
            name: one.level for name, one in loggers.items() if one.level or not name
        }
        found["log_handlers"] = [
            (name, target, handler.level, handler.formatter)
            for name, logger in loggers.items()
            for handler in logger.handlers
            if (target := _handler_target(logging, handler))
            and type(handler.formatter) in (type(None), logging.Formatter)
        ]
        found["log_ends"] = [
            name for name, *_ in found["log_handlers"] if not loggers[name].propagate
        ]
        if found["log_levels"] == {"": logging.WARNING} and not found["log_handlers"]:
            del found["log_levels"]  # which saves workers the import
    if locale := sys.modules.get("_locale"):
        found["locale"] = locale.setlocale(locale.LC_ALL)
    found["warnings"] = [one for one in warnings.filters if one[2].__module__ == "builtins"]
    return found


def _handler_target(logging: Any, handler: Any) -> str:
    """Return the target of a handler: "stdout", "stderr", a path, or "" if workers lack it."""
    if type(handler) is logging.StreamHandler:
        return {id(sys.stdout): "stdout", id(sys.stderr): "stderr"}.get(id(handler.stream), "")
    if not isinstance(handler, logging.FileHandler) or handler.baseFilename == os.devnull:
        return ""
    if stream := handler.stream:  # in the mode "w", it would overwrite what workers append
        fcntl.fcntl(stream, fcntl.F_SETFL, fcntl.fcntl(stream, fcntl.F_GETFL) | os.O_APPEND)
    return str(handler.baseFilename)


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
        _apply_logging(settings["log_levels"], settings["log_handlers"], settings["log_ends"])
    if "locale" in settings:
        locale: Any = __import__("_locale")  # `locale` takes long to import
        with suppress(locale.Error):  # another host may lack it
            locale.setlocale(locale.LC_ALL, settings["locale"])
    known: Any = warnings.filters
    known[:] = [*(one for one in known if one not in settings["warnings"]), *settings["warnings"]]


def _apply_logging(levels: dict[str, int], handlers: list[Any], ends: list[str]) -> None:
    import logging

    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    # The job's file may have configured a logger itself.
    for name, target, level, formatter in [
        one for one in handlers if not logging.getLogger(one[0]).handlers
    ]:
        if not os.path.isdir(os.path.dirname(target) or "."):  # on another host
            target = "stderr"
        handler = (
            logging.StreamHandler(getattr(sys, target))
            if target in ("stdout", "stderr")
            else logging.FileHandler(target)
        )
        handler.setLevel(level)
        handler.setFormatter(formatter)
        logging.getLogger(name).addHandler(handler)
        logging.getLogger(name).propagate = name not in ends
