"""Virtual clock for a job's own code. It gives the same readings in every run, unless an experiment
changes them.

Installed packages and the engine keep the real clock, since they sign requests and wait with it.
The standard library gets the virtual date when the user's code calls it, but measures its timeouts
with the real clocks. Install the clock before the job is imported.
"""

from __future__ import annotations

import datetime
import gc
import os
import sys
import time
from collections.abc import Callable
from functools import cache
from typing import Any

from engine.mapreduce.loading.job_sources import is_standard_library, is_user_file

_SECONDS = ("time", "monotonic", "perf_counter", "process_time", "thread_time")
_TIMERS = (*_SECONDS[1:], "sleep")
"""Functions of `time` that measure or wait for durations, and so are not affected by a shift of the
date."""
_REAL_DATE = ("logging", "http")
"""Packages of the standard library that keep the real date, for log lines and for cookies."""
_is_user_file = cache(is_user_file)


class VirtualClock:
    """A clock that begins at `start_ns`, and advances with each reading and each `sleep`."""

    def __init__(
        self, start_ns: int, tick_ns: int, shift_ns: int, on_read: Callable[[str], None]
    ) -> None:
        """`shift_ns` is added to the date, but not to timers such as `time.monotonic`. `on_read` is
        called with the file and line of each reading."""
        self._now, self._tick, self._shift, self._on_read = start_ns, tick_ns, shift_ns, on_read

    def install(self) -> None:
        """Replace the functions of `time` and `datetime` that read a clock."""
        for name in _SECONDS:
            shift = 0 if name in _TIMERS else self._shift
            self._replace(name, 0, lambda real, shift=shift: (self._read() + shift) / 10**9)
            self._replace(f"{name}_ns", 0, lambda real, shift=shift: self._read() + shift)
        for name in ("localtime", "gmtime", "ctime"):
            self._replace(name, 0, lambda real: real(self._date()))
        self._replace("asctime", 0, lambda real: real(self._local_time()))
        self._replace("strftime", 1, lambda real, text: real(text, self._local_time()))
        self._replace("sleep", 1, self._sleep)
        self._replace_method(datetime.date, "today", "fromtimestamp")
        self._replace_method(datetime.datetime, "now", "fromtimestamp")
        self._replace_method(datetime.datetime, "utcnow", "utcfromtimestamp")

    def _read(self) -> int:
        frame: Any = sys._getframe(1)
        while not _is_user_file(frame.f_code.co_filename):
            frame = frame.f_back
        self._on_read(f"{frame.f_code.co_filename}, line {frame.f_lineno}")
        self._now += self._tick
        return self._now

    def _date(self) -> float:
        return (self._read() + self._shift) / 10**9

    def _local_time(self) -> time.struct_time:
        return time.localtime(self._date())

    def _sleep(self, real: Callable[[float], None], seconds: float) -> None:
        real(seconds)
        self._now += int(seconds * 1e9)

    def _replace(self, name: str, count: int, virtual: Callable[..., Any]) -> None:
        """Replace a function of `time`, so that `virtual` handles the calls from the user's code
        that have `count` arguments."""
        is_date = name.removesuffix("_ns") not in _TIMERS
        setattr(time, name, _Function(getattr(time, name), count, virtual, is_date))

    def _replace_method(self, cls: type, name: str, constructor: str) -> None:
        """Patch a class method of a `datetime` type so that it uses the virtual clock. The built-in
        type itself is changed, because a subclass would break type checks."""
        import ctypes

        real = vars(cls)[name]

        def method(owner: type, *arguments: Any, **named: Any) -> Any:
            if _is_called_by_user(is_date=True):
                return getattr(owner, constructor)(self._date(), *arguments, **named)
            return real(owner, *arguments, **named)

        gc.get_referents(vars(cls))[0][name] = classmethod(method)
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))


class _Function:
    """Replacement for a function of `time` that uses the virtual clock when the user's code calls
    it.

    It is an object instead of a Python function so that, like the built-in, it does not become a
    bound method when it is stored in a class.
    """

    def __init__(
        self, real: Callable[..., Any], count: int, virtual: Callable[..., Any], is_date: bool
    ) -> None:
        self._real, self._count, self._virtual, self._is_date = real, count, virtual, is_date

    def __call__(self, *arguments: Any) -> Any:
        if len(arguments) == self._count and _is_called_by_user(is_date=self._is_date):
            return self._virtual(self._real, *arguments)
        return self._real(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)


@cache
def _reads_date_for_caller(path: str) -> bool:
    return is_standard_library(path) and os.path.basename(os.path.dirname(path)) not in _REAL_DATE


def _is_called_by_user(*, is_date: bool) -> bool:
    caller = sys._getframe(1).f_back
    while is_date and caller is not None and _reads_date_for_caller(caller.f_code.co_filename):
        caller = caller.f_back
    return caller is not None and _is_user_file(caller.f_code.co_filename)
