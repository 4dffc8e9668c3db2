"""Execution of Redis commands in the gateway, for a group whose format level is too low for the
executor at the leader. This happens during an upgrade from release 0.2, whose replicas can store
only strings and cannot apply the executor's log entries.

The gateway reads the keys, runs the commands on a copy of them, and writes the result in a
transaction that succeeds only if the keys are unchanged. Otherwise it starts again.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Sequence
from typing import Any

from engine.kv import commands
from engine.kv.commands import EQUAL, KEEP_VALUE, MOD, NOT_FOUND, OK, TXN_OPS_MAX
from engine.kv.containers import ID_MIN
from engine.kv.messages import READ, WRITE
from engine.kv.server.deadlines import wall_clock_ms
from engine.kv.state.key_table import pack_record
from engine.kv.state.leases import ALL_SHARDS_LEASE, MILLISECOND, LeaseEntry
from engine.kv.state.store_state import StoreState
from engine.redis.commands.command_table import BY_WORD
from engine.redis.databases import key_prefix
from engine.redis.datatypes.keyspace import READ_BYTES_MAX, Keyspace
from engine.redis.executor.requests import WRITES, Result, Scripts, Task
from engine.redis.executor.tasks import TaskRunner
from engine.redis.internal_errors import report_exception
from engine.redis.lua.process import POLL_INTERVAL, LuaProcess
from engine.redis.replies import (
    NEEDS_UPGRADE,
    PARTLY_WRITTEN,
    REPLY_TOO_LONG,
    TRY_AGAIN,
    EncodedReply,
    encode_error,
    store_error,
)
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT
from engine.redis.store.store_part import StorePart
from engine.sansio import NEVER, SECOND, Nanos

SHARED_TIME: Nanos = SECOND // 4
"""Time for which a gateway keeps retrying several Redis commands as one store transaction after
conflicts with other writers. After it, only the first command is retried, since it conflicts less
often alone."""
_FIRST_LEASE = (2 + int.from_bytes(os.urandom(8)) % ((ALL_SHARDS_LEASE >> 30) - 2)) << 30
_LEASE_IDS = range(_FIRST_LEASE, _FIRST_LEASE - (1 << 30), -64)
"""IDs for the leases that this process grants. They descend, so that they do not collide with the
store's own IDs, which continue upward from the greatest ID that it has seen. The gaps between them
keep that true if the first requests arrive out of order."""

_Call = tuple[int, Sequence[commands.Command]] | None
"""Value that the generators of a `Fallback` yield: (`READ` or `WRITE`, requests) to send requests
to the store, or None to wait for the Lua process."""


class _FailedError(Exception):
    """Raised when the commands of a `Fallback` cannot be completed together. If `is_final` is set
    or there is only one command, `result` is the reply. Otherwise the first command is retried
    alone."""

    def __init__(self, result: bytes | None, *, is_final: bool = False) -> None:
        self.result, self.is_final = result, is_final


class Fallback:
    """Runs commands in the gateway, for a group whose format level is too low for the executor.

    Each of `tasks` is a Redis command, a MULTI transaction or a script. The first is run, together
    with as many of the following ones as fit into one transaction of the store. `on_done` receives
    one result for each, None for those that were not run. The class implements
    `engine.redis.store.forwarder.Sender`.
    """

    _granted = 0

    def __init__(
        self,
        part: StorePart,
        lua: LuaProcess,
        tasks: Sequence[Task],
        scripts: Scripts,
        on_done: Callable[[Sequence[Result]], None],
    ) -> None:
        self._part, self._lua, self._scripts, self._on_done = part, lua, scripts, on_done
        self._count, self._started_at, self._due_at = len(tasks), part.clock(), 0
        self._tasks, self._has_lost = [tasks[0]], False
        keys = _declared_keys(tasks[0])
        for task in tasks[1:]:
            if len(keys := keys | _declared_keys(task)) > TXN_OPS_MAX // 2:
                break
            self._tasks.append(task)
        self._steps = self._run()
        part.forwarder.wake(self)

    def due_at(self, now: Nanos) -> Nanos:
        return self._due_at

    def send_due(self, now: Nanos) -> None:
        self._advance(None)

    def _advance(self, responses: list[Any] | EncodedReply | None) -> None:
        now, self._due_at = self._part.clock(), NEVER
        self._lua.wait_until = now + 10 * POLL_INTERVAL
        results: list[Result]
        try:
            if isinstance(responses, EncodedReply):
                raise StopIteration([bytes(responses)] * len(self._tasks))
            call = self._steps.send(responses)
        except StopIteration as end:
            results = end.value
        except Exception:
            results = [bytes(report_exception())] * len(self._tasks)
        else:
            if call is None:
                self._due_at = now + POLL_INTERVAL
                self._part.forwarder.wake(self)
            else:
                self._part.call(*call, self._advance)
            return
        self._on_done(results + [None] * (self._count - len(results)))

    def _run(self) -> Generator[_Call, Any, list[Result]]:
        undeclared: set[bytes] = set()
        while True:
            elapsed = self._part.clock() - self._started_at
            if elapsed > FRAME_TIMEOUT:
                return [encode_error(TRY_AGAIN)]
            if elapsed > SHARED_TIME:
                del self._tasks[1:]
            keys = undeclared.union(*map(_declared_keys, self._tasks))
            try:
                state, is_atomic = yield from self._read(sorted(keys))
                space = Keyspace(state, wall_clock_ms(), 0, ID_MIN)
                runner, results = TaskRunner(space, self._lua, lambda channel: 0, {}), []
                for task in self._tasks:
                    results.append((yield from runner.run(task, self._scripts, WRITES)))
                if space.next_id != ID_MIN or space.messages or space.counts:
                    raise _FailedError(NEEDS_UPGRADE)
                if not keys.issuperset(space.guards):
                    undeclared = set(space.guards)
                elif (yield from self._commit(space, is_atomic)):
                    return results
            except _FailedError as error:
                if error.is_final or len(self._tasks) == 1:
                    return [error.result] * len(self._tasks)
                del self._tasks[1:]
                undeclared = set()

    def _read(self, keys: Sequence[bytes]) -> Generator[_Call, Any, tuple[StoreState, bool]]:
        """Read keys from the store into a local state. Return that state, and whether all keys were
        read at the same revision."""
        state, revisions = StoreState(0), set()
        state.limits, leases = self._part.limits, set()
        for start in range(0, len(keys), 2 * TXN_OPS_MAX):
            some = keys[start : start + 2 * TXN_OPS_MAX]
            responses = yield READ, list(map(commands.get, some))
            for key, (code, revision, *fields) in zip(some, responses, strict=True):
                revisions.add(revision)
                if code == OK:
                    value, create, mod, version, lease = fields
                    state.key_table.write(key, pack_record(create, mod, version, lease, value))
                    leases.add(lease)
                elif code != NOT_FOUND:
                    # The key is not a string, so the group's format level has risen meanwhile.
                    raise _FailedError(None)
            if state.size > READ_BYTES_MAX:
                raise _FailedError(encode_error(REPLY_TOO_LONG))
        if ids := sorted(leases - {0}):
            yield WRITE, [commands.txn((), ())]  # the clock of 0.2 advances only with entries
            responses = yield READ, list(map(commands.lease_get, ids))
            for lease, response in zip(ids, responses, strict=True):
                if response[0] == OK:
                    _code, _revision, ttl, remaining, *_ = response
                else:  # the lease has ended since its key was read
                    ttl, remaining = 1, 0
                state.leases.extend([LeaseEntry(lease, ttl, remaining * MILLISECOND)])
        return state, len(revisions) <= 1

    def _commit(self, space: Keyspace, is_atomic: bool) -> Generator[_Call, Any, bool]:
        """Write the changes in `space` to the store, on condition that the keys that were read are
        unchanged. Return False if they have changed."""
        table, grants, writes, unused = space.state.key_table, [], [], []
        for key, kind, value, ttl, *_ in space.writes():
            old, lease = table.head(key).lease, ttl
            if ttl > 0:
                lease = _LEASE_IDS[Fallback._granted % len(_LEASE_IDS)]
                Fallback._granted += 1
                grants.append(commands.lease_grant(ttl, lease))
            if ttl >= 0 and old in _LEASE_IDS:
                unused.append(commands.lease_revoke(old))
            stored = table.value(key) if kind == KEEP_VALUE else value
            writes.append(
                commands.delete(key) if stored is None else commands.put(key, stored, lease)
            )
        is_long = len(space.guards) > TXN_OPS_MAX
        if not writes and (is_atomic or is_long):
            return True
        compares = [commands.compare(key, MOD, EQUAL, mod) for key, mod in space.guards.items()]
        if all(_is_blind(task, is_long) for task in self._tasks):
            if is_long or self._has_lost:
                compares, unused = [], []  # the leases may belong to other keys by now
        elif is_long:
            raise _FailedError(NEEDS_UPGRADE)
        starts = range(0, len(writes) or 1, TXN_OPS_MAX)
        txns = [commands.txn(compares, writes[start : start + TXN_OPS_MAX]) for start in starts]
        responses = yield WRITE, [*grants, *txns]
        if failed := [response for response in responses if response[0] != OK]:
            is_partial = any(response[0] == OK for response in responses[len(grants) :])
            error = encode_error(PARTLY_WRITTEN if is_partial else store_error(failed[0]))
            raise _FailedError(error, is_final=error.startswith(b"-UNKNOWN"))
        self._has_lost = not responses[-1][2]
        if unused and not self._has_lost:
            self._part.call(WRITE, unused, lambda _: None)  # otherwise they expire by themselves
        return not self._has_lost


def _is_blind(task: Task, is_long: bool) -> bool:
    """Return whether the changes of a command may be stored without checking that its keys are
    unchanged since they were read, as those of a plain SET may. That also holds for a DEL or UNLINK
    with too many keys for one store transaction (`is_long`), so the count in its reply may be out
    of date."""
    if task[4] is not None:
        return False
    name, *args = task[3][0]
    if (name := name.lower()) == b"set":
        return not {b"nx", b"xx", b"get", b"keepttl"} & {option.lower() for option in args[2:]}
    return name in (b"mset", b"setex", b"psetex") or (is_long and name in (b"del", b"unlink"))


def _declared_keys(task: Task) -> set[bytes]:
    database, _, _, queued, watched = task
    keys = {key_prefix(one) + key for one, key, _ in watched or ()}
    for args in queued:
        command = BY_WORD[args[0].lower()]
        keys.update([key_prefix(database) + key for key in command.keys(args)])
    return keys
