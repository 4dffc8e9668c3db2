"""`run`: runs a job inside a program, a notebook or a test, and returns its result as objects.

`handover` decides how workers get the job's class and everything that it refers to.
"""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from types import ModuleType
from typing import Any

from engine.closeable import Closeable
from engine.errors import EngineError, NotFoundError, UsageError
from engine.kernels.shuffle_values import forget_dataclasses, is_instance
from engine.mapreduce import client
from engine.mapreduce.inputs.input_files import SELECTION_OPTIONS, is_url
from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_loader import end_import_of, job_name_of
from engine.mapreduce.outputs.output_committer import RESULT_PREFIX, make_temporary_output
from engine.mapreduce.request import Request, Summary
from engine.mapreduce.sinks.reading import read_anywhere
from engine.mapreduce.store_url import is_store_url
from engine.storage.files import remove_tree
from engine.terminal import print_notice

Path = str | os.PathLike[str]

_TABLES = (
    *(("pandas", "DataFrame"), ("polars", "DataFrame")),
    *(("pyarrow", "Table"), ("pyarrow", "RecordBatch")),
)
PREVIEW_RECORDS = 5
"""Number of records that the `repr` of a `Result` shows."""


class Records:
    """Data in memory as an input of `run`: `run("wordcount", Records(["to be", "be"]))`.

    Tables and most lists can be passed without this wrapper. A list needs it if `run` could take it
    for a list of paths. That is so if it is empty, or if an item is a text, bytes, a path, None, or
    a tuple or list of only these. The following holds with or without the wrapper:

    * For a list, `map` gets each item, which can be any value that a job can yield. Items are not
      parsed, whatever `records` says. With `records = "pairs"`, `map` gets the two items of each
      tuple.
    * For a table, `map` gets each row as a dict, as it would from Parquet, but times keep their
      nanoseconds. The index of a data frame becomes a column, by default named `index`, unless it
      is unnamed and has integers. A series is refused unless its index is unnamed and has integers:
      pass `series.reset_index()`.
    * `map_batch` gets the typed columns of a table, the fields of a list of dicts, or else the
      columns that `records` would give. In a list, `NaT` and `pandas.NA` are null, and so is NaN
      except among numbers.
    * For `wordcount`, `index` and `grep`, each text of a list is a record, so no n-gram spans two.
      To read rows, they need the option `field`. `sort` and `stream` take a list of lines.
    * `document` is "input-1" for the first input. A join must name its left input by position.
    * The data is saved in `scratch`, or else beside the output, for as long as the job runs or can
      be resumed. `resume` needs equal data.
    """

    def __init__(self, data: Iterable[Any]) -> None:
        if _has_labels(data):
            raise UsageError(
                "A series as input would lose its index; pass series.reset_index() for rows that "
                "have it, or Records(series.tolist()) for the values alone."
            )
        if _is_table(data):
            self.data = data
        elif isinstance(data, Iterable) and not isinstance(data, str | bytes | Mapping):
            self.data = _items_of(data)
        else:
            raise UsageError(f"Records takes a list of records, not {data!r:.80}; put it into one.")


class Result(Closeable):
    """Output of a finished job. It can be iterated any number of times, and is read from disk each
    time.

    If `run` got no `out`, it yields (key, value) pairs from a temporary folder. That folder is
    deleted together with the result, or at the end of its `with` block. If `run` got `out`, it
    yields the lines or rows of the files there, which are never deleted.

    A copy of a result shares its files. A pickled result contains the temporary files, so a process
    pool can return it.
    """

    def __init__(self, summary: Summary, temporary: str | None) -> None:
        self.summary = summary
        """Figures of the job: seconds, bytes, attempts, skipped records and their samples."""
        self.counters = dict(summary.counters)
        """Sums of `Job.increment`, by name."""
        self._temporary = temporary
        self._remove = weakref.finalize(self, _remove_folder, temporary, os.getpid())

    def __iter__(self) -> Iterator[Any]:
        if self._temporary and not self._remove.alive:
            raise UsageError("This result is closed; read it before its `with` block ends.")
        if is_store_url(self.summary.output):
            raise UsageError(f"The output is in {self.summary.output}; read it from there.")
        yield from read_anywhere(self.summary.output)

    def __repr__(self) -> str:
        try:
            first = [f"{record!r:.80}" for record in islice(self, PREVIEW_RECORDS + 1)]
        except EngineError, OSError:
            return f"<Result in {self.summary.output}, counters={self.counters}>"
        if len(first) > PREVIEW_RECORDS:
            first[-1] = "…"
        return f"<Result [{', '.join(first)}], counters={self.counters}>"

    def close(self) -> None:
        """Delete the temporary files; otherwise they last until the object or the program ends."""
        self._remove()

    def __copy__(self) -> Result:
        copy = object.__new__(type(self))
        # The copy keeps the original alive, since the files are deleted with it.
        vars(copy).update(vars(self), _original=self)
        return copy

    def __deepcopy__(self, _: object) -> Result:
        copy = self.__copy__()
        copy.counters = dict(self.counters)
        return copy

    def __reduce__(self) -> tuple[object, ...]:
        folder, files = self._temporary, None
        if folder is not None:
            if is_url(folder) or not self._remove.alive:
                raise UsageError(
                    "This result is closed or at a URL, so it cannot be pickled; use list(result)."
                )
            files = {}
            for name in os.listdir(folder):
                with open(os.path.join(folder, name), "rb") as file:
                    files[name] = file.read()
        return _restore_result, (self.summary, files), {"counters": self.counters}


