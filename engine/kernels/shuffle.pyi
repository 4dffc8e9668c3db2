"""Shuffle of jobs in Python: group, encode, spill and merge key/value pairs
(`ext/shuffle/shuffle.pyx`)."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from engine.kernels.count_merge import Segment
from engine.kernels.count_merge import merge_to_section as merge_to_section  # same signature

CODECS: tuple[str, ...]
"""Names of the key codecs. The number of a codec is its index."""

class KeyTypeError(TypeError):
    """The map function yielded a key that the job's key codec cannot encode."""

class ValueTypeError(TypeError):
    """map or combine yielded a value that msgpack cannot encode. The message has key and type."""

class GroupTable:
    """Map from key to list of values in insertion order, bounded by an estimate of its memory."""

    def __init__(
        self, partitions: int, memory: int, codec: str = "text", aggregation: object = None
    ) -> None:
        """`codec`: "any", "text" (str as UTF-8), "bytes", "integer" (signed 64 bit) or "tuple".

        With one of `engine.mapreduce.aggregations`, the table has its partial results in place of
        the values, and `combine` must yield at least one for each key.
        """
    @property
    def can_combine(self) -> bool:
        """False if the accumulators of an aggregation have taken all values."""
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
        """Memory at which the table is full."""
    def reserve(self, size: int) -> None:
        """Leave this many bytes of the limit to the caller, but at most half of it."""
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
        """Call map(document, record) for records[first:] and add the pairs. Returns the next index.

        Returns early when the table is full: spill it with `write_section` and call again. If it
        becomes full within a record, the result is the index of that record. Its generator is kept,
        and the next call, which must pass the same list (RuntimeError otherwise), resumes it.

        Before each record, RECORD of the page is set to `base` + its index + 1, and to 0 on return.
        With `atomic`, the pairs of a record are only added after map has ended without an
        exception. Exceptions of map are passed on, and RECORD still shows the failed record.
        """
    failed_line: int
    """Line of the job's generator that yielded the pair of the last error; 0 if unknown."""
    failed_key: tuple[Any] | None
    """(key,) if the last `combine` or `write_section` failed in the job's code for this key."""
    def add(self, key: Any, value: Any) -> None: ...
    def combine(self, function: Callable[[Any, list[Any]], Iterable[tuple[Any, Any]]]) -> None:
        """Replace the values of each key with the values that function(key, values) yields.

        Keys with a single value are not changed. ValueError if a pair has another key.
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
        """Spill the table: write all groups sorted by (partition, encoded key), and clear it.

        With `ranges`, which ascend, the partition of a key is the number of them that are at most
        its encoding.

        engine/storage/sorted_runs.py documents the format. Returns (offset, length, records) of
        each partition. After an error (OSError, for example ENOSPC; ValueError for an invalid
        result of `partition`) the table is unchanged.
        """

def encode_key(codec: str, key: Any) -> bytes:
    """Return the encoded key. The byte order of encoded keys is the order of the keys."""

def decode_key(codec: str, data: bytes) -> Any: ...
def sort_key(key: Any) -> bytes:
    """Return `encode_key("any", key)`."""

class LargeGroup(Sequence[Any]):
    """Read-only list of the values of a group that does not fit in memory.

    Iterations are independent. The first one that needs a record reads it as part of the merge; all
    others read the run files again, through one window of memory. `len` counts without decoding.
    `list(values)` and `sorted(values)` hold all values in memory. Each iteration creates new
    objects, so a dict that the caller changes is not changed for the next iteration.

    RuntimeError when read after its `GroupReader` was closed.
    """

    def __getitem__(self, index: Any) -> Any: ...
    def __len__(self) -> int: ...
    def copy(self) -> list[Any]: ...

class GroupReader(Iterator[tuple[Any, Sequence[Any]]]):
    """Merge of sorted segments: yields (key, values) in key order.

    Values are in the order of (segment, position): a list for a small group, otherwise a
    `LargeGroup`. Lists that map yielded are returned as tuples. DamagedBlock and OSError can also
    occur while a `LargeGroup` is read. The reader then raises them again, in case the job's code
    has caught them.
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
        """With a page, each key is written there before it is returned; see `progress.KEY`."""
    def __iter__(self) -> GroupReader: ...
    def __next__(self) -> tuple[Any, Sequence[Any]]: ...
    def check(self) -> None:
        """Raise the DamagedBlock or OSError that ended reading, if any."""
    def close(self) -> None:
        """Free the buffers. Call this before the files of the segments are closed."""

class ReduceLoop:
    """Loop of a reduce task: calls `reduce` for each group, and `row` for each of its pairs."""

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
        """Rows are appended to `rows`; `flush` must empty it, and is called when it is large.

        `row` None makes the rows of `Job.line`. `prepare` gets the number, key and values of each
        group first, and returns the values for `reduce`, or None to skip the group. `check` is
        called after each large group. With `is_sum`, `reduce` would yield the sum of the values,
        and is not called for small ints.
        """
    def run(self) -> None:
        """Reduce all groups. After an exception, the next call goes on with the next group."""
    @property
    def groups(self) -> int: ...
    key: Any
    method: str
    """The method that raised the last exception: "reduce", "line", or "" for neither."""
    result: Any
    """What `reduce` has returned for `key`."""
    pair: Any
    """The last pair that was passed to `row`."""

class MapLoop:
    """Loop of a job without `reduce`: calls `map` for each record, and `row` for each pair."""

    def __init__(self, row: Callable[[Any, Any], Any] | None, row_type: type) -> None:
        """`row` None makes lines of the key and the value, without the one that is None."""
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
        """Like `GroupTable.feed`, but it always adds the rows of whole records."""
    @property
    def full(self) -> bool: ...
    def take(self) -> list[Any]:
        """Return the rows, and begin new ones."""
    failed_line: int

def plain_json(value: Any) -> bytes | None:
    """Return the JSON of a value with only the exact types of JSON and finite floats, or None."""
