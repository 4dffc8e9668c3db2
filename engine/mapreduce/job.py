"""Base class of a user's job: generator methods `map` and `reduce`, and attributes that configure
it.

The methods can be called without engine: `list(MyJob().map("a.txt", "some line"))` is a unit test.
The same class runs in one process and on workers, with identical output. The manual, with examples,
is `docs/jobs/writing.md`.
"""

from __future__ import annotations

import os
import sys

from engine.static_typing import (
    Any,
    Callable,
    ClassVar,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)

Pair = tuple[Any, Any]
MapFunction = Callable[[str, Any], Iterable[Pair]]

NATIVE_SPLIT_BYTES = 8 << 20
"""Size of a split for compiled jobs such as the word count. They read 8 MB in about 8 ms, which is
long compared with a message and short compared with a job."""
KEYWORD_SETTINGS = (
    *("csv_delimiter", "csv_quote", "csv_escape", "csv_skip_lines", "csv_comment", "csv_columns"),
    "parquet_columns",
)
"""Settings that can be keywords of a class statement: `class Rows(Job, csv_quote="none")`."""
COUNTERS_MAX = 1000
"""Maximum number of different counters in one task. It is limited because they are sent with each
report and written to the journal."""
BATCH_TYPES = {
    "str": "string", "bytes": "binary", "int": "int64", "float": "double", "bool": "bool",
    "date": "date32", "datetime": "timestamp[us]",
}  # fmt: skip
"""Maps the name of each Python type that `Job.batch_columns` accepts to the name of its Arrow
type."""
HOOKS = ("setup", "start_split", "end_split", "teardown")