def _restore_result(summary: Summary, files: dict[str, bytes] | None) -> Result:
    if files is None:
        return Result(summary, None)
    folder = make_temporary_output(None)
    result = Result(summary._replace(output=folder), folder)
    for name, content in files.items():
        with open(os.path.join(folder, name), "wb") as file:
            file.write(content)
    return result


def _remove_folder(folder: str | None, owner: int) -> None:
    if folder is None or os.getpid() != owner:  # a forked process has a copy of the result
        return
    if is_url(folder):
        from engine.mapreduce.sinks.remote_sink import RemoteSink

        RemoteSink(folder).remove("")
    else:
        remove_tree(folder)


def run(
    job: type[Job] | str,
    *inputs: Path | Records | Iterable[Any],
    out: Path | None = None,
    options: Mapping[str, object] | None = None,
    reducers: int = 10,
    workers: int | None = None,
    on: Any = "",
    memory: int | None = None,
    scratch: Path | None = None,
    skip_bad: int = 0,
    record_timeout: float | None = None,
    encoding: str = "",
    output_format: str = "",
    compress: str = "",
    force: bool = False,
    resume: bool = False,
    conf: Mapping[str, object] | None = None,
    spreadsheet: bool = False,
    manifest: str = "",
    include: str | Iterable[str] = (),
    exclude: str | Iterable[str] = (),
    skip_unreadable: bool = False,
    replace_invalid: bool = False,
) -> Result:
    """Run a job on every core and return its result.

    `job` is a subclass of `Job`, or the name of a built-in job such as "wordcount". Each input is
    a path or URL, a list of these, data in memory (see `Records`), or the `Result` of another job
    (for a job with `records = "pairs"`). The other arguments are the flags of `engine mr run`, with
    these differences:

    * Without `out`, the pairs are kept in a temporary folder, which is inside `scratch` if that is
      given. On Spark, `scratch` can be a URL.
    * `options` is a dict that replaces `--set`. It also takes the CSV flags, as in
      `{"csv-quote": "none"}`.
    * `on` can also be a `SparkSession`. The program's active session is used if `on` is "spark", or
      the address of that session's master. `conf` is a dict of settings for a new session.
    * `memory` is in bytes, and `output_format` is `--format`.
    * `include` and `exclude` are each a pattern or a list of patterns.

    Raises an `engine.errors.EngineError`, such as `JobFailed`. Warnings are printed to stderr.
    """
    needs_out = bool(output_format or compress or spreadsheet or manifest or resume)
    _check_arguments(job, on, lacks_out=needs_out and out is None)
    end_import_of(job)
    forget_dataclasses()
    lists = [_inputs_of(one) for one in inputs]
    selection = selection_options(include, exclude, skip_unreadable, replace_invalid)
    request = program_request(
        job,
        options=as_text(options) + selection,
        reducers=reducers,
        workers=workers,
        on=on,
        conf=conf,
        memory=memory,
        scratch=scratch,
        skip_bad=skip_bad,
        record_timeout=record_timeout,
        encoding=encoding,
        output_format=output_format,
        compress=compress,
        force=force,
        resume=resume,
        spreadsheet=spreadsheet,
        manifest=manifest,
    )
    return _run_and_warn(job, request, lists, out)


