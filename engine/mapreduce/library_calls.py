"""Finds the files that a job passes to a compiled library or a command, which open them without an
audit event.

Python shows only the first argument of a call, so the constants and variables of the calling
function stand in for the others. A file that is found in vain only makes a resume repeat work.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import FrameType, MethodDescriptorType, WrapperDescriptorType

from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_sources import is_user_file
from engine.static_typing import Any

_UNSEEN_READERS = ("_sqlite3", "dbm", "shelve", "sqlite3", "subprocess")
_PATH_MAX, _ITEMS_MAX = 4096, 100


def given_path(argument: Any) -> str:
    """Return the file, folder or pattern of files that an argument names, or ""."""
    text = next(_texts([argument], 0), "")
    is_pattern = re.fullmatch(r"[\w./*-]*\*[\w./-]*\.\w+", text)
    return text if text.strip("./") and (is_pattern or os.path.exists(text)) else ""


def named_files(argument: Any, frame: FrameType) -> Iterator[str]:
    """Yield the files that an argument or the function in `frame` names, also inside SQL or a
    command."""
    code = frame.f_code
    variables = *frame.f_locals.values(), *map(frame.f_globals.get, code.co_names)
    for text in _texts([argument, *code.co_consts, *variables], 2):
        words = (word for word in re.findall(r"[\w./-]+", text) if "." in word.strip("."))
        yield from filter(os.path.isfile, (text, *words))


def may_read_unseen(function: Any) -> bool:
    """Return whether a callable is a library's. Only its type is asked if it is no function, since
    an object may answer to any attribute."""
    if type(function) in (MethodDescriptorType, WrapperDescriptorType):
        function = function.__objclass__
    kind = type(function)
    is_function = kind.__name__.endswith(("function", "method")) or issubclass(kind, type)
    module = getattr(function if is_function else kind, "__module__", None)
    if module is None:  # a compiled method
        module = type(getattr(function, "__self__", None)).__module__
    package = str(module).partition(".")[0]
    if package in sys.stdlib_module_names:
        return package in _UNSEEN_READERS or function is os.system
    return package != "engine" and not is_user_file(
        getattr(sys.modules.get(str(module)), "__file__", "")
    )


def _texts(values: Iterable[Any], depth: int) -> Iterator[str]:
    """Yield the texts and paths among `values`, and down to `depth` inside small containers and
    the job."""
    for value in values:
        kind = type(value)
        if issubclass(kind, str | os.PathLike):
            with suppress(Exception):  # the `__fspath__` of a library may raise anything
                if len(text := os.fsdecode(value)) < _PATH_MAX:
                    yield text
        elif depth and kind in (list, tuple, dict) and len(value) <= _ITEMS_MAX:
            yield from _texts(list(value.values() if kind is dict else value), depth - 1)
        elif depth and issubclass(kind, Job):
            yield from _texts(list(vars(value).values()), depth - 1)