class _InputAttribute:
    """Descriptor for `Job.input_path` and `Job.input_name`, whose values engine sets.

    engine stores them under private names, so a job can still assign these attributes for data of
    its own.
    """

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

    Class attributes configure the job. `parquet_columns` and those that begin with `csv_` can also
    be given as keywords: `class Rows(Job, csv_quote="none")`. Use the keyword for a setting that
    the job's own methods read too. If they read one that is set in the class body, other than
    `csv_delimiter`, the job is refused, since it may be the job's own data.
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
    """Size of a record in bytes if `records` is "fixed".

    The input files are then neither decompressed nor decoded, and their sizes must be multiples of
    this. `__init__` may set `records` and `record_bytes`, for example from an option.
    """
    csv_delimiter: ClassVar[str] = ""
    """Separator of the fields of CSV inputs. By default it is detected in each file."""
    csv_quote: ClassVar[str] = ""
    """Quote character around the fields of CSV inputs, or "none". The default is a double quote,
    except in a TSV file whose content shows that it uses no quoting."""
    csv_escape: ClassVar[str] = ""
    """Escape character of CSV inputs. After it, a quote, a delimiter, a line end or a second escape
    character is plain text. Before any other character it is kept, as the backslashes of a Windows
    path should be."""
    csv_skip_lines: ClassVar[int | None] = None
    """Number of lines to skip above the table of each CSV file. With None, engine detects title
    lines by itself."""
    csv_comment: ClassVar[str] = ""
    """Text that begins a comment in CSV inputs. A comment is a whole line."""
    csv_columns: ClassVar[Sequence[str]] = ()
    """Names of the columns of CSV files without a header.

    If a file's first row has some of these names without being equal to the list, it may be a
    header. The job then fails, unless `csv_skip_lines` is set or the columns are given as a keyword
    or a flag.
    """
    parquet_columns: ClassVar[Sequence[str]] = ()
    """Columns of Parquet inputs to read, by default all, including those of partition folders such
    as `day=1`. "a.b" is the field b of the struct a.

    A column that a file lacks is None, so one list can serve both tables of a join. If a file is
    encrypted but its footer is not, its unencrypted columns can be read by listing them here.
    """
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
    """If True, each output file gets a range of keys, so that the files, read in their order, are
    sorted as a whole.

    The ranges come from a sample: before the job starts, `map` is called for about 1000 records per
    output file. These calls add nothing to counters.
    """
    shipped_files: ClassVar[Sequence[str]] = ()
    """Files and folders that the job's code reads, as paths relative to the file that defines the
    job.

    They are sent along to Spark's executors. Use `shipped_path` to find them at run time.
    """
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

    The types apply to Parquet. A type is a simple one such as `int` or `date`, a list such as
    `list[int]`, or `dict` for a column of JSON. With `parquet_structs`, it can also be `dict[str,
    int]` or a dataclass. `float` takes any number and `str` any value; any other mismatch fails the
    job.

    With `output_columns`, a table from `map_batch` is written straight from Arrow only if it is
    yielded without a key and `output_columns` merely lists its columns. To rename them, use the
    table's `rename_columns`.
    """
    parquet_structs: ClassVar[bool] = False
    """Write dicts and dataclasses to Parquet as structs and maps, instead of JSON.

    Dataclasses and dicts with text keys become structs with the fields of all values, at most
    2,000. Other dicts become maps. A dict stays JSON if it is nested deeper than 24 levels, or if
    its keys have several types.
    """
    batch_columns: ClassVar[Mapping[str, Any]] = {}  # noqa: RUF012
    """Columns that `map_batch` gets, with their types. Leaving out the others saves time.

    A type is `str`, `bytes`, `int`, `float`, `bool`, `date`, `datetime`, or a type of pyarrow. For
    times with a zone, use `pyarrow.timestamp("us", "UTC")`. With `datetime`, such times are refused
    in CSV, and in JSON lines they are converted to UTC and lose their zone.

    * CSV has all columns as text by default. In a column of another type, only an empty field is
      null. An unnamed last column is only in the batches in which it has a value.
    * JSON lines require this attribute. A missing field is null. If no line has it, the job fails
      unless it has `--skip-unreadable`.
    * Parquet keeps its own types by default. Only `string_view` and `binary_view` become `string`
      and `binary`, since few functions of pyarrow take views.
    * "lines", "files" and "fixed" have one column: `line`, `text` or `record`.
    * "pairs" have the columns `key` and `value`. If the step before has yielded a table,
      `{"value": pyarrow.struct(schema)}` restores its types; otherwise they are inferred from the
      values.

    `datetime` has microseconds. A time with nanoseconds needs `pyarrow.timestamp("ns")`.
    """
    side_result: ClassVar[bool] = False
    """If True, later steps of the pipeline can read this step's pairs with `result_of`, and the
    next step gets the same input as this one.

    The pairs may take at most 64 MiB, since each worker that reads them holds them in memory.
    """
    native: ClassVar[str] = ""
    """Name of the compiled kernel that runs in place of `map` and `reduce`, such as "words", or ""
    for a Python job. If a subclass has methods of its own, these are used instead of the kernel."""

    _engine_settings: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """The settings that this class's own `class` statement has as keywords. `class_settings` adds
    those of its base classes."""
    _engine_earlier: ClassVar[Any] = None
    """If this class is a step of a pipeline: the `EarlierSteps` that answer `counters_of` and
    `result_of`."""

    input_path = _InputAttribute(
        "Absolute path or URL of the input that `map` is reading. For a member of an archive or a "
        "page of a dump, a slash and the member's name or the page's number follow."
    )
    input_name = _InputAttribute(
        "Name of the input that `map` is reading, the same as its argument `document`."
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

    It gets the key as bytes. Text is UTF-8. With `keys = "bytes"` the key is unchanged, and with
    `keys = "integer"` it is eight big-endian bytes with the sign bit flipped.
    `ext/shuffle/shuffle_keys.pxi` defines the other encodings. An error in this method ends the job
    even with `--skip-bad`.
    """

    secondary_sort: Callable[[Any], Any] | bool = False
    """If True, `reduce` gets the values of each key in sorted order. They are sorted on disk if
    necessary.

    It can also be a method `secondary_sort(self, value)` that returns what to sort by, which may
    have any type that is allowed for keys. Equal values keep the order of the input.
    """

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Store the settings that a subclass gives as keywords, as in `class Rows(Job,
        csv_quote="none")`. They do not become attributes of the class."""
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
        for name, value in class_settings(type(self)).items():
            if name in KEYWORD_SETTINGS and getattr(self, name) is getattr(Job, name):
                setattr(self, name, value)  # unless the job has data of its own under that name

    def map(self, document: str, record: Any) -> Iterator[Pair]:
        """Yield (key, value) pairs for one record.

        `document` is the base name of the record's file, or its path as given if two files have the
        same, or `<stdin>`. In an archive, it is the member's name, after that of the archive if the
        job has several input files. A zip file with one member keeps its own name.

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
        * Equal numbers, such as 7, 7.0 and `Decimal(7)`, are one key, also inside a tuple. `reduce`
          gets the first of them in the input. True and False are not numbers.
        * A dataclass is restored without `__init__`. Define or import it at the top level of the
          job's file.
        """
        raise NotImplementedError  # pragma: no cover

    def map_batch(self, document: str, batch: Any) -> Iterator[Pair]:
        """Yield columns of keys and values for a `pyarrow.RecordBatch`, in place of `map`.

        Yield `keys, values`, where each row of these columns becomes one pair. Both can have any of
        these forms:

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
        """Yield any number of output pairs for one key. The pairs may have other keys.

        `values` are in the order of the input, have a length, and can be iterated any number of
        times. They are a list, or are read from disk if they exceed the memory.

        Within one output file, `reduce` is called for the keys in ascending order. All numbers are
        ordered together, sets by their sorted items, and dataclasses by their fields. The yielded
        pairs are not sorted again.

        `reduce` can also be an aggregation: `reduce = Sum()`. A job without `reduce` has no
        shuffle: each output file has the pairs of `map` for one range of the input. All pairs of a
        compressed file, a URL or a pipe then go to the same output file.
        """
        raise NotImplementedError  # pragma: no cover

    def line(self, key: Any, value: Any) -> str:
        """Return the line of one pair in the format "text", without its line end.

        If a job does not define this method, a pair with a line break is an error. `--top` needs
        lines that end with a space and a whole number.
        """
        if "numpy" in sys.modules:
            from engine.kernels.numpy_values import time_text, without_arrays

            key, value = time_text(key), time_text(without_arrays(value))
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

        In a `Loop`, they are the counters from the last time that the step ran. Before it has run,
        the dict is empty.
        """
        counters: dict[str, int] = _earlier_steps(self).counters(step)
        return counters

    def result_of(self, step: type[Job]) -> dict[Any, Any]:
        """Return the output pairs of an earlier step of the pipeline as a dict; this works in
        `__init__` too.

        That step must have `side_result = True`. In a `Loop`, they are the pairs from the last time
        that the step ran. Before it has run, the dict is empty.
        """
        result: dict[Any, Any] = _earlier_steps(self).result(step)
        return result

    @classmethod
    def shipped_path(cls, name: str) -> str:
        """Return the path at which this process can open a file of `shipped_files`.

        `name` is an entry of that list, or a file inside a folder that is listed there.
        """
        wanted = os.path.join(os.path.normpath(name), "")
        shipped = tuple(os.path.join(os.path.normpath(one), "") for one in cls.shipped_files)
        if not wanted.startswith(shipped):
            raise ValueError(f"{name!r} is not shipped; add it to `shipped_files` of the job")
        return os.path.join(shipped_folder(cls), name)

    def native_pairs(self, path: str) -> Iterator[Pair]:
        """Read back an output file that a compiled job has written as text, and yield its pairs.
        engine calls this to convert the file to another format."""
        raise NotImplementedError  # pragma: no cover


class Pipeline(Job):
    """Several jobs in a row, which run like one job.

    Each step but the first gets the output pairs of the step before it, through `map(self, key,
    value)`. A step without `map` groups these pairs unchanged.

    The pipeline has the options and counters of all steps, and `--skip-bad` is one limit for all.
    Attributes of the pipeline that describe the input, such as `records`, apply to the first step.
    `total_order` and those that describe the output apply to the last step.
    """

    steps: ClassVar[Sequence[type[Job]]] = ()
    """The classes of the jobs and loops, in order. The built-in `sort` can only be the first."""
    own_options: ClassVar[dict[str, Any]] = {}  # noqa: RUF012
    """The `options` that the pipeline's own class declares, without those of its steps. Their
    defaults apply to all steps."""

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

    A loop reads the pairs of another job or step. It cannot contain another loop.
    """

    rounds: int = 100
    """Maximum number of rounds. If the loop defines `until`, and that is still false after the last
    round, the job fails. With more rounds, `--resume` goes on from there."""

    def until(self) -> bool:
        """Return True to end the loop. It is called after each round.

        Use only `counters_of`, `result_of` and options here: `--resume` calls it again for finished
        rounds, and must get the same answers.
        """
        return False


