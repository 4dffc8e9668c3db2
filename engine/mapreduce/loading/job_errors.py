"""Error messages about mistakes in a job's own code: where they are, and how to correct them.

If the traceback of an error has frames of the job, the job's code raised it, and the message points
to that line. Otherwise the engine raised it, about a value that a method has returned or yielded,
and the error's own text is the explanation.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from engine.errors import UsageError
from engine.kernels.shuffle import CODECS
from engine.mapreduce.job import (
    BATCH_TYPES,
    Aggregation,
    Job,
    has_method,
    is_map_only,
    takes_batches,
)
from engine.mapreduce.loading.job_sources import APPS_FOLDER, ENGINE_FOLDER, is_user_file
from engine.mapreduce.loading.name_checks import check_names

if TYPE_CHECKING:  # its import takes too long for small jobs
    from traceback import FrameSummary, TracebackException

METHOD_SIGNATURES = {
    "map": "def map(self, document, record)",
    "map_batch": "def map_batch(self, document, batch)",
    "combine": "def combine(self, key, values)",
    "partition": "def partition(self, key, partitions)",
    "reduce": "def reduce(self, key, values)",
    "line": "def line(self, key, value)",
    "secondary_sort": "def secondary_sort(self, value)",
}
JOB_EXCEPTIONS = (Exception, SystemExit)
"""The exceptions that the engine catches around a job's methods. `SystemExit` is among them, so
that `sys.exit` in a job fails the current record and does not end the worker."""


class MethodFailed(Exception):
    """Raised if a method of the job has failed while it processed a key. `__cause__` is the
    exception that the method has raised."""

    def __init__(self, method: str, line: int = 0) -> None:
        super().__init__(method)
        self.method, self.line = method, line


def check_job(job: Job) -> None:
    """Raise UsageError if a job that runs as Python code lacks a required method, or has an invalid
    attribute."""
    where = f"{_relative_path(_job_file(job))}, class {type(job).__name__}"
    if takes_batches(job):
        _check_batches(job, where)
    elif job.records != "pairs" and not has_method(job, "map"):
        advice = f"write `{METHOD_SIGNATURES['map']}`, which yields (key, value) pairs"
        raise UsageError(f"{where}: it has no map; {advice}.")
    _check_reduce(job, where)
    check_names(type(job), where)
    if job.keys not in CODECS:
        known = ", ".join(f'"{name}"' for name in CODECS)
        raise UsageError(f"{where}: keys must be one of {known}, not {job.keys!r}.")
    for method, signature in METHOD_SIGNATURES.items():
        found = getattr(job, method)
        is_flag = method == "secondary_sort" and isinstance(found, bool)
        if found is not None and not callable(found) and not is_flag and method != "map_batch":
            wanted = f"{method} must be a method, `{signature}`"
            raise UsageError(f"{where}: {wanted}, not {found!r:.80}.")
    if job.total_order is True and job.partition is not None:
        raise UsageError(f"{where}: total_order chooses the partitions; remove it or partition.")
    if job.parquet_columns and getattr(job, "partition_columns", None) is True:
        raise UsageError(f"{where}: partition_columns is no setting; list them in parquet_columns.")
    if not isinstance(job.split_bytes, int | float):
        raise UsageError(f"{where}: split_bytes must be a number, not {job.split_bytes!r:.80}.")


def _check_batches(job: Job, where: str) -> None:
    from importlib.util import find_spec

    if find_spec("pyarrow") is None:
        from engine.extras import install_advice

        raise UsageError(f"{where}: map_batch needs pyarrow; {install_advice('parquet')}")
    if not isinstance(job.batch_columns, Mapping):
        example = '{"city": str, "amount": float}'
        raise UsageError(f"{where}: batch_columns must have names and types, such as {example}.")
    for name, kind in job.batch_columns.items():
        is_plain = isinstance(kind, type) and kind.__name__ in BATCH_TYPES
        if not is_plain and not isinstance(
            kind, getattr(sys.modules.get("pyarrow"), "DataType", ())
        ):
            raise UsageError(
                f"{where}: the type of {name!r} in batch_columns is one of "
                f"{', '.join(BATCH_TYPES)} or a type of pyarrow, such as decimal128(12, 2), "
                f"not {kind!r:.80}."
            )


def _check_reduce(job: Job, where: str) -> None:
    """Raise UsageError for mistakes around `reduce`: `Sum` without parentheses, a builtin such as
    `sum`, a misspelled method name, or a setting such as `combine` that needs a method `reduce`."""
    reduce: Any = job.reduce
    if isinstance(reduce, type) and issubclass(reduce, Aggregation):
        raise UsageError(f"{where}: write `reduce = {reduce.__name__}()`, with parentheses.")
    if any(reduce is function for function in (sum, min, max, len)):
        name = "Count" if reduce is len else reduce.__name__.title()
        raise UsageError(f"{where}: write `reduce = {name}()`, from engine.mapreduce.")
    unused = ["combine", "secondary_sort"] if isinstance(reduce, Aggregation) else []
    if is_map_only(job):
        unused = ["combine", "secondary_sort", "partition", "total_order"]
    if name := next((name for name in unused if getattr(job, name)), ""):
        advice = f"write `{METHOD_SIGNATURES['reduce']}`, or set {name} = {getattr(Job, name)}"
        raise UsageError(f"{where}: it has {name}, but no method reduce; {advice}.")
    if is_map_only(job) and reduce is not None:
        from difflib import get_close_matches

        names = {name.lower(): name for name in dir(job) if name != "reduce" and name[0] != "_"}
        names = {low: name for low, name in names.items() if not hasattr(Job, name)}
        for name in get_close_matches("reduce", names, 1, 0.8):
            advice = "rename it, or set reduce = None for a job without one"
            raise UsageError(f"{where}: it has no reduce, but {names[name]}; {advice}.")


def explain_error(job: Job, method: str, subject: str, error: BaseException, line: int = 0) -> str:
    """Return a one-sentence message for an error in a job's method: the file, the line, the method,
    the record or key (`subject`), and the cause.

    If the traceback has no frame of the job, the message points to `line`, or to the method's first
    line if `line` is 0.
    """
    path, number = _error_location(job, method, error, line)
    where = _relative_path(path)
    if number:
        where += f", line {number}"
    where += f", in {method}"
    if subject:
        where += f", for {subject}"
    return f"{where}: {describe_cause(method, error)}"


def describe_cause(method: str, error: BaseException) -> str:
    """Return the text that explains an error in a job's method, with advice for some common
    mistakes. It starts with the exception's type if the job's own code has raised it.

    Raises KeyboardInterrupt if the error means that the user has quit a debugger, so that the
    program ends.
    """
    if type(error).__name__ == "BdbQuit":
        raise KeyboardInterrupt from error
    try:
        text = str(error)
    except Exception:  # the job's own exception may fail in __str__
        text = ""
    if "LargeGroup" in text:
        text += (
            "; this key has more values than fit into memory at once, and they are read from disk: "
            "use list(values)"
        )
    if "surrogates not allowed" in text:
        text = (
            "a text holds a lone surrogate, as JSON has for an emoji that was cut; "
            'text.encode("utf-8", "replace").decode() replaces it'
        )
    if _user_frames(error):
        return f"{type(error).__name__}: {text}" if text else type(error).__name__
    if f"{method}() " in text:  # wrong number of parameters
        return f"{text}; write `{METHOD_SIGNATURES.get(method, f'def {method}(self)')}`"
    return text


def user_traceback(error: BaseException) -> str:
    """Return the text of an error's traceback without the engine's own frames, or "" if it has no
    frames of the user's code."""
    if not _user_frames(error):
        return ""
    from traceback import StackSummary, TracebackException

    report = TracebackException.from_exception(error)
    part: TracebackException | None = report
    while part is not None:
        part.stack = StackSummary.from_list(
            [frame for frame in part.stack if not _is_engine_file(frame.filename)]
        )
        part = part.__cause__ or part.__context__
    return "".join(report.format())