def _check_arguments(job: object, on: object, *, lacks_out: bool) -> None:
    if not isinstance(job, str) and not (isinstance(job, type) and issubclass(job, Job)):
        raise UsageError(f"run takes a subclass of Job or the name of a job, not {job!r:.80}.")
    if lacks_out:
        raise UsageError(
            "output_format, compress, spreadsheet, manifest and resume are about files; "
            "give `out` too."
        )
    check_on(on)


def check_on(on: object) -> None:
    """Raise UsageError unless `on`, of `run` or `count`, is a text or a Spark session."""
    if not isinstance(on, str) and not hasattr(on, "createDataFrame"):
        raise UsageError(f"on is a SparkSession, or a text as for --on, not {on!r:.80}.")


def program_request(
    job: type[Job] | str,
    *,
    on: Any,
    conf: Mapping[str, object] | None,
    scratch: Path | None,
    inputs: tuple[str, ...] = (),
    **fields: Any,
) -> Request:
    """Convert the arguments of `run` or `count` to a `Request`, which has no output folder yet.

    `fields` are the arguments that need no conversion.
    """
    return Request(
        job if isinstance(job, str) else job_name_of(job),
        inputs,
        "",
        job=None if isinstance(job, str) else job,
        on=on if isinstance(on, str) else "spark",
        spark_session=None if isinstance(on, str) else on,
        spark_settings=as_text(conf),
        scratch=None if scratch is None else os.fspath(scratch),
        fork=True,
        **fields,
    )


def _run_and_warn(
    job: type[Job] | str, request: Request, lists: list[list[Any]], out: Path | None
) -> Result:
    """Run the job into `out` or into a temporary folder, and print its warnings."""
    with _registered_module(job):
        if out is None:
            result = _run_to_temporary_folder(request, lists)
        else:
            result = Result(_run_with(request._replace(out=os.fspath(out)), lists), None)
    for warning in result.summary.warnings:
        print_notice(warning)
    return result


@contextmanager
def _registered_module(job: type[Job] | str) -> Iterator[None]:
    """Context that puts an empty module into `sys.modules` if the module of the job's class is
    missing there, as it is after `runpy` or `exec`."""
    if isinstance(job, str) or job.__module__ in sys.modules:
        yield
        return
    sys.modules[job.__module__] = ModuleType(job.__module__)
    try:
        yield
    finally:
        sys.modules.pop(job.__module__, None)


def _run_to_temporary_folder(request: Request, lists: list[list[Any]]) -> Result:
    if request.is_on_spark and request.scratch and is_url(request.scratch):
        folder = f"{request.scratch.rstrip('/')}/{RESULT_PREFIX}{os.urandom(8).hex()}"
        request = request._replace(scratch=None)
    else:
        folder = make_temporary_output(request.scratch)
    request = request._replace(out=folder, output_format="pairs", can_resume=False)
    try:
        return Result(_run_with(request, lists), folder)
    except BaseException:
        with suppress(EngineError):
            _remove_folder(folder, os.getpid())
        raise


def _run_with(request: Request, lists: list[list[Any]]) -> Summary:
    """Run a job whose inputs are `lists`: one list of paths and `Records` for each input argument
    of `run`. `Records` are first saved as files."""
    names = tuple(one for some in lists for one in some)
    if Records in map(type, names):
        from engine.mapreduce.memory_inputs import saved_inputs

        with saved_inputs(request, lists, request.can_resume) as saved:
            return _run_with(request._replace(has_memory_inputs=True), saved)
    by_argument = tuple(map(tuple, lists)) if len(lists) > 1 else ()
    try:
        return client.run(request._replace(inputs=names, input_lists=by_argument))
    except (NotFoundError, UsageError) as error:
        for some in lists:
            is_named = len(some) > 1 and any(name in str(error) for name in some)
            if is_named and not any(is_url(name) or os.path.exists(name) for name in some):
                error.add_note("If these texts are the records and not paths, pass Records(texts).")
        raise


