"""Protocol of the locks on the replicated store, without I/O: `fenced` and `fenced_aio` run it.

A client that wants the lock creates its own key under the lock's name, with a lease (`lock_keys`).
The oldest key holds the lock, and each other client watches the key before its own, so that no
client is woken in vain. The *token* is the revision at which the key was created: it grows from
holder to holder. The lease limits how long a dead holder blocks others; it cannot stop a slow
holder from continuing. So the resource that the lock protects must refuse a token smaller than one
it has seen (Gray and Cheriton, "Leases", 1989; Burrows, "The Chubby lock service", 2006, section
2.4).

In a sharded store all keys of a lock are in one shard, so that their revisions can be compared: the
name is their hash tag. Where the store was sharded while locks were held, their *old keys* are
still under the plain name, in any shard, and new holders wait until these are gone. The group of
the lock's shard lists them (`engine.shards.group.old_locks`); if it cannot, all shards are read.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import suppress
from inspect import iscoroutinefunction
from time import monotonic
from typing import Any, Protocol

from engine.arguments import as_flag, as_seconds, invalid_argument
from engine.errors import ConnectionFailed, EngineError, NotFoundError, OutcomeUnknown, RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import KeyValue, Page, PreparedRequest, Text, in_shard_of
from engine.kv.locks.lock_keys import is_lock_key, lock_key, lowest_lease_after, tagged_prefix
from engine.kv.state.event_history import Compacted
from engine.record import Record
from engine.runtime.forks import process_identity
from engine.sansio import SECOND, to_nanos

RENEW_BELOW_SHARE = 2 / 3
"""A lock's lease is renewed when less than this fraction of its ttl is left."""
LOST_BELOW_SHARE = 1 / 6
"""A lock is reported as lost if renewals keep failing until only this fraction of its ttl is
left."""
RETRY_SECONDS = 0.05
"""Pause after a renewal that has failed."""
PAGE_KEYS = 1000
"""Number of keys that one request reads while the keys of a lock's queue are collected. Other keys
may share their prefix."""
ABANDON_SECONDS = 10.0
"""Maximum time that `abandon` waits for the store."""
HOLDER_SECONDS = 5.0
"""Maximum time spent on looking up who holds the lock, for the message of NotAcquired after a
timeout."""


class LockLost(EngineError):
    """The lease ended, or the key was removed, before the lock was released: another client may
    hold the lock."""


class NotAcquired(RefusedError):
    """Other clients held the lock until the timeout; this client holds nothing."""

    exit_code = 5


class Run(Record):
    """Instruction from the lock protocol to its driver: run `request`, with `seconds` as its
    timeout, or with None the store's timeout."""

    request: PreparedRequest
    seconds: float | None = None


class AwaitDeletion(Record):
    """Instruction from the lock protocol to its driver: watch `key` after the revision `after`, for
    at most `seconds`. The result is None if the key has changed, and otherwise the revision from
    which to keep watching."""

    key: bytes
    after: int
    seconds: float


class AnyStore(Protocol):
    """The attributes that `LockProtocol` reads from a `Store` or an `AsyncStore`, which need no
    I/O."""

    @property
    def is_sharded(self) -> object: ...


type Steps[T] = Generator[Run | AwaitDeletion, Any, T]
"""Type of a generator that implements an operation of a lock without I/O. It yields `Run` and
`AwaitDeletion` instructions. The driver sends back each result, or throws the EngineError into it.
"""


class Claim:
    """One process's attempt to get a lock: its lease, and its key in the lock's queue. The process
    holds the lock once `token` is set."""

    def __init__(self) -> None:
        self.process = process_identity()
        self.lease = self.token = 0
        self.key = b""
        self.expires_at = 0.0
        """Earliest end of the lease by the local clock."""
        self.loss: LockLost | None = None
        """Error to raise after a renewal has found that the lock is lost, or may soon be; otherwise
        None."""
        self.has_ended = False
        """True once the store has confirmed that the lock is lost, so that renewals stop."""
        self.on_loss: list[Callable[[], object]] = []


