"""Protocol of the locks on the replicated store, without I/O: `fenced` and `fenced_aio` run it.

A client that wants the lock creates its own key under the lock's name, with a lease. The oldest key
holds the lock, and each other client watches the key before its own, so that no client is woken in
vain. The *token* is the revision at which the key was created: it grows from holder to holder. The
lease limits how long a dead holder blocks others; it cannot stop a slow holder from continuing. So
the resource that the lock protects must refuse a token smaller than one it has seen (Gray and
Cheriton, "Leases", 1989; Burrows, "The Chubby lock service", 2006, section 2.4).

In a sharded store all keys of a lock are in one shard, so that their revisions can be compared: the
name is their hash tag. Where the store was sharded while locks were held, their *old keys* are
still under the plain name, in any shard, and new holders wait until these are gone. The group of
the lock's shard lists them (`engine.shards.group.old_locks`); if it cannot, all shards are read.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import suppress
from time import monotonic
from typing import Any, Generic, Protocol, TypeVar

from engine.errors import ConnectionFailed, EngineError, NotFoundError, OutcomeUnknown, RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import KeyValue, Page, PreparedRequest, Text, in_shard_of
from engine.kv.state.event_history import Compacted
from engine.record import Record
from engine.runtime.forks import process_identity
from engine.sansio import SECOND, to_nanos

RENEW_BELOW_SHARE = 2 / 3
"""A lease is renewed when less than this share of it is left."""
ABANDON_SECONDS = 10.0
"""Maximum time that `abandon` waits for the store."""
HOLDER_SECONDS = 5.0
"""Maximum time that the error of a timeout waits for the holder's value."""


def tagged_prefix(name: str) -> bytes:
    """Return the prefix of a lock's keys in a sharded store: the name is the hash tag, unless it
    contains one."""
    begin = name.find("{")
    has_tag = begin >= 0 and name.find("}", begin) > begin + 1
    tag = f"/{name}" if name[:1] in ("", "}") else name  # an empty tag would not count
    return (f"{name}/" if has_tag else f"{{{tag}}}/").encode()


class LockLost(EngineError):
    """The lease ended before the lock was released: another client may hold the lock."""


class NotAcquired(RefusedError):
    """Other clients held the lock until the timeout; this client holds nothing."""

    exit_code = 5


class Run(Record):
    """Step that runs a request, within `seconds` or the timeout of the store."""

    request: PreparedRequest
    seconds: float | None = None


class AwaitDeletion(Record):
    """Step that watches a key after a revision for at most `seconds`. Its result is None if the key
    was deleted, and otherwise the revision after which to go on."""

    key: bytes
    after: int
    seconds: float


class AnyStore(Protocol):
    """Part of `Store` and `AsyncStore` that needs no I/O."""

    @property
    def is_sharded(self) -> bool: ...


T = TypeVar("T")
S = TypeVar("S", bound=AnyStore)
Steps = Generator[Run | AwaitDeletion, Any, T]
"""Operation of a lock. It is sent the result of each step, or thrown its EngineError."""


class Claim:
    """Place of one process in the queue of a lock; it holds the lock once it has a `token`."""

    def __init__(self) -> None:
        self.process = process_identity()
        self.lease = self.token = 0
        self.key = b""
        self.expires_at = 0.0
        """Earliest end of the lease by the local clock."""


