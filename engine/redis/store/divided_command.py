"""Splitting of multi-key commands such as MGET and DEL into parts that run separately, so that the
command as a whole is not atomic.

A command is split if its keys are in several shards or are too many for one log entry, or if it is
an MGET whose reply is too long for one frame.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from engine.kv.commands import TOO_LARGE
from engine.redis.datatypes.keyspace import ANY_SLOT
from engine.redis.executor.requests import Result, Task
from engine.redis.replies import (
    LEVEL_TOO_LOW,
    OUTAGES,
    REPLY_BYTES_MAX,
    REPLY_TOO_LONG,
    TASK_REPLY_TOO_LONG,
    CommandError,
    encode_error,
    store_error,
)
from engine.redis.store.jobs import Job, Pipeline, Slot

DIVISIBLE = {"mget", "exists", "touch", "del", "unlink"}
"""Names of the commands that can be split into several commands with fewer keys. All their
arguments are keys."""
SHORT_MGET_KEYS = 8
"""Number of keys up to which an MGET need not be split for size: with the store's default limits,
their values are certain to fit into one response frame."""
KEYS_MAX = 20_000
WHOLE_BYTES_MAX = 3 << 20
"""Number and total size of its keys up to which a command need not be split. Deleting so many keys
is certain to fit into one log entry."""
PART_KEYS = 4096
PARTLY_DELETED = encode_error("UNKNOWN some of the keys may have been deleted; repeat the command")
_TOO_LONG = encode_error(TASK_REPLY_TOO_LONG)


def is_too_long(keys: Sequence[bytes]) -> bool:
    """Return whether a command has so many keys, or such long ones, that it must be split even if
    they are all in one shard."""
    return len(keys) > KEYS_MAX or sum(map(len, keys)) > WHOLE_BYTES_MAX


def check_long_command(args: Sequence[bytes], size: int, limit: int) -> None:
    """Raise CommandError for a command of `size` bytes, more than the usual `limit`, unless it is a
    multi-key command such as DEL that can be split into smaller ones. Such a command may be as
    large as a reply to KEYS, so that all returned keys can be passed to DEL."""
    if args[0].lower().decode("latin-1") in DIVISIBLE and max(map(len, args)) < WHOLE_BYTES_MAX:
        limit = REPLY_BYTES_MAX
    if size > limit:
        raise CommandError(store_error((TOO_LARGE, "request", size, limit)))


class DividedCommand(Slot):
    """Multi-key command (one of `DIVISIBLE`) that is split into smaller commands, each for keys of
    one shard. This object adds those to the client's `pipeline`, and combines their results into
    one reply. `find_shard` returns the shard of a key."""

    def __init__(
        self, pipeline: Pipeline, task: Task, is_write: bool, find_shard: Callable[[bytes], int]
    ) -> None:
        super().__init__()
        self._pipeline, self._task, self._is_write = pipeline, task, is_write
        self._name, *self._keys = task[3][0]
        self._is_mget = self._name.lower() == b"mget"
        self._values, self._total, self._error = [b""] * len(self._keys), 0, b""
        self._later: list[tuple[int, Sequence[int]]] = []
        """Parts of the command that have not been started, as (shard, positions of the keys). They
        run one at a time, so that other clients get their turn, and reading stops once the reply is
        too long."""
        positions: dict[int, list[int]] = {}
        for position, key in enumerate(self._keys):
            positions.setdefault(find_shard(key), []).append(position)
        parts: list[tuple[int, Sequence[int]]] = list(positions.items())
        if is_too_long(self._keys):
            count = max(1, min(PART_KEYS, WHOLE_BYTES_MAX // (1 + max(map(len, self._keys)))))
            self._later = [
                (shard, places[start : start + count])
                for shard, places in parts
                for start in range(0, len(places), count)
            ][::-1]
            parts = [self._later.pop()]
        self._missing, self._is_divided = 0, len(parts) + len(self._later) > 1
        for shard, some in parts:
            self._add_job(shard, some)
        is_long_mget = self._is_mget and len(self._keys) > SHORT_MGET_KEYS
        pipeline.is_closed |= is_long_mget or bool(self._later)

    def _add_job(self, shard: int, positions: Sequence[int]) -> None:
        keys = [self._keys[position] for position in positions]
        queued = [(self._name, key) for key in keys] if self._is_mget else [(self._name, *keys)]
        task = self._task[0], self._task[1], ANY_SLOT, queued, () if self._is_mget else None
        job = Job(task, shard, sum(map(len, keys)) + 16 * len(keys), self._is_write)
        job.on_result = partial(self._on_result, shard, positions)
        self._missing += 1
        self._pipeline.add(job)

    def _on_result(self, shard: int, positions: Sequence[int], result: Result) -> None:
        self._missing -= 1
        if isinstance(result, tuple | list):
            for position, value in zip(positions, result, strict=True):
                self._values[position] = value.removeprefix(b"*1\r\n")
            self._total += sum(map(len, result))
            if self._total > REPLY_BYTES_MAX:
                self._error, self._values = encode_error(REPLY_TOO_LONG), [b""] * len(self._keys)
        elif result == _TOO_LONG and len(positions) > 1 and self._pipeline.is_closed:
            middle = len(positions) // 2
            self._later += (shard, positions[middle:]), (shard, positions[:middle])
        elif isinstance(result, bytes) and result.startswith(b":"):
            self._total += int(result[1:])
        elif result == LEVEL_TOO_LOW:
            self._error = self._error or LEVEL_TOO_LOW
        elif isinstance(result, bytes) and self._error not in OUTAGES:
            is_partial = self._is_write and self._is_divided and result not in OUTAGES
            self._error = PARTLY_DELETED if is_partial else result
        if self._missing:
            return
        if self._later and not self._error:
            self._add_job(*self._later.pop())
        elif self._error == LEVEL_TOO_LOW and self._is_write and self._total:
            self.reply = PARTLY_DELETED
        elif self._is_mget:
            self.reply = self._error or b"*%d\r\n%b" % (len(self._values), b"".join(self._values))
        else:
            self.reply = self._error or b":%d\r\n" % self._total
