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
    """Base class of all jobs: define `map`, and usually `reduce`.

        class Words(Job):
            def map(self, document, line):
                for word in line.split():
                    yield word, 1

            def reduce(self, word, counts):
                yield word, sum(counts)

    The results of the methods must depend only on their arguments and on options, since a task may
    be repeated. Keyword arguments set options, for a unit test: `MyJob(least=5)`.

    Class attributes configure the job. Those that begin with `csv_`, `parquet_columns` and
    `partition_columns` can also be keywords: `class Rows(Job, csv_quote="none")`. Use the keyword
    if your methods read the attribute, because engine then takes the attribute (other than
    `csv_delimiter`) for the job's own data, and ignores it with a warning.
    """

    records: ClassVar[str] = "lines"
    """The kind of record that `map` gets.

    * "lines": a `str` without its line end, which is LF, CRLF, or CR in a file without LF.
    * "files": the whole text of a file, with its line ends.
    * "documents": the text of a web page, a PDF, a page of a dump and so on, or a whole plain text.
    * "csv", "parquet": a row as a dict.
    * "jsonl": the JSON value of each line that is not blank. A lone surrogate reaches `map` as it
      is, and cannot be stored.
    * "json": each item of an outermost array, or else each outermost value.
    * "fixed": `record_bytes` bytes.
    * "pairs": a pair of another job, for `map(self, key, value)`.
    * "auto": chosen by the suffix of each file, ignoring case and compression. A pair is then the
      tuple `(key, value)`, and standard input is read as lines.

    Text has no byte-order mark, and is not normalized: if inputs have é both as one character and
    with a combining accent, use `unicodedata.normalize`.
    """
    record_bytes: ClassVar[int] = 0
    """Size of a record if `records` is "fixed". Such files are neither decompressed nor decoded,
    and the records must fill them exactly. `__init__` may set both attributes, as from an
    option."""
    csv_delimiter: ClassVar[str] = ""
    """Separator of the fields of CSV inputs. By default it is detected in each file."""
    csv_quote: ClassVar[str] = ""
    """Quote around CSV fields, or "none". The default is a double quote, unless a TSV file shows
    that it has no quoting."""
    csv_escape: ClassVar[str] = ""
    """Character that makes plain text of a quote, a delimiter, a line end or itself. Before other
    characters it stays, as the backslashes of a Windows path do."""
    csv_skip_lines: ClassVar[int | None] = None
    """Number of lines above the table of each CSV file. With None, titles are detected."""
    csv_comment: ClassVar[str] = ""
    """Text that begins a comment in CSV inputs. A comment is a whole line."""
    csv_columns: ClassVar[Sequence[str]] = ()
    """Names of the columns of CSV files without a header.

    If a helper or another attribute of the job also uses this attribute, it is ignored for files
    whose first row has one of its names. As a keyword of the class statement it always applies.
    """
    parquet_columns: ClassVar[Sequence[str]] = ()
    """Columns of Parquet inputs to read, by default all. "a.b" is the field b of the struct a.

    A column that a file lacks is None, so one list serves both tables of a join. In an encrypted
    file with a plain footer, the columns that are not encrypted can be selected.
    """
    partition_columns: ClassVar[bool] = False
    """Add the folders of an input that are named like `day=1` to its records, as columns."""
    keys: ClassVar[str] = "any"
    """Restricts the keys of `map` to one type, which finds mistakes early: "text", "bytes",
    "integer" (64 bits with sign) or "tuple"."""
    split_bytes: ClassVar[int] = 2 << 20
    """Input bytes per task: 2 MiB by default, and at least 64 KiB. Small files share a task, and
    files are never split when `records` is "files"."""
    options: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """Options and their defaults. `--set name=value` sets one, converted to the type of its default
    (str, int, float, or bool as yes or no); `self.settings[name]` reads it."""
    total_order: ClassVar[bool] = False
    """Give each output file a range of keys, so that the files in their order are sorted.

    The ranges come from a sample: before the job starts, `map` is called for about 1000 records per
    output file. These calls add nothing to counters.
    """
    shipped_files: ClassVar[Sequence[str]] = ()
    """Files and folders that the job reads, relative to its own file; see `shipped_path`."""
    output_format: ClassVar[str] = "text"
    """Format of the output unless `--format` names one: "text", "csv", "jsonl", "parquet" or
    "pairs"."""
    output_columns: ClassVar[Sequence[str] | Mapping[str, type]] = ()
    """Names of the columns of CSV, JSON lines and Parquet outputs, or a dict of names and types.

    The items of tuples fill the columns by position, and the fields of dicts, dataclasses and named
    tuples by name. A pair that does not fit fails the job, or is skipped with `--skip-bad`.

        output_columns            pair              cells
        a, b                      "k", (1, 2)       k   [1,2]
        a, b                      None, (1, 2)      1   2
        a, b, c                   "k", (1, 2)       k   1       2
        a, b, c                   (1, 2), "v"       1   2       v
        a, b, c                   "k", {"c": 2}     k   empty   2
        a                         "k", None         k
        {"a": str, "b": dict}     "k", {"b": 2}     k   {"b":2}

    Types are for Parquet: a type of single values such as `int` or `date`, `list[int]`, `dict` for
    JSON, or with `parquet_structs` also `dict[str, int]` or a dataclass. `float` takes any number
    and `str` any value; any other mismatch fails the job.

    A table of `map_batch` stays in Arrow only if it has no key and this just lists its columns. To
    rename them, use the table's `rename_columns`.
    """
    parquet_structs: ClassVar[bool] = False
    """Write dicts and dataclasses to Parquet as structs and maps, instead of JSON.

    Dataclasses and dicts with text keys become structs with the fields of all values, at most
    2,000. Other dicts become maps. A dict stays JSON if it is nested deeper than 24 levels, or if
    its keys have several types.
    """
    batch_columns: ClassVar[Mapping[str, Any]] = {}  # noqa: RUF012
    """Columns that `map_batch` gets, with their types. Leaving out the others saves time.

    A type is `str`, `bytes`, `int`, `float`, `bool`, `date`, `datetime`, or one of pyarrow. For
    times with a zone, use `pyarrow.timestamp("us", "UTC")`: as `datetime`, CSV refuses them, and
    JSON lines give them in UTC without the zone.

    * CSV has all columns as text by default. In a column of another type, only an empty field is
      null. An unnamed last column is only in the batches in which it has a value.
    * JSON lines require this attribute. A missing field is null, with a warning if no line has it.
    * Parquet has its own types by default, but `string` and `binary` in place of their views, which
      few functions of pyarrow take.
    * "lines", "files" and "fixed" have one column: `line`, `text` or `record`.
    * "pairs" have `key` and `value`. If the step before has yielded a table,
      `{"value": pyarrow.struct(schema)}` restores its types; otherwise a lost type gives a warning.
      Times keep their nanoseconds, unless a type such as `datetime` cuts them.
    """
    side_result: ClassVar[bool] = False
    """In a pipeline, keep this step's pairs for `result_of`, and give the next step the same input
    as this one. The result has at most 64 MiB, and is in the memory of each worker that reads
    it."""
    native: ClassVar[str] = ""
    """Name of the kernel that replaces `map` and `reduce`, or "". If a subclass has methods of its
    own, these are used."""

    _engine_settings: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """The keywords of this class statement, without those of its bases; see `class_settings`."""
    _engine_earlier: ClassVar[Any] = None
    """The `earlier_steps.EarlierSteps` of this class, if it is a step of a pipeline."""

    input_path = _InputAttribute(
        "Absolute path or URL of the input that `map` is reading. For a member of an archive or a "
        "page of a dump, a slash and the member's name or the page's number follow."
    )
    input_name = _InputAttribute(
        "Base name of the input that `map` is reading, or its path as given if two inputs have the "
        "same. A member's name includes that of its archive if the job has several input files."
    )

    combine: Callable[[Any, list[Any]], Iterable[Pair]] | None = None
    """Optional combiner, `combine(self, key, values)`, which shrinks the values in a worker's
    memory before they are written to disk.

    It yields any number of pairs with the same key. Their values must be of the kind that `map`
    yields, since `reduce` gets both. It may be called any number of times, or never. An error in it
    ends the job even with `--skip-bad`.
    """

    partition: Callable[[bytes, int], int] | None = None
    """Optional method `partition(self, key, partitions)`, which returns the number of the key's
    output file, from 0 to `partitions - 1`. The default is a hash of the key.

    It gets the key as bytes. Text is UTF-8, with `keys = "bytes"` the key is unchanged, and with
    `keys = "integer"` it is eight big-endian bytes with the sign bit flipped;
    `ext/shuffle/shuffle_keys.pxi` defines the other encodings. An error in it ends the job even
    with `--skip-bad`.
    """

    secondary_sort: Callable[[Any], Any] | bool = False
    """True sorts the values of each key for `reduce`, on disk if necessary. A method
    `secondary_sort(self, value)` returns what to sort by, which can be anything that a key can be.
    Equal values keep the order of the input."""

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
        """The values of the job's `options`, by name."""

    def map(self, document: str, record: Any) -> Iterator[Pair]:
        """Yield (key, value) pairs for one record.

        `document` is the base name of the record's file, the name of its member of an archive, or
        `<stdin>`. A zip file with one member keeps its own name.

        Keys and values can be None, `bool`, `int` of any size, `float`, `str`, `bytes`, `Decimal`,
        `UUID`, `date`, `datetime`, `time`, `timedelta`, and tuples, lists, sets and dataclasses of
        these. A value can also be a dict or a NumPy array. Some change on their way to `reduce`:

        * Lists and named tuples arrive as plain tuples, except for lists in a value's dataclass.
          Other subclasses arrive as their base type.
        * NumPy's numbers and times arrive as Python's, and `NaT` and `pandas.NA` as None. An array
          keeps its dtype and shape.
        * A time with nanoseconds arrives as a `Timestamp` or `Timedelta`, which needs pandas.
        * In a key, a `datetime` with a zone arrives in UTC, a `Decimal` without trailing zeros and
          a set as a `frozenset`, and a `time` has no zone. Values keep these details.
        * A dataclass is restored without `__init__`. Define or import it at the top level of the
          job's file.
        """
        raise NotImplementedError  # pragma: no cover

    def map_batch(self, document: str, batch: Any) -> Iterator[Pair]:
        """Yield columns of keys and values for a `pyarrow.RecordBatch`, in place of `map`.

        Each row becomes one pair. The keys and the values are each one of these:

        * An array of pyarrow or NumPy, a series of Polars or pandas, or a list gives its items.
        * A tuple of columns, or a `MultiIndex`, gives tuples.
        * A table, batch or data frame gives tuples as keys, and dicts as values. An index of pandas
          counts as a column only if it has a name.
        * A dict of columns gives dicts as values.
        * Anything else, such as None or 1, is the same in each row.

        A null becomes None, and so does NaN in pandas, but not in NumPy. A period of pandas becomes
        text such as "2024-03", and an interval has the fields `left` and `right`. The type `Object`
        of Polars is refused.
        """
        raise NotImplementedError  # pragma: no cover

    def reduce(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        """Yield any number of output pairs for one key, also with other keys.

        `values` are in the order of the input, have a length, and can be iterated any number of
        times. They are a list, or are read from disk if they exceed the memory.

        The keys of one output file come in their natural order, ints and floats together, sets by
        their sorted items and dataclasses by their fields. The yielded pairs are not sorted again.

        `reduce` can also be an aggregation: `reduce = Sum()`. Without it there is no shuffle, and
        each output file has the pairs of `map` for a range of the input. A compressed file, a URL
        or a pipe then goes to one file.
        """
        raise NotImplementedError  # pragma: no cover

    def line(self, key: Any, value: Any) -> str:
        """Return the line of one pair in the format "text", without its line end.

        Line breaks in a key are not escaped. `--top` needs lines that end with a space and a whole
        number.
        """
        if "numpy" in sys.modules and type(value) not in (str, int, float):
            from engine.kernels.numpy_values import without_arrays

            value = without_arrays(value)
        return f"{key} {value}"

    def increment(self, counter: str, amount: int = 1) -> None:
        """Add to a counter, whose sum is in the summary, the manifest and `Result.counters`.

        Calls in `map` and `reduce` count once even if a task is repeated, and not at all for
        skipped records and keys. Calls in `combine` count each time.
        """
        counters = vars(self).setdefault("_engine_counters", {})
        if type(amount) is not int or counter not in counters:
            _check_counter(counters, counter, amount)
            amount = int(amount)
        total = counters.get(counter, 0) + amount
        if not -(1 << 63) <= total < 1 << 63:
            raise OverflowError(f"counter {counter!r} is beyond 64 bits; add smaller amounts")
        counters[counter] = total

    def counters_of(self, step: type[Job]) -> dict[str, int]:
        """Return the counters of an earlier step of the pipeline; this works in `__init__` too.

        In a `Loop`, they are those of the step's last run, and empty before its first.
        """
        counters: dict[str, int] = _earlier_steps(self).counters(step)
        return counters

    def result_of(self, step: type[Job]) -> dict[Any, Any]:
        """Return the pairs of an earlier step with `side_result`; this works in `__init__` too.

        In a `Loop`, they are those of the step's last run, and empty before its first.
        """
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
    """Several jobs in a row, which run like one job.

    Each step but the first gets the pairs of the one before, with `map(self, key, value)`; a step
    without `map` groups them as they are.

    The pipeline has the options and counters of all steps, and `--skip-bad` is one limit for all.
    Its attributes about records apply to the first step, and `total_order` and those about the
    output to the last.
    """

    steps: ClassVar[Sequence[type[Job]]] = ()
    """The classes of the jobs and loops, in order. The built-in `sort` can only be the first."""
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
    """Steps of a pipeline that are repeated: `rounds` times, or `until` a condition holds.

    A loop reads pairs, and cannot contain another loop.
    """

    rounds: int = 100
    """Maximum number of rounds. If the loop defines `until` and that never holds, the job warns."""

    def until(self) -> bool:
        """Return whether the round that has just ended was the last.

        Use only `counters_of`, `result_of` and options, since `--resume` calls this again.
        """
        return False


class Aggregation:
    """Base class of what can stand for `combine` and `reduce`: `engine.mapreduce.aggregations`."""


def hook(method: Method) -> Method:
    """Mark `setup`, `start_split`, `end_split` or `teardown` of a job, so that workers call it.

    Hooks take no arguments, and a method that overrides a marked one needs no mark. An exception or
    a crash in a hook fails the job, even with `--skip-bad`.

    `setup` runs before a worker's first task, and `teardown` after its last:

    * The output is published only after `teardown` has returned in every worker that began `setup`.
      A job that has failed waits 10 s for it.
    * `teardown` is not called after a failed `setup`, a kill or Ctrl-C. A worker without tasks
      calls neither, and one that must replace a lost output file afterwards calls both again.
    * Counters and `--record-timeout` do not apply to these two.

    `start_split` and `end_split` surround one or more consecutive records of one document:

    * With these hooks, splits are the same for any workers, also on Spark.
    * `end_split` may yield what `map` or `map_batch` does; in a join, pairs of its document's side.
      It is also called after a split has failed, and its pairs are then dropped.
    * `--skip-bad` does not undo what a failed `map` has stored in `self`, so store it last.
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