class Aggregation:
    """Base class of objects that a job can assign to `reduce`, and that then serve as its combiner
    too. `engine.mapreduce.aggregations` has the subclasses, such as `Sum`."""


def hook[Method](method: Method) -> Method:
    """Mark `setup`, `start_split`, `end_split` or `teardown` of a job, so that workers call it.

    Hooks take no arguments, and a method that overrides a marked one needs no mark. An exception or
    a crash in a hook fails the job, even with `--skip-bad`.

    `setup` runs before a worker's first task, and `teardown` after its last:

    * The output is published only after `teardown` has returned in every worker that began `setup`,
      unless that worker is killed, suspended or disconnected. A job that has failed waits 10 s.
    * `teardown` is not called after a failed `setup`, a kill or Ctrl-C. A worker that gets no task
      calls neither hook. If a worker must rewrite a lost output file after its `teardown`, it calls
      both again.
    * Counters and `--record-timeout` do not apply to these two.

    `start_split` runs before, and `end_split` after, one or more consecutive records of one
    document:

    * With these hooks, the splits are the same for any number of workers, and also on Spark.
    * `end_split` may yield the same things as `map` or `map_batch`. In a join, its pairs belong to
      the side of the current document. It is also called after a split has failed, and its pairs
      are then dropped.
    * `--skip-bad` does not undo what a failed `map` has stored in `self`. So let `map` change
      `self` only after everything that can fail.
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
    """Return whether a job defines the method `name` itself, instead of inheriting it from
    `Job`."""
    found = getattr(job, name)
    return found is not None and getattr(found, "__func__", found) is not getattr(Job, name)


def is_marked(member: object) -> bool:
    """Return whether a member of a class is decorated with `@hook`."""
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
    """Return whether a class is a `JoinJob`, without importing the module of `JoinJob`."""
    module = sys.modules.get("engine.mapreduce.join")
    return module is not None and issubclass(cls, module.JoinJob)


def is_map_only(job: Job) -> bool:
    """Return whether a job has no `reduce`."""
    return not job.native and not has_method(job, "reduce")


def takes_batches(job: Job) -> bool:
    """Return whether a job reads Arrow batches: it has `map_batch` and no `map`.

    In a job with both, `map_batch` is taken to be a helper of its own.
    """
    return has_method(job, "map_batch") and not has_method(job, "map")


def job_counters(job: Job) -> dict[str, int]:
    """Return the dict of the counters that a job has incremented in this process. It is not a copy,
    so the caller can change the counters through it."""
    counters: dict[str, int] = vars(job).setdefault("_engine_counters", {})
    return counters


def restore_counters(job: Job, saved: Mapping[str, int]) -> None:
    """Reset the counters of a job to the values in `saved`."""
    counters = job_counters(job)
    counters.clear()
    counters.update(saved)


def own_members(cls: type) -> list[tuple[str, Any]]:
    """Return (name, value) of each member that the user has defined in a class or its bases.
    Members of engine's own classes are left out."""
    bases = [one for one in cls.__mro__[:-1] if not one.__module__.startswith("engine.mapreduce.")]
    return [item for base in bases for item in vars(base).items() if item[0][:8] != "_engine_"]


