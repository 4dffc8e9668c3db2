"""Copies the process-wide settings of the standard library, such as decimal precision, logging and
the recursion limit, from the program to its workers.

These settings can change a job's results, but they are not variables of the user's modules, so they
are collected separately.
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
    """Return this process's settings of the standard library, for `apply_settings` in a worker. The
    settings of modules that are not imported are left out."""
    found: dict[str, Any] = {"recursion": sys.getrecursionlimit()}
    found["digits"] = sys.get_int_max_str_digits()
    if csv := sys.modules.get("csv"):
        found["field_size"] = csv.field_size_limit()
        found["dialects"] = _dialects(csv)
    if decimal := sys.modules.get("decimal"):
        found["decimal"] = _decimal_context(decimal)
    if logging := sys.modules.get("logging"):
        found |= _logging_settings(logging)
    if locale := sys.modules.get("_locale"):
        found["locale"] = locale.setlocale(locale.LC_ALL)
    found["warnings"] = [one for one in warnings.filters if one[2].__module__ == "builtins"]
    return found


def result_settings() -> dict[str, Any]:
    """Return the process-wide settings that can change a job's results. Each key is the name by
    which messages refer to a setting, such as "the locale".

    Settings at their default value are left out, so that merely importing a module does not change
    the result.
    """
    found: dict[str, Any] = {}
    if csv := sys.modules.get("csv"):
        for name, parameters in _dialects(csv).items():
            if name not in ("excel", "excel-tab", "unix"):
                found[f"the csv dialect {name}"] = parameters
    if decimal := sys.modules.get("decimal"):
        context = repr(_decimal_context(decimal))
        if context != repr(decimal.Context(prec=28, rounding=decimal.ROUND_HALF_EVEN)):
            found["the decimal context"] = context
    if locale := sys.modules.get("_locale"):
        categories = locale.LC_COLLATE, locale.LC_MONETARY, locale.LC_NUMERIC, locale.LC_TIME
        names = [locale.setlocale(category) for category in categories]
        if set(names) != {"C"}:
            found["the locale"] = names
    if "TZ" in os.environ:
        found["the time zone"] = os.environ["TZ"]
    return found


def program_arguments() -> list[str]:
    """Return the command-line arguments of this program without `--resume` and `--force`, which do
    not affect a job's results."""
    return [one for one in sys.argv[1:] if one not in ("--resume", "--force")]


def _dialects(csv: Any) -> dict[str, dict[str, Any]]:
    return {
        name: {key: getattr(csv.get_dialect(name), key) for key in _DIALECT_PARAMETERS}
        for name in sorted(csv.list_dialects())
    }


def _decimal_context(decimal: Any) -> Any:
    context = decimal.getcontext().copy()
    context.clear_flags()  # they are results of earlier calculations
    return context


def _logging_settings(logging: Any) -> dict[str, Any]:
    """Return the levels and handlers of loggers, and the loggers that do not propagate."""
    known = {"": logging.getLogger(), **logging.root.manager.loggerDict}
    loggers = {name: one for name, one in sorted(known.items()) if hasattr(one, "level")}
    levels = {name: one.level for name, one in loggers.items() if one.level or not name}
    handlers = []
    for name, logger in loggers.items():
        for handler in logger.handlers:
            target = _handler_target(logging, handler)
            if target and type(handler.formatter) in (type(None), logging.Formatter):
                handlers.append((name, target, handler.level, handler.formatter))
    if levels == {"": logging.WARNING} and not handlers:
        return {}  # the defaults, for which workers need not import `logging`
    ends = [name for name, *_ in handlers if not loggers[name].propagate]
    return {"log_levels": levels, "log_handlers": handlers, "log_ends": ends}


def _handler_target(logging: Any, handler: Any) -> str:
    """Return where a logging handler writes: "stdout", "stderr" or the path of a file. Returns ""
    for other handlers, which are not re-created in workers."""
    if type(handler) is logging.StreamHandler:
        return {id(sys.stdout): "stdout", id(sys.stderr): "stderr"}.get(id(handler.stream), "")
    if not isinstance(handler, logging.FileHandler) or handler.baseFilename == os.devnull:
        return ""
    if stream := handler.stream:  # in the mode "w", it would overwrite what workers append
        fcntl.fcntl(stream, fcntl.F_SETFL, fcntl.fcntl(stream, fcntl.F_GETFL) | os.O_APPEND)
    return str(handler.baseFilename)


def apply_settings(settings: dict[str, Any]) -> None:
    """Apply to this process the settings of the standard library that `get_settings` has returned
    in another process."""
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
    missing = [one for one in handlers if not logging.getLogger(one[0]).handlers]
    for name, target, level, formatter in missing:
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
