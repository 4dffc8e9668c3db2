"""Commands that read before they write, executed in batches with optimistic concurrency control.

A batch reads all its keys at one moment, computes the commands' effects here, and writes them in
one store transaction that succeeds only if the keys are unchanged. Otherwise the whole batch is
retried. So the store needs no INCR, yet each one is applied exactly once. Transactions that use the
same keys wait for each other and then share a batch, for example many INCRs of one key.

The effects of a batch with Lua scripts are computed in the Lua process. It defers a transaction to
a later batch if its script needs a key or a time to live that was not read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, TypeVar

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.commands import EQUAL, MOD, NOT_FOUND, OK, TOO_LARGE
from engine.kv.messages import READ, WRITE
from engine.redis import replies
from engine.redis.commands.pending_command import PendingCommand, Submit
from engine.redis.commands.transaction import (
    TRANSACTION_KEYS_MAX,
    Transaction,
    check_script_keys,
    group_by_keys,
)
from engine.redis.commands.txn_view import ABSENT, NO_EXPIRY, PendingWrite, ReadValue, TxnView
from engine.redis.internal_errors import report_exception
from engine.redis.lua.jobs import NOT_RUNNING, Deferred, JobFailure, JobResult, LuaJob, RunJob
from engine.redis.replies import REPLY_BYTES_MAX, CommandError, EncodedReply, Reply, reply_size
from engine.redis.store.expire import LeaseIds
from engine.sansio import Nanos

BATCH_TRANSACTIONS_MAX = 512
BATCH_BYTES_MAX = 1 << 20
"""Maximum bytes of the arguments of all commands in a batch."""
LUA_READ_BYTES_MAX = 16 << 20
"""Maximum bytes of the values in a job for the Lua process, which the replica's loop encodes."""
TOO_MUCH_READ = (
    "ERR the keys of a script may hold at most 16 MiB, not {:,} bytes; nothing was executed"
)

T = TypeVar("T")


