"""Base class of a user's job: generator methods `map` and `reduce`, and attributes that configure
it.

The methods run without the engine: `list(MyJob().map("a.txt", "some line"))` is a unit test. The
same class runs in one process and on workers, with identical output. The manual, with examples, is
`docs/jobs/writing.md`.
"""

from __future__ import annotations

import os
import sys

from engine.static_typing import (
    TYPE_CHECKING,
    Any,
    Callable,
    ClassVar,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)

if TYPE_CHECKING:
    from typing import TypeVar

    Method = TypeVar("Method")

Pair = tuple[Any, Any]
MapFunction = Callable[[str, Any], Iterable[Pair]]

NATIVE_SPLIT_BYTES = 8 << 20
"""The kernel reads 8 MB in about 8 ms: long compared with a message, short compared with a job."""
TABLE_SETTINGS = (
    *("csv_quote", "csv_escape", "csv_skip_lines", "csv_comment", "csv_columns"),
    *("parquet_columns", "partition_columns"),
)
"""Attributes whose names a job for release 0.2 may use for data of its own."""
KEYWORD_SETTINGS = ("csv_delimiter", *TABLE_SETTINGS)
"""Settings that a class statement takes as keywords. New settings go here, and get no attribute."""
COUNTERS_MAX = 1000
"""Maximum number of counters of one task; they are sent with each report and journaled."""
BATCH_TYPES = {
    "str": "string", "bytes": "binary", "int": "int64", "float": "double", "bool": "bool",
    "date": "date32", "datetime": "timestamp[us]",
}  # fmt: skip
"""The names of Python's types in `Job.batch_columns`, and those of Arrow's."""
HOOKS = ("setup", "start_split", "end_split", "teardown")


class _InputAttribute:
    """An attribute that the engine sets; a job may use its name for data of its own."""

    def __init__(self, text: str) -> None:
        self.__doc__ = text

    def __set_name__(self, owner: type, name: str) -> None:
        self._slot = f"_engine_{name}"

    def __get__(self, job: Job | None, owner: type) -> str:
        found: str = "" if job is None else vars(job).get(self._slot, "")
        return found


