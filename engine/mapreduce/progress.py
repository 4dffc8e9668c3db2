"""Layout of a worker's progress page, which the scheduler and the progress bar read.

A page is shared memory: 16 unsigned 64-bit words per worker. The constants below are their indexes.
The worker and its compiled kernels write the words without locks, and the coordinator reads them as
hints. A worker's lease is renewed when its page *changes*. `--record-timeout` watches `RECORD`, and
after a crash the page identifies the record that caused it.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

UPDATES = 0
"""Index in a worker's shared progress array of the counter of updates. The worker writes it after
the other values."""
ATTEMPT = 1
PHASE = 2
TASK = 3
"""Index in a worker's shared progress array of the number of the split or partition that the worker
is working on."""
RECORD = 4
"""Index in a worker's shared progress array of 1 + the number of the current record in its split.
The value is 0 outside the job's own code."""
WHOLE_BATCH = 1 << 62
"""Flag in a record's number which means the whole Arrow batch that begins with this record.

If such a number is in a task's list of records to skip, the worker maps the rows of that batch one
by one, to find the bad one.
"""
OFFSET = 5
"""Index in a worker's shared progress array of the position of a compiled job: the offset in the
input file during map, and the bytes written during reduce."""
BYTES = 6
"""Index in a worker's shared progress array of the number of input bytes that the worker has read
since it started."""
KEYS = 7
"""Index in a worker's shared progress array of the number of keys that the worker holds in memory.
"""
RECORD_STARTED_AT = 8
"""Index in a worker's shared progress array of the time at which the worker began the current
record, in nanoseconds of CLOCK_MONOTONIC."""
HEARTBEAT = 9
"""Index in a worker's shared progress array of a counter that shows that the worker is alive when
no other value changes.

A thread that needs no GIL increments it several times a second while the worker runs the job's code
or writes files. It stands still while the process is suspended.
"""

KEY_SIZE = 10
"""Index in a worker's shared progress array of the size of the key or name that is stored at `KEY`.

In `reduce`, the value is (size of the encoded key << 8) + 1 + the number of the key's codec. In
`map`, it is (size of the name of the current archive member << 8).
"""
KEY = 11
"""Index from which a worker's shared progress array holds bytes for error messages: the beginning
of the current key in `reduce`, or the end of the current archive member's name in `map`."""

PAGE_WORDS = 16

IDLE, READING, MAPPING, COMMITTING, REDUCING, COMBINING, PARTITIONING = range(7)
SETTING_UP, STARTING_SPLIT, ENDING_SPLIT, TEARING_DOWN = range(7, 11)

TIMED_METHODS = {COMBINING: "combine", PARTITIONING: "partition"}
"""Maps the phases that are one call of `combine` or `partition` to the method's name. Workers show
these phases only if the job has a `--record-timeout`."""
TIMED_HOOKS = {STARTING_SPLIT: "start_split", ENDING_SPLIT: "end_split"}
HOOK_PHASES = {SETTING_UP: "setup", **TIMED_HOOKS, TEARING_DOWN: "teardown"}


def shows_record(page: Sequence[int]) -> bool:
    """Return whether `page`, a worker's shared progress array, shows that the worker is inside
    `map` for a record, or inside `reduce` for a key."""
    return page[PHASE] in (MAPPING, REDUCING) and page[RECORD] > 0


def is_timed(page: Sequence[int]) -> bool:
    """Return whether `page`, a worker's shared progress array, shows the worker in a call to which
    `--record-timeout` applies."""
    return shows_record(page) or page[PHASE] in TIMED_METHODS or page[PHASE] in TIMED_HOOKS


def show_member(page: memoryview, name: str) -> None:
    """Write the name of the archive member that `map` is reading to `page`, the worker's shared
    progress array. Pass "" outside an archive."""
    data, room = name.encode("utf-8", "replace"), 8 * (PAGE_WORDS - KEY)
    page[KEY_SIZE] = len(data) << 8
    if data:
        struct.pack_into(f"{room}s", page, 8 * KEY, data[-room:])


def member_text(page: Sequence[int]) -> str:
    """Return " (in NAME)" for an error message if `page`, a worker's shared progress array, names a
    member of an archive, or else ""."""
    size = 0 if page[KEY_SIZE] & 0xFF else page[KEY_SIZE] >> 8
    data = struct.pack(f"={PAGE_WORDS - KEY}Q", *page[KEY:PAGE_WORDS])[:size]
    ellipsis = "…" if size > len(data) else ""
    return f" (in {ellipsis}{data.decode('utf-8', 'ignore')})" if size else ""


def key_text(page: Sequence[int]) -> str:
    """Return the `repr` of the key that a worker is reducing according to `page`, its shared
    progress array, or "" if that shows none. A long key is cut off, and followed by "…"."""
    from engine.kernels.shuffle import CODECS, decode_key

    size, codec = page[KEY_SIZE] >> 8, page[KEY_SIZE] & 0xFF
    if not 0 < codec <= len(CODECS):
        return ""
    data = struct.pack(f"={PAGE_WORDS - KEY}Q", *page[KEY:PAGE_WORDS])[:size]
    for end in range(len(data), -1, -1):  # a key may be cut inside a character, or an item
        try:
            key = decode_key(CODECS[codec - 1], data[:end])
        except ValueError:
            continue
        return repr(key) + ("…" if end < size else "")
    return ""
