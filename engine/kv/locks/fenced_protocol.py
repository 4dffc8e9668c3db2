"""Protocol of the locks on the replicated store, without I/O: `fenced` and `fenced_aio` run it.

A client that wants the lock creates its own key under the lock's name, with a lease (`lock_keys`).
The oldest key holds the lock, and each other client reads and watches only the key ahead of its own
(`lock_queue`). The *token* is the revision at which the key was created: it grows from holder to
holder. The lease limits how long a dead holder blocks others; it cannot stop a slow holder from
continuing. So the resource that the lock protects must refuse a token smaller than one it has seen
(Gray and Cheriton, "Leases", 1989; Burrows, "The Chubby lock service", 2006, section 2.4).

In a sharded store all keys of a lock are in one shard, so that their revisions can be compared: the
name is their hash tag. Where the store was sharded while locks were held, their *old keys* are
still under the plain name, in any shard, and new holders wait until these are gone. The group of
the lock's shard lists them (`engine.shards.group.old_locks`); if it cannot, all shards are read.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutinefunction
from math import inf
from time import monotonic
from typing import Protocol

from engine.arguments import as_flag, as_seconds, invalid_argument
from engine.errors import ConnectionFailed, EngineError, NotFoundError, OutcomeUnknown, RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import KeyValue, Page, Text, in_shard_of
from engine.kv.locks.lock_keys import is_lock_key, lock_key, tagged_prefix
from engine.kv.locks.lock_queue import KeyRemoved, LockQueue, Place, SeenKey
from engine.kv.locks.steps import AwaitDeletion, Run, Steps
from engine.kv.state.event_history import Compacted
from engine.runtime.forks import process_identity
from engine.sansio import SECOND, to_nanos

RENEW_BELOW_SHARE = 2 / 3
"""A lock's lease is renewed when less than this fraction of its ttl is left."""
LOST_BELOW_SHARE = 1 / 6
"""A lock is reported as lost if renewals keep failing until only this fraction of its ttl is
left."""
RETRY_SECONDS = 0.05
"""Pause after a renewal that has failed."""
LEASES_MAX = 8
"""Number of leases that one `acquire` tries, if the program's data has the keys that belong to
them."""
ABANDON_SECONDS = 10.0
"""Maximum time that `abandon` waits for the store."""
HOLDER_SECONDS = 5.0
"""Maximum time spent on looking up who holds the lock, for the message of NotAcquired after a
timeout."""
HOLDER_QUEUE_MAX = 30
"""Length of the longest queue whose holder that message names. Finding the holder reads the whole
queue, which a crowd of waiters that give up must not do."""


class LockLost(EngineError):
    """The lease ended, or the key was removed, before the lock was released: another client may
    hold the lock."""


class NotAcquired(RefusedError):
    """Other clients held the lock until the timeout; this client holds nothing."""

    exit_code = 5


