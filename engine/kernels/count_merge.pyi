"""The reduce phase of the word count: merges sorted run files, and adds up the counts of equal
words (`ext/shuffle/count_merge.pyx`).

`engine.storage.sorted_runs` describes these files, and their *sections*, *segments* and *blocks*.
"""

from collections.abc import Iterable, Sequence

class DamagedBlock(ValueError):
    """Raised if a block of a run file (a file of sorted records that a map worker has spilled) is
    corrupt. `segment` is the index in the merge's argument `segments` of the part that has the
    block, and `offset` is the block's byte offset in its file."""

    segment: int
    offset: int
    reason: str
    def __init__(self, segment: int, offset: int, reason: str) -> None: ...

Segment = tuple[int, int, int]
"""The sorted records that one spill of a map worker has written for one partition, as (file
descriptor, offset, length)."""

def merge_to_text(
    segments: Sequence[Segment],
    out: int,
    *,
    job: int,
    partition: int,
    memory: int,
    page: memoryview | None = None,
    min_count: int = 1,
    stop_words: Iterable[bytes] = (),
    writeback: bool = False,
    documents: bool = False,
    grouped: bool = False,
    table: bool = False,
) -> tuple[int, int, int, int]:
    """Merge sorted segments of word counts, and write one line `key count` for each key to the
    descriptor `out`, in byte order.

    Returns (number of keys, sum of their counts, bytes written, CRC32C of these bytes). Keys that
    are `stop_words`, or whose total is below `min_count`, are left out of both the output and these
    numbers. With `writeback`, the disk starts to write during the merge, which shortens a later
    sync of a large output.

    With `documents`, the segments also count the documents that have each word (see
    `engine.storage.sorted_runs`), and with `grouped` each word belongs to a group. Each word then
    gives the line `[group TAB]word count`. With `table`, the lines are `word count documents`
    instead, and a line `TAB group` precedes each group.

    The merge holds only one output buffer and one read buffer for each segment. The read buffers
    together fit into `memory`, unless that is too small for one block each. Releases the GIL.
    Raises DamagedBlock, OSError or OverflowError.
    """

def merge_to_section(
    segments: Sequence[Segment],
    out: int,
    offset: int,
    *,
    job: int,
    task: int,
    attempt: int,
    partition: int,
    memory: int,
    page: memoryview | None = None,
) -> tuple[int, int, int]:
    """Merge `segments`, which are sorted lists of word counts in files, into one such list. Write
    it at `offset` of the descriptor `out`, and return (offset, length, number of records).

    This is an intermediate pass for when there are too many segments to merge at once.
    `engine.kernels.shuffle` has a function with the same name and signature for the pairs of Python
    jobs.
    """