class OptimisticBatch:
    """Transactions that are executed together, in the Lua process if `uses_lua`."""

    def __init__(self, owner: OptimisticBatches, uses_lua: bool) -> None:
        self.uses_lua = uses_lua
        self.transactions: list[Transaction] = []
        self.deferred: list[Transaction] = []
        """Transactions that have left this batch, and are added again when it is done."""
        self.keys: set[bytes] = set()
        self.size = 0
        self._owner = owner
        self._read_values: dict[bytes, ReadValue] = {}
        self._read_atomically = True
        """Set if all keys were read in one frame, so that the values are from one moment."""
        self._replies: list[Reply] = []

    @property
    def uses_ttl(self) -> bool:
        return any(transaction.uses_ttl for transaction in self.transactions)

    def has_room_for(self, transaction: Transaction) -> bool:
        """Return whether the transaction fits into this batch."""
        return (
            not (transaction.unbatched or self.transactions[0].unbatched)
            and (self.uses_lua or not transaction.uses_lua)
            and len(self.transactions) < BATCH_TRANSACTIONS_MAX
            and self.size + transaction.size <= BATCH_BYTES_MAX
            and len(self.keys | transaction.keys) <= TRANSACTION_KEYS_MAX
        )

    def add(self, transaction: Transaction) -> None:
        self.transactions.append(transaction)
        self.keys |= transaction.keys
        self.size += transaction.size

    # --- reading ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Read the keys.

        If a command needs a time to live, an empty transaction comes first, because the store's
        clock advances only with log entries.
        """
        self._read_values, self._read_atomically = {}, True
        if self.uses_ttl:
            self._call(WRITE, [commands.txn((), ())], lambda _: self._read(sorted(self.keys)))
        else:
            self._guarded(self._read, sorted(self.keys))

    def _read(self, keys: list[bytes]) -> None:
        if keys:
            gets = [commands.get(key) for key in keys]
            self._call(READ, gets, lambda responses: self._on_values(keys, responses))
        else:
            self._execute()

    def _on_values(self, keys: list[bytes], responses: list[Any]) -> None:
        truncated: list[bytes] = []
        for key, response in zip(keys, responses, strict=True):
            if response[0] == OK:
                _, _, value, _, mod_revision, _, lease = response
                self._read_values[key] = ReadValue(value, mod_revision, lease)
            elif response[0] == TOO_LARGE:  # the responses in a frame share a size limit
                truncated.append(key)
            else:
                self._read_values[key] = ABSENT
        if truncated:
            self._read_atomically = False
            self._read(truncated)
            return
        leases = sorted({read.lease for read in self._read_values.values() if read.lease})
        if leases and self.uses_ttl:
            lookups = [commands.lease_get(lease) for lease in leases]
            self._call(READ, lookups, lambda responses: self._on_ttls(leases, responses))
        else:
            self._execute()

    def _on_ttls(self, leases: list[int], responses: list[Any]) -> None:
        if any(response[0] == NOT_FOUND for response in responses):
            self._retry()  # a lease has expired since, and its keys with it
            return
        ttls = dict(zip(leases, [response[3] for response in responses], strict=True))
        for key, read in self._read_values.items():
            if read.lease:
                self._read_values[key] = read._replace(remaining=ttls[read.lease])
        self._execute()

    # --- executing and writing --------------------------------------------------------------------

    def _execute(self) -> None:
        now = self._owner.wall_clock_ms()
        if any(transaction.uses_lua for transaction in self.transactions):
            self._execute_in_lua_process(now)
            return
        view = TxnView(self._read_values, now)
        self._replies = [transaction.run(view) for transaction in self.transactions]
        results = zip(self.transactions, self._replies, strict=True)
        too_long = [one for one, reply in results if reply_size(reply) > REPLY_BYTES_MAX]
        if too_long:
            self._fail(too_long, replies.REPLY_TOO_LONG, self._execute)
        else:
            self._write(view.write_set, view.read_set)

    def _execute_in_lua_process(self, now: int) -> None:
        size = sum([len(read.value or b"") for read in self._read_values.values()])
        if size > LUA_READ_BYTES_MAX:
            self._split_or_fail(TOO_MUCH_READ.format(size))
            return
        transactions = [transaction.for_lua_process() for transaction in self.transactions]
        oldest = min([transaction.arrived_at for transaction in self.transactions])
        job = LuaJob(transactions, self._read_values, now, oldest)
        self._owner.run_lua(job, partial(self._guarded, self._on_lua_result))

    def _on_lua_result(self, result: JobResult | JobFailure) -> None:
        if isinstance(result, JobFailure):
            index = result.transaction
            failed = self.transactions if index == NOT_RUNNING else [self.transactions[index]]
            self._fail(failed, result.error, self._execute)
            return
        results = zip(self.transactions, result.replies, strict=True)
        kept, self._replies = [], []
        for transaction, reply in results:
            if type(reply) is Deferred:
                transaction.keys = transaction.keys.union(reply.keys)
                transaction.uses_ttl |= reply.uses_ttl
                self.deferred.append(transaction)
            else:
                kept.append(transaction)
                self._replies.append(reply)
        self.transactions = kept
        self._write(result.write_set, result.read_set)

    def _write(self, write_set: dict[bytes, PendingWrite], read_set: set[bytes]) -> None:
        """Write the effects, provided that the keys on which they depend are unchanged."""
        if not self.transactions or (not write_set and self._read_atomically):
            self._finish()
            return
        grants, ops = [], []
        for key, write in write_set.items():
            if write.value is None:
                ops.append(commands.delete(key))
                continue
            lease = write.ttl
            if write.ttl > NO_EXPIRY:
                lease = self._owner.leases.new_id()
                grants.append(commands.lease_grant(write.ttl, lease))
            ops.append(commands.put(key, write.value, lease))
        compares = []
        for key in read_set.union(*[one.watched or () for one in self.transactions]):
            compares.append(commands.compare(key, MOD, EQUAL, self._read_values[key].mod_revision))
        self._call(WRITE, [*grants, commands.txn(compares, ops)], self._on_written)

    def _on_written(self, responses: list[Any]) -> None:
        error = next((response for response in responses if response[0] != OK), None)
        if error is not None:
            self._split_or_fail(replies.store_error(error))
        elif responses[-1][2]:
            self._finish()
        else:
            self._retry()

    def _split_or_fail(self, error: str) -> None:
        """Give each transaction a batch of its own, to find the one that causes the error."""
        if len(self.transactions) == 1:
            self._replies = [CommandError(error)]
            self._finish()
            return
        for transaction in self.transactions:
            transaction.unbatched = True
        self._owner.on_batch_done(self, self.transactions)

    def _retry(self) -> None:
        """Start again, because another client has changed a key; fail transactions past their
        deadline."""
        now = self._owner.now()
        expired = [transaction for transaction in self.transactions if now >= transaction.deadline]
        self._fail(expired, replies.TRY_AGAIN, self._start_apart)

    def _start_apart(self) -> None:
        """Start again, with a batch for each group of transactions that share keys. Otherwise one
        contended key would delay all others, and a batch with several would hardly ever succeed."""
        self.transactions, *others = group_by_keys(self.transactions)
        batches = [OptimisticBatch(self._owner, self.uses_lua) for _ in others]
        for batch, transactions in zip(batches, others, strict=True):
            for transaction in transactions:
                batch.add(transaction)
            self.keys -= batch.keys  # they stay locked until that batch is done
        for batch in (self, *batches):
            batch.start()

    def _fail(self, failed: list[Transaction], error: str, proceed: Callable[[], None]) -> None:
        """Fail some transactions, and go on with the others."""
        self.transactions = [one for one in self.transactions if one not in failed]
        for transaction in failed:
            transaction.on_done(CommandError(error))
        if self.transactions:
            proceed()
        else:
            self._owner.on_batch_done(self)

    def _finish(self) -> None:
        results = zip(self.transactions, self._replies, strict=True)
        self._owner.on_batch_done(self)
        for transaction, reply in results:
            transaction.on_done(reply)

    def _abort(self, reply: EncodedReply) -> None:
        """Fail all transactions with the same reply."""
        self._replies = [reply] * len(self.transactions)
        self._finish()

    def _guarded(self, step: Callable[[T], None], argument: T) -> None:
        """Run a step; an exception in it fails this batch only. `PendingCommand` does the same for
        the steps that follow a response."""
        try:
            step(argument)
        except Exception:
            self._abort(report_exception())

    def _call(
        self,
        mode: int,
        requests: Sequence[commands.Command],
        on_responses: Callable[[list[Any]], None],
    ) -> None:
        """Send requests to the store. If they fail, all transactions do, with the same reply."""

        def on_done(responses: list[Any] | EncodedReply) -> None:
            if isinstance(responses, EncodedReply):
                self._abort(responses)
            else:
                on_responses(responses)

        packed = [msgpack.packb(request) for request in requests]
        self._owner.call(mode, PendingCommand(len(packed), on_done), packed)


class OptimisticBatches:
    """Batches of a gateway, and the transactions that wait for their keys.

    `call` sends requests to the store; `now` is a monotonic clock, `wall_clock_ms` the Unix time.
    `on_unstarted` is called when there is another batch to start. `run_lua` sends a job to the Lua
    process. In a sharded store, `find_batches` returns the batches of the shard that has some keys,
    or raises CommandError.
    """

    def __init__(
        self,
        call: Submit,
        leases: LeaseIds,
        now: Callable[[], Nanos],
        wall_clock_ms: Callable[[], int],
        run_lua: RunJob,
        on_unstarted: Callable[[], None] = lambda: None,
        find_batches: Callable[[Collection[bytes]], OptimisticBatches] | None = None,
    ) -> None:
        self.call, self.leases, self.now, self.wall_clock_ms = call, leases, now, wall_clock_ms
        self.run_lua, self._on_unstarted = run_lua, on_unstarted
        self._find_batches = find_batches or (lambda keys: self)
        self._unstarted: list[OptimisticBatch] = []
        self._locked_keys: set[bytes] = set()
        """Keys of the batches that are being executed."""
        self._blocked: deque[Transaction] = deque()

    def add(self, transaction: Transaction) -> None:
        """Add a transaction. The next `start_batches` starts it, unless it has to wait for its
        keys."""
        if not self._locked_keys.isdisjoint(transaction.keys):
            self._blocked.append(transaction)
            return
        keys = transaction.keys
        sharing = [batch for batch in self._unstarted if not batch.keys.isdisjoint(keys)]
        # Commands on other keys do not join scripts, for which they would have to wait.
        uses_lua = transaction.uses_lua
        targets = sharing or [one for one in self._unstarted[-2:] if one.uses_lua == uses_lua][-1:]
        if len(targets) == 1 and targets[0].has_room_for(transaction):
            targets[0].add(transaction)
        elif sharing:
            self._blocked.append(transaction)
        else:
            newest = OptimisticBatch(self, uses_lua)
            newest.add(transaction)
            self._unstarted.append(newest)
            self._on_unstarted()

    def start_batches(self) -> None:
        """Start all new batches."""
        batches, self._unstarted = self._unstarted, []
        for batch in batches:
            self._locked_keys |= batch.keys
        for batch in batches:
            batch.start()

    @property
    def has_unstarted(self) -> bool:
        return bool(self._unstarted)

    def on_batch_done(self, batch: OptimisticBatch, retry: Sequence[Transaction] = ()) -> None:
        """Unlock the keys of a batch, and add its deferred transactions, those in `retry` and the
        blocked ones."""
        self._locked_keys -= batch.keys
        blocked, self._blocked = self._blocked, deque()
        for transaction in batch.deferred:
            self._add_deferred(transaction)
        for transaction in (*retry, *blocked):
            self.add(transaction)

    def _add_deferred(self, transaction: Transaction) -> None:
        """Add a transaction whose scripts may have used keys that they did not declare."""
        try:
            check_script_keys(len(transaction.keys))
            batches = self._find_batches(transaction.keys)
        except CommandError as error:
            transaction.on_done(error)
        else:
            batches.add(transaction)