class AnyStore(Protocol):
    """The attributes that `LockProtocol` reads from a `Store` or an `AsyncStore`, which need no
    I/O."""

    @property
    def is_sharded(self) -> object: ...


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
        for _ in range(LEASES_MAX):
            began = monotonic()
            grant = in_shard_of(self._tagged_prefix, operations.lease_grant(self.ttl))
            lease, seconds = yield Run(grant)
            sharded = self.store.is_sharded
            prefix = self._tagged_prefix if sharded else self._plain_prefix
            claim.key, claim.expires_at = lock_key(prefix, lease), began + seconds
            claim.lease, queue = lease, LockQueue(prefix, self._tagged_prefix)
            try:
                if (place := (yield from self._join_queue(queue, claim))) is not None:
                    yield from self._wait_for_turn(queue, place, claim, deadline)
                    while sharded and (old := (yield from self._find_old_key(None))):
                        yield from self._wait_for_deletion(old, claim, deadline)
                    yield from self._renew_if_needed(claim)
                    if self.store.is_sharded == sharded:
                        break
            except LockLost:
                if self.store.is_sharded == sharded:
                    raise
            # The key is in use, or the store was sharded and has another queue.
            yield from self._revoke_soon(claim)
        else:
            raise RefusedError(
                f"The lock {self.name} would overwrite the key {claim.key.decode()}: give the lock "
                "a name that is no prefix of your keys."
            )
        if self._own_claim() is not claim:
            raise LockLost(f"The lock {self.name} was released during the wait for it.")
        claim.token = place.token
        return place.token

    def _join_queue(self, queue: LockQueue, claim: Claim) -> Steps[Place | None]:
        try:
            return (yield from queue.join(claim.lease, self.value))
        except NotFoundError:
            raise LockLost(
                f"The lease of the lock {self.name} ended before the store responded: use a ttl of "
                f"more than {self.ttl:g} s."
            ) from None

    def _wait_for_turn(
        self, queue: LockQueue, place: Place, claim: Claim, deadline: float | None
    ) -> Steps[None]:
        """Wait until this client's key is the oldest one."""
        try:
            ahead = yield from queue.first_ahead(place)
            while ahead is not None:
                yield from self._wait_for_deletion(ahead, claim, deadline)
                ahead = yield from queue.ahead(place)
        except KeyRemoved:
            why = f"The lease of {self.name} ended during the wait for the lock."
            raise LockLost(why) from None

    def _find_old_key(self, seconds: float | None) -> Steps[SeenKey | None]:
        """Look for clients that took or awaited this lock before the store was sharded. Return the
        oldest such key; None if none is left."""
        prefix = self._plain_prefix
        if prefix == self._tagged_prefix:
            return None
        listed = yield Run(in_shard_of(self._tagged_prefix, operations.old_lock_keys()), seconds)
        if listed is None:
            return (yield from LockQueue(prefix, None, seconds).oldest())
        found = []
        for key in listed:
            if key[:-16] == prefix:
                page: Page = yield Run(operations.page(key, None, 0, commands.KEYS_ONLY), seconds)
                found += [SeenKey(r, page.revision) for r in page.found if is_lock_key(prefix, r)]
        return min(found, key=lambda entry: entry.row.created, default=None)

    def _wait_for_deletion(
        self, ahead: SeenKey, claim: Claim, deadline: float | None
    ) -> Steps[None]:
        """Wait until the key of the client `ahead` changes. Also return if the history no longer
        has the events since it was read. In both cases the caller must check the queue again. Keep
        this client's lease alive meanwhile. Raises NotAcquired at `deadline`."""
        revision: int | None = ahead.revision
        while revision is not None:
            seconds = self.ttl * (1 - RENEW_BELOW_SHARE)
            if deadline is not None:
                if monotonic() >= deadline:
                    holder = yield from self._describe_holder(claim)
                    raise NotAcquired(f"The lock {self.name} is held by {holder}.")
                seconds = min(seconds, deadline - monotonic())
            try:
                revision = yield AwaitDeletion(ahead.row.key, revision, seconds)
            except Compacted:
                revision = None
            yield from self._renew_if_needed(claim)

    def _describe_holder(self, own: Claim) -> Steps[str]:
        """Describe the current holder by its value and token, for an error message. Return "others"
        if the queue is long, or the holder cannot be read, has no value, or is the caller's `own`
        attempt."""
        with suppress(EngineError):
            found = yield from self._holder(HOLDER_SECONDS, HOLDER_QUEUE_MAX)
            if found is not None and found.value and found.key != own.key:
                return f"{found.value[:200].decode(errors='replace')!r} with token {found.created}"
        return "others"

    def _holder(self, seconds: float | None, keys_max: float = inf) -> Steps[KeyValue | None]:
        while (first := (yield from self._first_key(seconds, keys_max))) is not None:
            if found := (yield from self._read_key(first.row.key, first.row.lease, seconds)):
                return found
        return None

    def _first_key(self, seconds: float | None, keys_max: float) -> Steps[SeenKey | None]:
        shard = self._tagged_prefix
        if not self.store.is_sharded:  # as far as is known before a response
            first = yield from LockQueue(self._plain_prefix, shard, seconds).oldest(keys_max)
        if self.store.is_sharded:
            old = yield from self._find_old_key(seconds)
            first = old or (yield from LockQueue(shard, shard, seconds).oldest(keys_max))
        return first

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