def user_location(error: BaseException) -> str:
    """Return `FILE, line N` for the innermost frame of an error's traceback that is in the user's
    own code, or "" if there is none."""
    frames = [frame for frame in _user_frames(error) if is_user_file(frame.filename)]
    return f"{frames[-1].filename}, line {frames[-1].lineno}" if frames else ""


def _error_location(job: Job, method: str, error: BaseException, line: int) -> tuple[str, int]:
    frames = _user_frames(error)
    if frames:
        source = _job_file(job)
        inside = [frame for frame in frames if frame.filename == source]
        frame = (inside or frames)[-1]
        return frame.filename, frame.lineno or 0
    function: Any = getattr(job, method)
    code = getattr(getattr(function, "__func__", function), "__code__", None)
    if code is None:
        return _job_file(job), line
    return code.co_filename, line or code.co_firstlineno


def _user_frames(error: BaseException) -> list[FrameSummary]:
    """Return the frames of an error's traceback that belong to the job's code, and to the functions
    that it calls."""
    from traceback import extract_tb

    frames = extract_tb(error.__traceback__)
    return [frame for frame in frames if not _is_engine_file(frame.filename)]


def _is_engine_file(path: str) -> bool:
    if path.startswith(ENGINE_FOLDER):
        return not path.startswith(APPS_FOLDER)  # built-in jobs are treated like those of users
    return path.endswith((".pyx", ".pxi", "importlib/__init__.py")) or path.startswith("<frozen")


def _job_file(job: Job) -> str:
    module = sys.modules.get(type(job).__module__)
    return getattr(module, "__file__", None) or type(job).__module__


def _relative_path(path: str) -> str:
    """Return the path relative to the working directory if it is below that."""
    here = os.path.join(os.getcwd(), "")
    return path.removeprefix(here)
