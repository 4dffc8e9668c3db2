"""The shuffle for jobs written in Python: groups, encodes, spills and merges their key/value pairs
(`ext/shuffle/shuffle.pyx`).

An argument `page` is the worker's progress page in shared memory; see `engine.mapreduce.progress`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from engine.kernels.count_merge import Segment
from engine.kernels.count_merge import merge_to_section as merge_to_section  # same signature

CODECS: tuple[str, ...]
"""Names of the key codecs. The number of a codec is its index."""

class KeyTypeError(TypeError):
    """The map function yielded a key that the job's key codec cannot encode."""

class ValueTypeError(TypeError):
    """Raised if a job's `map` or `combine` has yielded a value that msgpack cannot encode. The
    message names the key, and the type of the value."""

class GroupTable:
    """A map worker's buffer of pairs. It maps each key to the list of its values in insertion
    order, and reports itself as full once its estimated memory exceeds a limit."""

    def __init__(
        self, partitions: int, memory: int, codec: str = "text", aggregation: object = None
    ) -> None:
        """Create an empty table. `codec` says how keys are encoded: "any", "text" (str as UTF-8),
        "bytes", "integer" (signed 64 bit) or "tuple".

        If `aggregation` is one of `engine.mapreduce.aggregations`, such as `Sum`, the table keeps
        partial results instead of all values. The function given to `combine` must then yield at
        least one partial result for each key.
        """
    @property
    def can_combine(self) -> bool:
        """Whether calling `combine` may shrink the table. It is False if the table has already
        merged each key's values itself, with a built-in aggregation such as `Sum`."""
    @property
    def keys(self) -> int: ...
    @property
    def pairs(self) -> int: ...
    @property
    def memory(self) -> int:
        """Estimated memory use in bytes."""
    @property
    def full(self) -> bool: ...
    @property
    def limit(self) -> int:
        """The estimated memory use, in bytes, above which the table counts as full."""
    def reserve(self, size: int) -> None:
        """Lower the table's memory limit by `size` bytes, which the caller needs for itself. The
        limit is at most halved."""
    def feed(
        self,
        map_function: Callable[[str, Any], Iterable[tuple[Any, Any]]],
        document: str,
        records: Sequence[Any],
        first: int = 0,
        page: memoryview | None = None,
        atomic: bool = False,
        base: int = 0,
    ) -> int:
        """Call `map_function(document, record)` for each of `records[first:]`, and add the pairs
        that it yields. Return the index of the next record to map.

        It returns early if the table is full: spill it with `write_section`, and call again. If the
        table fills up in the middle of a record, the result is that record's index. Its generator
        is kept, and the next call resumes it. That call must pass the same list, or it raises
        RuntimeError.

        With `atomic`, the pairs of a record are added only after `map_function` has ended without
        an exception. Its exceptions are passed on.

        Before each record, the field RECORD of the progress page is set to `base` + its index + 1.
        It is reset to 0 on return, but still shows the failed record after an exception.
        """
    failed_line: int
    """After an error about a yielded pair, the source line of the job's generator that yielded it,
    or 0 if that is unknown."""
    failed_key: tuple[Any] | None
    """If the job's own code has raised an exception in the last `combine` or `write_section`, a
    tuple that holds only the key concerned. Otherwise None."""
    def add(self, key: Any, value: Any) -> None: ...
    def combine(self, function: Callable[[Any, list[Any]], Iterable[tuple[Any, Any]]]) -> None:
        """Replace the values of each key with the values that function(key, values) yields.

        Keys with a single value are not changed. Raises ValueError if the function yields a pair
        with another key.
        """
    def write_section(
        self,
        fd: int,
        offset: int,
        job: int,
        task: int,
        attempt: int,
        partition: Callable[[bytes, int], int] | None = None,
        ranges: tuple[bytes, ...] | None = None,
    ) -> list[tuple[int, int, int]]:
        """Spill the table: write all keys with their values at `offset` of the run file `fd`,
        sorted by partition and encoded key. Then clear the table.

        `ranges`, if given, are the ascending boundaries between partitions: a key's partition is
        the number of boundaries that are less than or equal to the encoded key.

        Returns (offset, length, records) of each partition; `engine.storage.sorted_runs` documents
        the format. Raises OSError, for example for a full disk, or ValueError for an invalid result
        of `partition`. The table is unchanged after an error.
        """

def encode_key(codec: str, key: Any) -> bytes:
    """Return the encoded key. The byte order of encoded keys is the order of the keys, and
    equal numbers such as 7 and 7.0 have the same encoding."""

def decode_key(codec: str, data: bytes) -> Any: ...
def sort_key(key: Any) -> bytes:
    """Return bytes by which a key of any supported type can be sorted in the order of the shuffle.
    This is `encode_key("any", key)`."""