class Queue(Record):
    """Keys of the clients that hold or await a lock, oldest first and without their values.
    `revision` is that of the first page that was read."""

    keys: list[KeyValue]
    revision: int


def _name_text(name: object) -> str:
    """Return the name of a lock as text; it may be a number or a path too."""
    if name is not None and not isinstance(name, bytes | bytearray):
        with suppress(UnicodeEncodeError):
            return f"{name}".encode().decode()
    raise invalid_argument("name", "text", name)


class LockProtocol[S: AnyStore]:
    """State and logic of a lock, shared by `FencedLock` and `AsyncFencedLock`. Its operations are
    generators that leave the I/O to those subclasses.

    Threads or tasks may share the object, but only one of them at a time can hold or await the
    lock. A forked child does not hold the lock of its parent.
    """

    __unreleased: Claim | None = None

    def __init__(
        self,
        store: S,
        name: str,
        *,
        ttl: float = 10.0,
        value: Text = b"",
        auto_renew: bool = True,
        on_lost: Callable[[LockLost], object] | None = None,
    ) -> None:
        if on_lost is not None and (not callable(on_lost) or iscoroutinefunction(on_lost)):
            raise invalid_argument("on_lost", "a plain function", on_lost)
        self.store, self.name, self.ttl = store, name, as_seconds(ttl, "ttl")
        self.value = operations.as_bytes(value)
        # Two underscores keep these names from clashing with those of users' subclasses.
        self.__auto_renew, self.__on_lost = as_flag(auto_renew, "auto_renew"), on_lost
        self._plain_prefix = f"{_name_text(name)}/".encode()
        """Prefix of the lock's keys in a store that is not sharded."""
        self._tagged_prefix = tagged_prefix(name if isinstance(name, str) else _name_text(name))
        self._claims: dict[int, Claim] = {}
        """Current attempt to get or hold the lock, by process identity. After a fork it also has
        the parent's, which the child must not use."""

    @property
    def token(self) -> int:
        """The fencing token; 0 while the lock is not held, and in a forked child."""
        claim = self._own_claim()
        return 0 if claim is None else claim.token

    def check_held(self) -> None:
        """Raise LockLost if the lock is lost, or may be: a renewal has failed, or the lease has run
        out by the local clock. It sends no request. Raises RefusedError if not held."""
        claim = self._held_claim()
        if claim.loss is not None:
            raise claim.loss.with_traceback(None)
        if monotonic() >= claim.expires_at:
            raise LockLost(f"The lease of the lock {self.name} was not renewed in time.")

    @property
    def until(self) -> float:
        """The `time.monotonic` time until which the lease lasts at least. Raises RefusedError if
        not held."""
        return self._held_claim().expires_at

    # --- claims -----------------------------------------------------------------------------------

    def _own_claim(self) -> Claim | None:
        return self._claims.get(process_identity())

    def _new_claim(self) -> Claim:
        claim = Claim()
        if self._claims.setdefault(claim.process, claim) is not claim:
            raise RefusedError(
                f"The lock {self.name} is held here already, or awaited: release it first, or use "
                "one lock object for each thread or task."
            )
        return claim

    def _held_claim(self) -> Claim:
        claim = self._own_claim()
        if claim is None or not claim.token:
            self._refuse_inherited()
            raise RefusedError(f"The lock {self.name} is not held here.")
        return claim

    def _refuse_inherited(self) -> None:
        if any(process != process_identity() for process in [*self._claims]):
            raise RefusedError(
                f"The lock {self.name} is held by the parent process: a forked child cannot renew "
                "or release it."
            )

    def _take_claim(self, only: Claim | None = None) -> Claim | None:
        """Remove and return the record of this process's attempt to get or hold the lock, if any.
        If `only` is given and the current attempt is a different one, change nothing and return
        None."""
        if only is not None and self._own_claim() is not only:
            return None
        return self._claims.pop(process_identity(), None)

    # --- acquiring --------------------------------------------------------------------------------

    def _acquire(self, claim: Claim, timeout: float | None) -> Steps[int]:
        """Join the lock's queue, wait until this client is first, and return the fencing token.
        After any exception, the caller must run `_abandon`."""
        deadline = None if timeout is None else monotonic() + to_nanos(timeout) / SECOND
        yield from self.__repeat_release()
        while True:
            began = monotonic()
            grant = in_shard_of(self._tagged_prefix, operations.lease_grant(self.ttl))
            lease, seconds = yield Run(grant)
            sharded = self.store.is_sharded
            prefix = self._tagged_prefix if sharded else self._plain_prefix
            claim.key, claim.expires_at = lock_key(prefix, lease), began + seconds
            claim.lease = lease
            try:
                yield from self._join_queue(claim)
                token = yield from self._wait_for_turn(prefix, claim, deadline)
                while sharded and (old := (yield from self._find_old_key(None))):
                    yield from self._wait_for_deletion(old[0].key, old[1], claim, deadline)
                yield from self._renew_if_needed(claim)
                if self.store.is_sharded == sharded:
                    break
            except LockLost:
                if self.store.is_sharded == sharded:
                    raise
            yield from self._revoke_soon(claim)  # the store was sharded: there is another queue
        if self._own_claim() is not claim:
            raise LockLost(f"The lock {self.name} was released during the wait for it.")
        claim.token = token
        return token

    def _join_queue(self, claim: Claim) -> Steps[None]:
        """Create this client's key, which puts it at the end of the queue."""
        try:
            yield Run(operations.put(claim.key, self.value, claim.lease))
        except NotFoundError:
            raise LockLost(
                f"The lease of the lock {self.name} ended before the store responded: use a ttl of "
                f"more than {self.ttl:g} s."
            ) from None

    def _read_queue(
        self, prefix: bytes, shard: bytes | None, seconds: float | None
    ) -> Steps[Queue]:
        """Read the keys of all clients that hold or await the lock, under `prefix`. Only the shard
        of the key `shard` is read, or with None all shards.

        The pages are read at different moments, but no key that exists throughout is missed.
        """
        start: bytes | None = lock_key(prefix, 1)
        end, found, revisions = lock_key(prefix, commands.INTEGER_MAX + 1), [], []
        while start is not None:
            request = operations.page(start, end, PAGE_KEYS, commands.KEYS_ONLY)
            page: Page = yield Run(in_shard_of(shard, request), seconds)
            found += [row for row in page.found if is_lock_key(prefix, row)]
            revisions.append(page.revision)
            if not page.more:
                break
            start = yield from self._next_possible_key(prefix, page.found[-1].key, shard, seconds)
        return Queue(sorted(found, key=lambda row: row.created), revisions[0])

    def _next_possible_key(
        self, prefix: bytes, last: bytes, shard: bytes | None, seconds: float | None
    ) -> Steps[bytes | None]:
        """Return the key after `last` at which to continue the search for the keys of the lock's
        holder and waiters, or None if there can be no more. Each such key is `prefix` plus a lease
        id. So listing the leases lets the search skip the program's own keys with the same prefix,
        of which there may be millions."""
        lowest = min(lowest_lease_after(prefix, last), commands.INTEGER_MAX - commands.AFTER_ID)
        request = operations.leases_after(max(0, lowest - 1))
        leases, more = yield Run(in_shard_of(shard, request), seconds)
        if not leases and more is None:
            return None
        return max(commands.next_key(last), lock_key(prefix, leases[0].id if leases else more))

    def _wait_for_turn(self, prefix: bytes, claim: Claim, deadline: float | None) -> Steps[int]:
        """Wait until this client's key is the oldest one, and return its token."""
        while True:
            queue = yield from self._read_queue(prefix, self._tagged_prefix, None)
            keys = [entry.key for entry in queue.keys]
            if claim.key not in keys:
                raise LockLost(f"The lease of {self.name} ended during the wait for the lock.")
            if claim.key == keys[0]:
                return queue.keys[0].created
            predecessor = keys[keys.index(claim.key) - 1]
            yield from self._wait_for_deletion(predecessor, queue.revision, claim, deadline)

    def _find_old_key(self, seconds: float | None) -> Steps[tuple[KeyValue, int] | None]:
        """Look for clients that took or awaited this lock before the store was sharded. Return the
        oldest such key, without its value, and the revision at which it was read; None if none is
        left."""
        prefix = self._plain_prefix
        if prefix == self._tagged_prefix:
            return None
        listed = yield Run(in_shard_of(self._tagged_prefix, operations.old_lock_keys()), seconds)
        if listed is None:
            queue = yield from self._read_queue(prefix, None, seconds)
            return (queue.keys[0], queue.revision) if queue.keys else None
        found = []
        for key in listed:
            if key[:-16] == prefix:
                page: Page = yield Run(operations.page(key, None, 0, commands.KEYS_ONLY), seconds)
                found += [(row, page.revision) for row in page.found if is_lock_key(prefix, row)]
        return min(found, key=lambda row: row[0].created, default=None)

    def _wait_for_deletion(
        self, key: bytes, revision: int | None, claim: Claim, deadline: float | None
    ) -> Steps[None]:
        """Wait until `key`, that of the client ahead in the lock's queue, changes after `revision`.
        Also return if the history no longer has the events since then. In both cases the caller
        must check the queue again. Keep this client's lease alive meanwhile. Raises NotAcquired at
        `deadline`."""
        while revision is not None:
            seconds = self.ttl * (1 - RENEW_BELOW_SHARE)
            if deadline is not None:
                if monotonic() >= deadline:
                    holder = yield from self._describe_holder(claim)
                    raise NotAcquired(f"The lock {self.name} is held by {holder}.")
                seconds = min(seconds, deadline - monotonic())
            try:
                revision = yield AwaitDeletion(key, revision, seconds)
            except Compacted:
                revision = None
            yield from self._renew_if_needed(claim)

    def _describe_holder(self, own: Claim) -> Steps[str]:
        """Describe the current holder by its value and token, for an error message. Return "others"
        if the holder cannot be read, has no value, or is the caller's `own` attempt."""
        with suppress(EngineError):
            found = yield from self._holder(HOLDER_SECONDS)
            if found is not None and found.value and found.key != own.key:
                return f"{found.value[:200].decode(errors='replace')!r} with token {found.created}"
        return "others"

    def _holder(self, seconds: float | None) -> Steps[KeyValue | None]:
        while (first := (yield from self._first_key(seconds))) is not None:
            if (found := (yield from self._read_key(first.key, first.lease, seconds))) is not None:
                return found
        return None

    def _first_key(self, seconds: float | None) -> Steps[KeyValue | None]:
        if not self.store.is_sharded:  # as far as is known before a response
            queue = yield from self._read_queue(self._plain_prefix, self._tagged_prefix, seconds)
        if self.store.is_sharded:
            if old := (yield from self._find_old_key(seconds)):
                return old[0]
            queue = yield from self._read_queue(self._tagged_prefix, self._tagged_prefix, seconds)
        return queue.keys[0] if queue.keys else None

    def _read_key(self, key: bytes, lease: int, seconds: float | None) -> Steps[KeyValue | None]:
        """Read `key`, which belongs to a holder or waiter of the lock. Return None if it no longer
        exists with this `lease`."""
        page: Page = yield Run(operations.page(key, None), seconds)
        return next((row for row in page.found if row.lease == lease), None)

    # --- the lease --------------------------------------------------------------------------------

    def _renew_if_needed(self, claim: Claim) -> Steps[None]:
        if claim.expires_at - monotonic() <= self.ttl * RENEW_BELOW_SHARE:
            yield from self._keep_alive(claim)

    def _keep_alive(self, claim: Claim) -> Steps[None]:
        """Renew the lease before it ends, or raise LockLost."""
        left = max(claim.expires_at - monotonic(), self.ttl * (1 - RENEW_BELOW_SHARE))
        try:
            yield from self._renew(claim, left)
        except (ConnectionFailed, OutcomeUnknown) as error:
            raise LockLost(f"The lock {self.name} could not be kept: {error}") from None

    def _renew(self, claim: Claim, seconds: float) -> Steps[None]:
        began = monotonic()
        try:
            # If the store was sharded since the grant, the lease is in the shard of the key.
            request = in_shard_of(claim.key, operations.lease_keep_alive(claim.lease))
            left = yield Run(request, seconds)
        except NotFoundError:
            raise LockLost(f"The lease of the lock {self.name} has ended.") from None
        left_to_wait = max(began + seconds - monotonic(), RETRY_SECONDS)
        if claim.token and not (yield from self._read_key(claim.key, claim.lease, left_to_wait)):
            raise self._key_removed_error(claim)
        claim.expires_at = began + left

    def _key_removed_error(self, claim: Claim) -> LockLost:
        return LockLost(
            f"The lock {self.name} was lost, because its key {claim.key.decode()} was deleted or "
            "overwritten: give the lock a name that is no prefix of the keys that you delete."
        )

    # --- renewals during a block ------------------------------------------------------------------

    def _renews_in_block(self) -> bool:
        return self.__auto_renew

    def _renew_in_block(self) -> Steps[float]:
        """Renew the lease if that is due, and return the seconds until the next call. This is one
        round of the automatic renewal during a `with` block.

        Renewals continue after a failure, since a lease does not expire while there is no leader.
        """
        claim = self._own_claim()  # the block may have released the lock, or taken it again
        if claim is None or not claim.token or claim.has_ended:
            return self.ttl * (1 - RENEW_BELOW_SHARE)
        if (seconds := claim.expires_at - self.ttl * RENEW_BELOW_SHARE - monotonic()) > 0:
            return seconds
        margin = self.ttl * LOST_BELOW_SHARE
        try:
            yield from self._renew(claim, max(claim.expires_at - margin - monotonic(), margin))
        except LockLost as error:
            claim.has_ended = True
            self._report_loss(claim, error)
        except EngineError as error:
            if claim.expires_at - monotonic() <= margin + RETRY_SECONDS:
                why = f"The lock {self.name} could not be kept: {error}"
                self._report_loss(claim, LockLost(why))
            return RETRY_SECONDS
        return 0.0

    def _report_loss(self, claim: Claim, error: LockLost) -> None:
        if claim.loss is None and self._own_claim() is claim:
            claim.loss = error
            for notify in claim.on_loss:
                notify()
            if self.__on_lost is not None:
                self.__on_lost(error)

    # --- releasing --------------------------------------------------------------------------------

    def _release(self) -> Steps[None]:
        claim = self._take_claim()
        if claim is None:
            self._refuse_inherited()
            yield from self.__repeat_release()
        elif claim.lease:
            try:
                deleted = yield Run(in_shard_of(claim.key, operations.lease_revoke(claim.lease)))
            except NotFoundError:
                why = f"The lease of the lock {self.name} had ended before it was released."
                raise LockLost(why) from None
            except ConnectionFailed, OutcomeUnknown:
                self.__unreleased = claim
                raise
            if claim.token and not deleted:
                raise self._key_removed_error(claim)

    def __repeat_release(self) -> Steps[None]:
        """If the last release failed because the store did not respond, revoke its lease now, since
        it may still block others."""
        claim = self.__unreleased
        if claim is not None and claim.process == process_identity():
            with suppress(NotFoundError):
                yield Run(in_shard_of(claim.key, operations.lease_revoke(claim.lease)))
            self.__unreleased = None

    def _leave_block(self, has_failed: bool) -> Steps[None]:
        """Release the lock at the end of a `with` block. If the block has raised an exception
        (`has_failed`), suppress LockLost so that it does not hide that exception."""
        try:
            if self._own_claim() is not None:
                yield from self._release()
        except LockLost:
            if not has_failed:
                raise

    def _abandon(self, only: Claim | None = None) -> Steps[None]:
        claim = self._take_claim(only) or only
        if claim is not None and claim.process == process_identity():  # a child may exit mid-wait
            yield from self._revoke_soon(claim)

    def _revoke_soon(self, claim: Claim) -> Steps[None]:
        """Revoke the lease if the store responds soon; otherwise it expires."""
        if claim.lease:
            left = min(max(claim.expires_at - monotonic(), 0.0), ABANDON_SECONDS)
            with suppress(EngineError):
                yield Run(in_shard_of(claim.key, operations.lease_revoke(claim.lease)), left)