def _inputs_of(given: Any) -> list[Any]:
    """Convert one input argument of `run` to a list of paths, URLs and `Records`.

    Whether a list is data or a list of paths depends on the types of its items, never on whether
    such files exist.
    """
    if isinstance(given, Iterable) and not isinstance(given, Mapping) and not _is_input(given):
        items, kind = _items_of(given), getattr(getattr(given, "dtype", None), "kind", "O")
        if items and (kind in "biufmM" or not any(map(_may_name_inputs, items))):
            return [Records(given if _has_labels(given) else items)]
        given = items
    elif isinstance(given, Mapping) and given and all(map(_is_column, given, given.values())):
        raise UsageError(
            f"The keys of a dict are taken for paths, and {next(iter(given))!r:.80} is none; "
            "for a dict of columns, pass pyarrow.table(columns) or pandas.DataFrame(columns)."
        )
    return list(_named_inputs(given))


def _items_of(data: Any) -> list[Any]:
    if any(is_instance(data, "pyarrow", name) for name in ("Array", "ChunkedArray")):
        return list(data.to_pylist())
    if is_instance(data, "numpy.ma", "MaskedArray"):
        return [None if item is sys.modules["numpy.ma"].masked else item for item in data]
    return list(data)


def _has_labels(data: Any) -> bool:
    """Return whether `data` is a pandas series whose index carries information: it has a name, or
    is not made of integers."""
    is_series = is_instance(data, "pandas", "Series")
    return is_series and (any(data.index.names) or data.index.dtype.kind not in "iu")


def _is_column(name: Any, values: Any) -> bool:
    """Return whether an entry of a dict looks like a column of data: its value is a collection, and
    its key cannot be a path, a URL or a pattern."""
    is_name = type(name) is str and set(name).isdisjoint(":/*?[") and not os.path.lexists(name)
    return is_name and isinstance(values, Iterable) and not isinstance(values, str)


def _named_inputs(given: Any) -> Iterator[str | Records]:
    if isinstance(given, Records) or _is_table(given):
        yield given if isinstance(given, Records) else Records(given)
    elif _is_input(given):
        yield from input_names([given])
    elif isinstance(given, Iterable):
        for item in given:
            yield from _named_inputs(item)
    else:
        raise UsageError(
            f"An input is a path or a URL, not {given!r:.80}; "
            "for data in memory, pass a table or Records(items)."
        )


def _is_table(data: Any) -> bool:
    return hasattr(type(data), "columns") and any(is_instance(data, *name) for name in _TABLES)


def _is_input(item: Any) -> bool:
    return isinstance(item, str | bytes | os.PathLike | Result | Records) or _is_table(item)


def _may_name_inputs(item: Any) -> bool:
    """Return whether an item of a list may be meant as a path or as several paths. None counts too,
    since it may be a path that is missing by mistake."""
    if type(item) in (int, float) or isinstance(item, dict):
        return False
    if item is None or _is_input(item) or isinstance(item, Iterator):
        return True
    has_items = isinstance(item, Iterable) and getattr(item, "ndim", 1) != 0
    return has_items and all(map(_may_name_inputs, item))


def input_names(inputs: Iterable[Any]) -> tuple[str, ...]:
    """Flatten paths, `Result`s and nested lists of these into a tuple of paths and URLs."""
    names: list[str] = []
    for one in inputs:
        if isinstance(one, Result):
            names.append(one.summary.output)
        elif isinstance(one, str | bytes | os.PathLike):
            names.append(os.fsdecode(one))
        elif isinstance(one, Iterable):
            names += input_names(one)
        else:
            raise UsageError(f"An input is a path or a URL, not {one!r:.80}.")
    return tuple(names)


def selection_options(
    include: str | Iterable[str], exclude: str | Iterable[str], *switches: bool
) -> tuple[tuple[str, str], ...]:
    """Convert the arguments `include`, `exclude`, `skip_unreadable` and `replace_invalid` of `run`
    to options of a `Request`."""
    texts = []
    for given in (include, exclude):
        patterns = (
            [given] if isinstance(given, str) or not isinstance(given, Iterable) else [*given]
        )
        if not all(isinstance(one, str) and one and "\n" not in one for one in patterns):
            raise UsageError(
                f"include and exclude are patterns such as '*.txt', not {given!r:.80}."
            )
        texts.append("\n".join(patterns))
    texts += ("yes" if is_on else "" for is_on in switches)
    named = zip(SELECTION_OPTIONS, texts, strict=True)
    return tuple(option for option in named if option[1])


def as_text(values: Mapping[str, object] | None) -> tuple[tuple[str, str], ...]:
    """Convert a dict of options or Spark settings to (name, text) pairs for a `Request`, without
    those that are None."""
    return tuple((name, str(value)) for name, value in (values or {}).items() if value is not None)
