"""Layout of a worker's progress page, which the scheduler and the progress bar read.

A page is shared memory: 16 unsigned 64-bit words per worker. The worker (kernels included) writes
them without locks, and the coordinator reads them as hints. A lease is renewed when the page
*changes*, `--record-timeout` watches `RECORD`, and after a crash the page identifies the record.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

UPDATES = 0
"""Number of updates; written last."""
ATTEMPT = 1
PHASE = 2
TASK = 3
"""Split or partition of the attempt."""
RECORD = 4
"""1 + the number of the current record in its split; 0 outside user code."""
WHOLE_BATCH = 1 << 62
"""Added to the number of a batch's first record. To skip that number is to map its rows singly."""
OFFSET = 5
"""Byte in the file (map) or bytes written (reduce), as the progress of native jobs."""
BYTES = 6
"""Input bytes read by this worker since it started."""
KEYS = 7
"""Number of keys in its table."""
RECORD_STARTED_AT = 8
"""CLOCK_MONOTONIC ns at which the current record began, according to the worker."""
HEARTBEAT = 9
"""Incremented several times a second by a thread without the GIL, while the worker runs the job's
own code or writes, and no other word changes. It does not change while the process is suspended."""

KEY_SIZE = 10
"""In `reduce`: size of the encoded current key, shifted by 8, plus 1 + the number of its codec.
In `map`: size of the name of the current member of an archive, shifted by 8."""
KEY = 11
"""The first bytes of that key, or the last ones of that name, through the last word."""

PAGE_WORDS = 16

IDLE, READING, MAPPING, COMMITTING, REDUCING, COMBINING, PARTITIONING = range(7)
SETTING_UP, STARTING_SPLIT, ENDING_SPLIT, TEARING_DOWN = range(7, 11)

TIMED_METHODS = {COMBINING: "combine", PARTITIONING: "partition"}
"""Phases that are one call of a method of the job; they are shown only with `JobConfig.timed`."""
TIMED_HOOKS = {STARTING_SPLIT: "start_split", ENDING_SPLIT: "end_split"}
HOOK_PHASES = {SETTING_UP: "setup", **TIMED_HOOKS, TEARING_DOWN: "teardown"}


def shows_record(page: Sequence[int]) -> bool:
    """Return whether a page shows a record or a key in the job's own code."""
    return page[PHASE] in (MAPPING, REDUCING) and page[RECORD] > 0


def is_timed(page: Sequence[int]) -> bool:
    """Return whether `--record-timeout` applies to the call that a page shows."""
    return shows_record(page) or page[PHASE] in TIMED_METHODS or page[PHASE] in TIMED_HOOKS


def show_member(page: memoryview, name: str) -> None:
    """Write the name of the member of an archive that `map` reads, or ""."""
    data, room = name.encode("utf-8", "replace"), 8 * (PAGE_WORDS - KEY)
    page[KEY_SIZE] = len(data) << 8
    if data:
        struct.pack_into(f"{room}s", page, 8 * KEY, data[-room:])


def member_text(page: Sequence[int]) -> str:
    """Return a remark with the name from `show_member`, or ""."""
    size = 0 if page[KEY_SIZE] & 0xFF else page[KEY_SIZE] >> 8
    data = struct.pack(f"={PAGE_WORDS - KEY}Q", *page[KEY:PAGE_WORDS])[:size]
    ellipsis = "…" if size > len(data) else ""
    return f" (in {ellipsis}{data.decode('utf-8', 'ignore')})" if size else ""


def key_text(page: Sequence[int]) -> str:
    """Return the current key of `reduce`, as Python writes it; "" if the page has none.

    Of a long key, it is the beginning, followed by "…".
    """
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