def exact_key(key: Any) -> bytes:
    """Return an encoding like that of `sort_key`, but with the types of numbers, so that
    `decode_key` restores them."""

class LargeGroup(Sequence[Any]):
    """Read-only list of the values of one key, for when they do not fit into memory. They are read
    from the run files on demand.

    The list can be iterated any number of times. The first iteration is served by the running
    merge, and later ones read the files again through one buffer. `len` counts without decoding.
    `list(values)` and `sorted(values)` hold all values in memory. Each iteration creates new
    objects, so a change to a dict is not seen by the next iteration.

    Reading it after its `GroupReader` was closed raises RuntimeError.
    """

    def __getitem__(self, index: Any) -> Any: ...
    def __len__(self) -> int: ...
    def copy(self) -> list[Any]: ...

class GroupReader(Iterator[tuple[Any, Sequence[Any]]]):
    """Merges the sorted segments of one partition, and yields (key, values) in key order.

    The values keep the order of the segments, and their order within each. They are a list, or a
    `LargeGroup` if they do not fit into memory. A list that `map` has yielded as a value comes back
    as a tuple. Of equal keys such as 7 and 7.0, the one that was added first is yielded.

    Reading a `LargeGroup` can raise DamagedBlock or OSError inside the job's code, which may catch
    it. So that the error is not lost, the reader remembers it, and raises it again itself.
    """

    def __init__(
        self,
        segments: Sequence[Segment],
        *,
        job: int,
        partition: int,
        memory: int,
        codec: str,
        page: memoryview | None = None,
    ) -> None:
        """Open the segments. If a progress `page` is given, each key is written there before it is
        yielded, so that a crash can be traced to it; see `progress.KEY`."""
    def __iter__(self) -> GroupReader: ...
    def __next__(self) -> tuple[Any, Sequence[Any]]: ...
    def check(self) -> None:
        """If reading the run files has failed, raise that DamagedBlock or OSError again."""
    def close(self) -> None:
        """Free the buffers. Call this before the files of the segments are closed."""

class ReduceLoop:
    """The loop of a reduce task: calls `reduce` for each key, and converts each pair that it yields
    to an output row."""

    def __init__(
        self,
        reader: GroupReader,
        reduce: Callable[[Any, Any], Iterable[Any]],
        row: Callable[[Any, Any], Any] | None,
        row_type: type,
        rows: list[Any],
        flush: Callable[[], None],
        prepare: Callable[[int, Any, Sequence[Any]], Sequence[Any] | None] | None,
        check: Callable[[], None],
        is_sum: bool = False,
    ) -> None:
        """Prepare the loop over the keys of `reader`.

        * `row(key, value)` converts a pair to an output row. None gives the default text of
          `Job.line`.
        * Rows are appended to the list `rows`. `flush` is called when it is large, and must empty
          it.
        * `prepare(number, key, values)`, if given, is called first for each key. It returns the
          values for `reduce`, or None to skip the key.
        * `check` is called after each key whose values did not fit into memory.
        * `is_sum` says that `reduce` only yields the sum of the values. Small integers are then
          added up without calling it.
        """
    def run(self) -> None:
        """Reduce all remaining keys. If this raises an exception, calling it again continues with
        the next key."""
    @property
    def groups(self) -> int: ...
    key: Any
    method: str
    """The job's method that raised the last exception: "reduce" or "line", or "" if neither did."""
    result: Any
    """The object that `reduce` has returned for the current `key`, for error messages."""
    pair: Any
    """The last pair that was passed to `row`."""

class MapLoop:
    """The loop of a job without `reduce`: calls `map` for each record, and converts each pair that
    it yields to an output row."""

    def __init__(self, row: Callable[[Any, Any], Any] | None, row_type: type) -> None:
        """Prepare the loop. `row(key, value)` converts a pair to an output row. If `row` is None, a
        row is a line with the key and the value, leaving out either if it is None."""
    def feed(
        self,
        map_function: Callable[[str, Any], Iterable[tuple[Any, Any]]],
        document: str,
        records: Sequence[Any],
        first: int = 0,
        page: memoryview | None = None,
        atomic: bool = True,
        base: int = 0,
    ) -> int:
        """Call `map_function(document, record)` for each of `records[first:]`, and collect the
        output rows. Return the index of the next record to map.

        It returns early once so many rows are collected that `full` is True, but never in the
        middle of a record. The other arguments are those of `GroupTable.feed`.
        """
    @property
    def full(self) -> bool: ...
    def take(self) -> list[Any]:
        """Return the output rows collected so far, and start a new list."""
    failed_line: int

def plain_json(value: Any) -> bytes | None:
    """Return the JSON of a value as bytes, or None if this fast path does not apply. It applies if
    the value has only JSON's own types, without subclasses, and no infinite or NaN floats."""