def class_settings(cls: type[Job]) -> dict[str, Any]:
    """Return the settings that the class statements of a job and of its bases have as keywords."""
    declared = (vars(base).get("_engine_settings", {}) for base in reversed(cls.__mro__))
    return {name: value for one in declared for name, value in one.items()}


def input_setting(job: Job, name: str) -> Any:
    """Return the value of a setting for inputs, such as `csv_quote`: a keyword of the class
    statement, or else the job's attribute."""
    keywords = class_settings(type(job))
    return keywords[name] if name in keywords else getattr(job, name)


def bind_input(job: Job, path: str, name: str, display_name: str) -> tuple[MapFunction, str]:
    """Prepare a job for the records of one document by setting its `input_path` and `input_name`.

    Returns the function to call for each record, and the value for that function's argument
    `document`.
    """
    document = vars(job)["_engine_input_name"] = path_to_text(display_name or name)
    vars(job)["_engine_input_path"] = path_to_text(path)
    if takes_batches(job):
        return job.map_batch, document  # the caller converts its columns to pairs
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
    """Return a path as valid text for keys and values: bytes that are not UTF-8 are escaped."""
    return path if path.isascii() else os.fsencode(path).decode("utf-8", "backslashreplace")


def shipped_folder(cls: type[Job]) -> str:
    """Return the folder to which a job's `shipped_files` are relative.

    It is the folder of the source file that declares them, or the working directory if there is no
    such file.
    """
    owner = next(base for base in cls.__mro__ if "shipped_files" in vars(base))
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    return os.path.dirname(os.path.abspath(file)) if file else os.getcwd()


def shipped_paths(cls: type[Job]) -> dict[str, str]:
    """Return the paths of a job's `shipped_files` in this process, by their names."""
    return {name: os.path.join(shipped_folder(cls), name) for name in cls.shipped_files}
