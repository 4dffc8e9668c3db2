"""Jobs that the gateway sends to its Lua process, their results, and the encoding of both."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence

import msgpack  # type: ignore[import-untyped]

from engine.record import Record
from engine.redis.commands.txn_view import PendingWrite, ReadValue
from engine.redis.replies import CommandError, EncodedReply, Reply, SimpleString
from engine.sansio import Nanos

CPU_SECONDS_MAX = 1.0
"""CPU time after which the Lua process is killed, for the scripts of one transaction."""
LENGTH = struct.Struct("<I")
"""Precedes each message."""
PROGRESS = struct.Struct("<i")
"""Shared memory with the index of the transaction that is running, or `NOT_RUNNING`."""
NOT_RUNNING = -1


class LuaCall(Record):
    """EVAL, one of its variants, or SCRIPT LOAD, with a script that needs the Lua process.

    `resp3` is the protocol of the client. A script that runs again draws the same random numbers
    because of `seed`, so the keys that it derives from them stay the same.
    """

    name: str
    digest: str
    text: bytes
    key_count: int
    resp3: bool
    seed: int

    def keys(self, args: Sequence[bytes]) -> list[bytes]:
        """Return the declared keys among the words of the command."""
        return list(args[3 : 3 + self.key_count])


class JobTransaction(Record):
    """A transaction of a job. Each command has its words, and its `LuaCall` if it needs Lua."""

    commands: Sequence[tuple[LuaCall | None, Sequence[bytes]]]
    watched: dict[bytes, int] | None
    keys: frozenset[bytes]


class LuaJob(Record):
    """Transactions to apply in order to `read_values`; `now` is the Unix time in milliseconds.
    `waiting_since` is when the oldest of them arrived, and is not sent to the process."""

    transactions: Sequence[JobTransaction]
    read_values: dict[bytes, ReadValue]
    now: int
    waiting_since: Nanos = 0


class Deferred(Record):
    """Result of a transaction that had no effect and belongs in a later batch, which also has to
    read these `keys`, and times to live if `uses_ttl`."""

    keys: Sequence[bytes] = ()
    uses_ttl: bool = False


class JobResult(Record):
    """Result of a job: the keys that its transactions have read and written, and for each
    transaction either `Deferred` or the argument for its `on_done`."""

    replies: list[Reply | Deferred]
    write_set: dict[bytes, PendingWrite]
    read_set: set[bytes]


class JobFailure(Record):
    """The process has ended during the transaction with this index, or `NOT_RUNNING`."""

    transaction: int
    error: str


JobCallback = Callable[[JobResult | JobFailure], None]
RunJob = Callable[[LuaJob, JobCallback], None]


def pack_job(job: LuaJob) -> bytes:
    """Encode a job, with each text of a script only once."""
    texts, transactions = {}, []
    for commands, watched, keys in job.transactions:
        packed: list[object] = []
        for call, args in commands:
            if call is None:
                packed.append((None, args))
            else:
                texts[call.digest] = call.text
                fields = call.name, call.digest, call.key_count, call.resp3, call.seed
                packed.append((fields, (args[0], b"", *args[2:])))
        transactions.append((packed, watched, tuple(keys)))
    message: bytes = msgpack.packb((texts, transactions, job.read_values, job.now))
    return message


def unpack_job(message: bytes) -> LuaJob:
    texts, packed, read_values, now = msgpack.unpackb(message)
    transactions = []
    for commands, watched, keys in packed:
        calls = [
            (call and LuaCall(call[0], call[1], texts[call[1]], *call[2:]), args)
            for call, args in commands
        ]
        transactions.append(JobTransaction(calls, watched, frozenset(keys)))
    return LuaJob(transactions, {key: ReadValue(*read) for key, read in read_values.items()}, now)


_ENCODED, _STATUS, _ERROR, _DEFERRED = range(4)


def pack_result(result: JobResult) -> bytes:
    writes = {key: list(write) for key, write in result.write_set.items()}
    fields = [result.replies, writes, list(result.read_set)]
    message: bytes = msgpack.packb(fields, default=_pack_reply, strict_types=True)
    return message


def unpack_result(message: bytes | memoryview) -> JobResult:
    replies, writes, read_set = msgpack.unpackb(message, ext_hook=_unpack_reply)
    write_set = {key: PendingWrite(*write) for key, write in writes.items()}
    return JobResult(replies, write_set, set(read_set))


def _pack_reply(reply: object) -> object:
    if isinstance(reply, EncodedReply):
        return msgpack.ExtType(_ENCODED, bytes(reply))
    if isinstance(reply, Deferred):
        return msgpack.ExtType(_DEFERRED, msgpack.packb(reply))
    code = _ERROR if isinstance(reply, CommandError) else _STATUS
    return msgpack.ExtType(code, str(reply).encode("utf-8", "surrogateescape"))


def _unpack_reply(code: int, data: bytes) -> Reply | Deferred:
    if code == _ENCODED:
        return EncodedReply(data)
    if code == _DEFERRED:
        return Deferred(*msgpack.unpackb(data))
    text = data.decode("utf-8", "surrogateescape")
    return CommandError(text) if code == _ERROR else SimpleString(text)