class LockProtocol(Generic[S]):
    """State of a lock, and its operations as steps. Threads or tasks may share it, but only one of
    them can hold or await it. A forked child does not inherit the hold of its parent."""

    def __init__(self, store: S, name: str, *, ttl: float = 10.0, value: Text = b"") -> None:
        self.store, self.name, self.ttl = store, name, ttl
        self.value = operations.as_bytes(value)
        self._plain_prefix = f"{name}/".encode()
        """Prefix of the lock's keys in a store that is not sharded."""
        self._tagged_prefix = tagged_prefix(name)
        self._claims: dict[int, Claim] = {}
        """Claims of this process and of its ancestors."""

    @property
    def token(self) -> int:
        """The fencing token; 0 while the lock is not held."""
        claim = self._own_claim()
        return 0 if claim is None else claim.token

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
        """Remove and return the claim of this process, unless it is another one than `only`."""
        is_other = only is not None and self._own_claim() is not only
        return None if is_other else self._claims.pop(process_identity(), None)

    # --- acquiring --------------------------------------------------------------------------------

    def _acquire(self, claim: Claim, timeout: float | None) -> Steps[int]:
        """Wait for the lock. After any exception the caller runs `_abandon`."""
        deadline = None if timeout is None else monotonic() + to_nanos(timeout) / SECOND
        while True:
            began = monotonic()
            grant = in_shard_of(self._tagged_prefix, operations.lease_grant(self.ttl))
            lease, seconds = yield Run(grant)
            sharded = self.store.is_sharded
            prefix = self._tagged_prefix if sharded else self._plain_prefix
            claim.key, claim.expires_at = prefix + b"%016x" % lease, began + seconds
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

    def _read_prefix(self, prefix: bytes, flags: int, seconds: float | None) -> Steps[Page]:
        """Read the strings with a prefix that are in the lock's shard."""
        request = operations.page(prefix, commands.prefix_end(prefix), flags=flags)
        page: Page = yield Run(in_shard_of(self._tagged_prefix, request), seconds)
        return page._replace(found=tuple([row for row in page.found if row.kind == "string"]))

    def _wait_for_turn(self, prefix: bytes, claim: Claim, deadline: float | None) -> Steps[int]:
        """Wait until this client's key is the oldest one, and return its token."""
        while True:
            # Without values, all keys fit into the page.
            page = yield from self._read_prefix(prefix, commands.KEYS_ONLY, None)
            queue = sorted(page.found, key=lambda entry: entry.created)
            keys = [entry.key for entry in queue]
            if claim.key not in keys:
                raise LockLost(f"The lease of {self.name} ended during the wait for the lock.")
            if claim.key == keys[0]:
                return queue[0].created
            predecessor = keys[keys.index(claim.key) - 1]
            yield from self._wait_for_deletion(predecessor, page.revision, claim, deadline)

    def _find_old_key(self, seconds: float | None) -> Steps[tuple[KeyValue, int] | None]:
        """Return the first key from before the store was sharded and the revision at which it was
        read, or None if none is left."""
        prefix = self._plain_prefix
        if prefix == self._tagged_prefix:
            return None
        listed = yield Run(in_shard_of(self._tagged_prefix, operations.old_lock_keys()), seconds)
        ranges: list[tuple[bytes, bytes | None]] = [(prefix, commands.prefix_end(prefix))]
        if listed is not None:
            ranges = [(key, None) for key in listed if key.startswith(prefix)]
        found = []
        for start, end in ranges:
            page: Page = yield Run(operations.page(start, end), seconds)
            found += [(entry, page.revision) for entry in page.found if entry.kind == "string"]
        return min(found, key=lambda row: row[0].created, default=None)

    def _wait_for_deletion(
        self, key: bytes, revision: int | None, claim: Claim, deadline: float | None
    ) -> Steps[None]:
        """Wait until a key may have been deleted, and keep this client's lease alive."""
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
        """Return the value and the token of the holder for a message, if they are known."""
        with suppress(EngineError):
            found = yield from self._holder(HOLDER_SECONDS)
            if found is not None and found.value and found.key != own.key:
                return f"{found.value[:200].decode(errors='replace')!r} with token {found.created}"
        return "others"

    def _holder(self, seconds: float | None) -> Steps[KeyValue | None]:
        if not self.store.is_sharded:  # as far as is known before a response
            page = yield from self._read_prefix(self._plain_prefix, 0, seconds)
        if self.store.is_sharded:
            if old := (yield from self._find_old_key(seconds)):
                return old[0]
            page = yield from self._read_prefix(self._tagged_prefix, 0, seconds)
        return min(page.found, key=lambda entry: entry.created, default=None)

    # --- the lease --------------------------------------------------------------------------------

    def _renew_if_needed(self, claim: Claim) -> Steps[None]:
        if claim.expires_at - monotonic() <= self.ttl * RENEW_BELOW_SHARE:
            yield from self._keep_alive(claim)

    def _keep_alive(self, claim: Claim, margin: float = 0.0) -> Steps[None]:
        """Renew the lease at least `margin` seconds before it ends, or raise LockLost."""
        left = max(claim.expires_at - monotonic(), self.ttl * (1 - RENEW_BELOW_SHARE))
        try:
            yield from self._renew(claim, left - margin)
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
        claim.expires_at = began + left

    def _release(self) -> Steps[None]:
        claim = self._take_claim()
        if claim is None:
            self._refuse_inherited()
        elif claim.lease:
            try:
                yield Run(in_shard_of(claim.key, operations.lease_revoke(claim.lease)))
            except NotFoundError:
                why = f"The lease of the lock {self.name} had ended before it was released."
                raise LockLost(why) from None

    def _leave_block(self, has_failed: bool) -> Steps[None]:
        """Release the lock at the end of a `with` block, whose own exception takes precedence."""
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