class Job:
    """Base class of all jobs. The results of `map` and `reduce` must depend only on arguments and
    options."""

    records: ClassVar[str] = "lines"
    """Type of the records for `map`: "lines" (a str without its line end), "files" (a whole text),
    "documents" (the text of HTML, PDF, a page of a dump and so on), "csv", "jsonl", "json",
    "parquet", "auto" (by the name of each file), "fixed" (`record_bytes` bytes) or "pairs" (of
    another job, for `map(key, value)`). See `docs/jobs/inputs.md`."""
    record_bytes: ClassVar[int] = 0
    """Size of a record if `records` is "fixed"."""
    csv_delimiter: ClassVar[str] = ""
    """Separator of the fields of CSV inputs; "": the one that the header shows."""
    csv_quote: ClassVar[str] = ""
    """Quote around their fields, or "none"; "": double quotes, unless a TSV file lacks quoting."""
    csv_escape: ClassVar[str] = ""
    """Character that makes plain text of a quote, a delimiter, a line end or itself."""
    csv_skip_lines: ClassVar[int | None] = None
    """Lines above the table of each file; None: titles and comments are detected."""
    csv_comment: ClassVar[str] = ""
    """Beginning of the lines that are left out."""
    csv_columns: ClassVar[Sequence[str]] = ()
    """Names of the columns of files without a header. See `docs/jobs/csv.md`."""
    parquet_columns: ClassVar[Sequence[str]] = ()
    """Columns of Parquet inputs that are read; empty: all. See `docs/jobs/parquet.md`."""
    partition_columns: ClassVar[bool] = False
    """Add the folders of an input that are named like `day=1` to its records, as columns."""
    keys: ClassVar[str] = "any"
    """Type of the keys of `map`: "any", or only "text" (str), "bytes", "integer" (64 bits with
    sign) or "tuple"."""
    split_bytes: ClassVar[int] = 2 << 20
    """Input bytes per task; files are never split when `records` is "files"."""
    options: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """Options and their defaults. `--set name=value` sets one, converted to the type of its default
    (str, int, float or bool); `self.settings[name]` reads it."""
    total_order: ClassVar[bool] = False
    """Give each output file a range of keys, so that the files in their order are sorted."""
    shipped_files: ClassVar[Sequence[str]] = ()
    """Files and folders that the job reads, relative to its own file; see `shipped_path`."""
    output_format: ClassVar[str] = "text"
    """Format of the output unless `--format` names one. See `docs/jobs/outputs.md`."""
    output_columns: ClassVar[Sequence[str] | Mapping[str, type]] = ()
    """Names of the columns of CSV, JSON lines and Parquet outputs, optionally with their types."""
    parquet_structs: ClassVar[bool] = False
    """True: a Parquet output has dicts and dataclasses as structs and maps, not as JSON."""
    batch_columns: ClassVar[Mapping[str, Any]] = {}  # noqa: RUF012
    """Columns that `map_batch` gets, with their types; empty: all, and those of CSV as text."""
    side_result: ClassVar[bool] = False
    """In a pipeline: later steps read this step's small result with `result_of`, and the next one
    gets the input that this one had."""
    native: ClassVar[str] = ""
    """Name of the kernel that replaces `map` and `reduce`, or "". If a subclass has methods of its
    own, these are used."""

    _engine_settings: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """The keywords of this class statement, without those of its bases; see `class_settings`."""
    _engine_earlier: ClassVar[Any] = None
    """The `earlier_steps.EarlierSteps` of this class, if it is a step of a pipeline."""

    input_path = _InputAttribute("Absolute path of the input that `map` is reading.")
    input_name = _InputAttribute(
        "Its base name, or its path as it was given where two inputs have the same base name."
    )

    combine: Callable[[Any, list[Any]], Iterable[Pair]] | None = None
    """Optional: (key, values) -> pairs of the same key. It combines the values in a worker's memory
    before they are written, and may be called any number of times or not at all."""

    partition: Callable[[bytes, int], int] | None = None
    """Optional: (encoded key, partitions) -> partition, which is the number of the output file.
    None: a hash of the key, (fnv1a32(key) & 0x7fffffff) % partitions."""

    secondary_sort: Callable[[Any], Any] | bool = False
    """Optional: True sorts the values of each key for `reduce`. A method, value -> sort key, sorts
    them by its result. Equal values keep the order of the input."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Keep the settings among the keywords of a class statement, apart from its attributes."""
        if keywords:
            from engine.mapreduce.class_keywords import take_settings

            mixins = cls.__mro__[cls.__mro__.index(Job) + 1 :]
            cls._engine_settings = take_settings(cls, keywords, cls._engine_keywords(), mixins)
        super().__init_subclass__(**keywords)

    @classmethod
    def _engine_keywords(cls) -> Sequence[str]:
        return KEYWORD_SETTINGS

    def __init__(self, **settings: Any) -> None:
        self.settings: dict[str, Any] = {**type(self).options, **settings}

    def map(self, document: str, record: Any) -> Iterator[Pair]:
        """Yield (key, value) pairs for one record. `document` is the base name of its file, or
        the name of its member of an archive."""
        raise NotImplementedError  # pragma: no cover

    def map_batch(self, document: str, batch: Any) -> Iterator[Pair]:
        """In place of `map`: yield columns of keys and values for a `pyarrow.RecordBatch`."""
        raise NotImplementedError  # pragma: no cover

    def reduce(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        """Yield the output pairs of one key. It can also be an aggregation: `reduce = Sum()`.
        Without it, the pairs of `map` are the output, in the order of the input.

        `values` has the values in the order of the input. It has a length and can be iterated any
        number of times. It is a list, or an object that reads the values again from disk if they
        exceed the memory.
        """
        raise NotImplementedError  # pragma: no cover

    def line(self, key: Any, value: Any) -> str:
        """Return the output line of one pair, without its line end."""
        if "numpy" in sys.modules and type(value) not in (str, int, float):
            from engine.kernels.numpy_values import without_arrays

            value = without_arrays(value)
        return f"{key} {value}"

    def increment(self, counter: str, amount: int = 1) -> None:
        """Add to a counter. Calls in `map` and `reduce` count once, even if a task is repeated."""
        counters = vars(self).setdefault("_engine_counters", {})
        if type(amount) is not int or counter not in counters:
            _check_counter(counters, counter, amount)
            amount = int(amount)
        total = counters.get(counter, 0) + amount
        if not -(1 << 63) <= total < 1 << 63:
            raise OverflowError(f"counter {counter!r} is beyond 64 bits; add smaller amounts")
        counters[counter] = total

    def counters_of(self, step: type[Job]) -> dict[str, int]:
        """In a pipeline: return the counters of the last run of an earlier step."""
        counters: dict[str, int] = _earlier_steps(self).counters(step)
        return counters

    def result_of(self, step: type[Job]) -> dict[Any, Any]:
        """In a pipeline: return the pairs of the last run of a step that has `side_result`."""
        result: dict[Any, Any] = _earlier_steps(self).result(step)
        return result

    @classmethod
    def shipped_path(cls, name: str) -> str:
        """Return the path of one of `shipped_files`, or of a file below one, in this process."""
        wanted = os.path.join(os.path.normpath(name), "")
        shipped = tuple(os.path.join(os.path.normpath(one), "") for one in cls.shipped_files)
        if not wanted.startswith(shipped):
            raise ValueError(f"{name!r} is not shipped; add it to `shipped_files` of the job")
        return os.path.join(shipped_folder(cls), name)

    def native_pairs(self, path: str) -> Iterator[Pair]:
        """Yield the pairs in a file that the kernel of a native job has written."""
        raise NotImplementedError  # pragma: no cover


class Pipeline(Job):
    """Several jobs in a row. Each step but the first gets the pairs of the one before, with
    `map(self, key, value)`; a step without `map` groups them as they are. A `Loop` among
    the steps repeats its own."""

    steps: ClassVar[Sequence[type[Job]]] = ()
    own_options: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """The `options` that the pipeline itself declares, whose defaults hold for all steps."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Make the options of all steps options of the pipeline."""
        super().__init_subclass__(**keywords)
        cls.own_options = vars(cls).get("options", cls.own_options)
        steps = cls.steps if isinstance(cls.steps, list | tuple) else ()
        inherited = [getattr(step, "options", {}) for step in reversed(steps)]
        cls.options = {name: value for one in inherited for name, value in one.items()}
        cls.options |= cls.own_options


class Loop(Pipeline):
    """Steps of a pipeline that are repeated: `rounds` times, or `until` a condition holds."""

    rounds: int = 100

    def until(self) -> bool:
        """Return whether the round that has just ended was the last. See `counters_of`."""
        return False


class Aggregation:
    """Base class of what can stand for `combine` and `reduce`: `engine.mapreduce.aggregations`."""


def hook(method: Method) -> Method:
    """Mark `setup`, `start_split`, `end_split` or `teardown` of a job, so that workers call it.

    A worker calls `setup` before its first task and `teardown` after its last. The other two
    surround the records of a split, and `end_split` may yield what `map` does. None takes
    arguments. A method that overrides a marked one needs no mark.
    """
    vars(getattr(method, "__func__", method))["_engine_hook"] = True
    return method


def _earlier_steps(job: Job) -> Any:
    if job._engine_earlier is None:
        raise ValueError("counters_of and result_of need a Pipeline with this job as a step")
    return job._engine_earlier


def _check_counter(counters: dict[str, int], name: Any, amount: Any) -> None:
    if not isinstance(name, str) or not hasattr(amount, "__index__"):
        raise TypeError(f"increment takes a str and an int, not {name!r:.80} and {amount!r:.80}")
    if name not in counters and len(counters) >= COUNTERS_MAX:
        raise ValueError(f"a job has at most {COUNTERS_MAX} counters; yield pairs to count keys")


# --- interface for the engine --------------------------------------------------------------------


def has_method(job: Job | type[Job], name: str) -> bool:
    """Return whether a job has replaced a method of `Job`."""
    found = getattr(job, name)
    return found is not None and getattr(found, "__func__", found) is not getattr(Job, name)


def is_marked(member: object) -> bool:
    """Return whether a member of a class has the mark of `hook`."""
    function = member.__func__ if isinstance(member, staticmethod | classmethod) else member
    return callable(function) and "_engine_hook" in getattr(function, "__dict__", ())


def hooks_of(cls: type[Job]) -> list[str]:
    """Return the names of a job's hooks. A subclass removes one by setting it to None."""
    names = (name for name in HOOKS if getattr(cls, name, None) is not None)
    return [name for name in names if any(is_marked(vars(base).get(name)) for base in cls.__mro__)]


def depends_on_splits(job: Job) -> bool:
    """Return whether the output of a job may depend on where its input is cut."""
    has_split_hooks = not {"start_split", "end_split"}.isdisjoint(hooks_of(type(job)))
    return has_split_hooks or is_map_only(job) or takes_batches(job)


def is_join(cls: type[Job]) -> bool:
    """Return whether a class is a `JoinJob`, without importing that."""
    module = sys.modules.get("engine.mapreduce.join")
    return module is not None and issubclass(cls, module.JoinJob)


def is_map_only(job: Job) -> bool:
    """Return whether a job has no `reduce`."""
    return not job.native and not has_method(job, "reduce")


def takes_batches(job: Job) -> bool:
    """Return whether a job reads Arrow batches. One with `map` may use that name for a helper."""
    return has_method(job, "map_batch") and not has_method(job, "map")


def job_counters(job: Job) -> dict[str, int]:
    """Return the counters that a job has incremented in this process, not a copy."""
    counters: dict[str, int] = vars(job).setdefault("_engine_counters", {})
    return counters


def restore_counters(job: Job, saved: Mapping[str, int]) -> None:
    """Set the counters of a job back to a copy of them."""
    counters = job_counters(job)
    counters.clear()
    counters.update(saved)


def own_members(cls: type) -> list[tuple[str, Any]]:
    """Return the names and values in a class and in its bases, except for those of the engine."""
    bases = [one for one in cls.__mro__[:-1] if not one.__module__.startswith("engine.mapreduce.")]
    return [item for base in bases for item in vars(base).items() if item[0][:8] != "_engine_"]


def class_settings(cls: type[Job]) -> dict[str, Any]:
    """Return the settings that the class statements of a job and of its bases have as keywords."""
    declared = (vars(base).get("_engine_settings", {}) for base in reversed(cls.__mro__))
    return {name: value for one in declared for name, value in one.items()}


def is_own_attribute(job: Job, name: str) -> bool:
    """Return whether a job uses one of `TABLE_SETTINGS` for a purpose of its own."""
    value = vars(job).get(name, getattr(type(job), name))  # which calls no property
    if (
        name not in TABLE_SETTINGS
        or value is getattr(Job, name)
        or name in class_settings(type(job))
    ):
        return False
    from engine.mapreduce.loading.own_attributes import uses_attribute

    return uses_attribute(own_members(type(job)), name)


def input_setting(job: Job, name: str) -> Any:
    """Return a setting for inputs: its keyword, or else its attribute unless that is the job's."""
    if name in (keywords := class_settings(type(job))):
        return keywords[name]
    return getattr(Job if is_own_attribute(job, name) else job, name)


def may_own_csv_columns(job: Job) -> bool:
    """Return whether the attribute `csv_columns` also serves a helper or another attribute.

    Jobs for 0.2 and for 0.3 both do that, so only the first row of a file can tell them apart.
    """
    from engine.mapreduce.loading.own_attributes import has_alias, mentions

    members, name = own_members(type(job)), "csv_columns"
    is_attribute = name not in class_settings(type(job))
    return is_attribute and (mentions(members, name) or has_alias(members, name))


def bind_input(job: Job, path: str, name: str, display_name: str) -> tuple[MapFunction, str]:
    """Set the input that a job reads; return the function for its records, and its `document`."""
    document = path_to_text(name)
    vars(job)["_engine_input_path"] = path_to_text(path)
    vars(job)["_engine_input_name"] = path_to_text(display_name) or document
    if takes_batches(job):
        return job.map_batch, document  # whose columns need `pairs_of_columns`
    if job.records != "pairs":
        return job.map, document
    if not has_method(job, "map"):
        return lambda _, pair: [pair], document
    function = job.map
    return lambda _, pair: function(*pair), document


def split_bytes_of(job: Job) -> int:
    """Return the size of the splits of a job whose inputs are large."""
    return NATIVE_SPLIT_BYTES if job.native else int(min(job.split_bytes, 1 << 62))


def path_to_text(path: str) -> str:
    """Return a path as valid text for keys and values: bytes that are not UTF-8 are replaced."""
    return path if path.isascii() else os.fsencode(path).decode("utf-8", "replace")


def shipped_folder(cls: type[Job]) -> str:
    """Return the folder of the file that declares a job's `shipped_files`, or else the current."""
    owner = next(base for base in cls.__mro__ if "shipped_files" in vars(base))
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    return os.path.dirname(os.path.abspath(file)) if file else os.getcwd()


def shipped_paths(cls: type[Job]) -> dict[str, str]:
    """Return the paths of a job's `shipped_files` in this process, by their names."""
    return {name: os.path.join(shipped_folder(cls), name) for name in cls.shipped_files}
