"""Locks and leader elections on the replicated store, with leases and fencing tokens.

A client that wants the lock creates its own key under the lock's name, with a lease. The oldest key
holds the lock, and each other client watches the key before its own, so that no client is woken in
vain. The *token* is the revision at which the key was created: it grows from holder to holder. The
lease limits how long a dead holder blocks others; it cannot stop a slow holder from continuing. So
the resource that the lock protects must refuse a token smaller than one it has seen (Gray and
Cheriton, "Leases", 1989; Burrows, "The Chubby lock service", 2006, section 2.4).

In a sharded store all keys of a lock are in one shard, so that their revisions can be compared: the
name is their hash tag. Where the store was sharded while locks were held, their keys are still
under the plain name, and new holders wait until these are gone.

    with Store("store") as store, FencedLock(store, "backup") as token:
        upload(..., token)
"""

from __future__ import annotations

from contextlib import suppress
from time import monotonic
from typing import Any

from engine.deprecation import keep_old_names
from engine.errors import ConnectionFailed, EngineError, NotFoundError, OutcomeUnknown, RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import Page, Text
from engine.kv.client.store import KeyValue, Lease, Store

RENEW_BELOW_SHARE = 2 / 3
"""A lease is renewed when less than this share of it is left."""
ABANDON_SECONDS = 10.0
"""Maximum time that `FencedLock.abandon` waits for the store."""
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


class FencedLock:
    """A named lock with a fencing token, for one thread. A context manager, whose value is the
    token.

    `ttl` in seconds is how long a dead holder blocks others, until lease expiry. A holder that
    needs the lock for longer calls `keep_alive` in between. `value` describes the holder to
    others, which read it with `holder`.
    """

    def __init__(self, store: Store, name: str, *, ttl: float = 10.0, value: Text = b"") -> None:
        self.store, self.name, self.ttl = store, name, ttl
        self.value = operations.as_bytes(value)
        self.token = 0
        """The fencing token; 0 while the lock is not held."""
        self._plain_prefix = f"{name}/".encode()
        """Prefix of the lock's keys in a store that is not sharded."""
        self._tagged_prefix = tagged_prefix(name)
        self._lease: Lease | None = None

    def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock and return the token. Raises NotAcquired after `timeout` seconds."""
        if self._lease is not None:
            raise RefusedError(f"The lock {self.name} is held here already: release it first.")
        deadline = None if timeout is None else monotonic() + timeout
        while True:
            granted = self.store.lease(self.ttl, key=self._tagged_prefix)
            sharded = self.store.is_sharded
            prefix = self._tagged_prefix if sharded else self._plain_prefix
            key = prefix + b"%016x" % granted.id
            # If the store is sharded later, the lease must be renewed in the shard of this key.
            self._lease, granted.key = granted, key
            try:
                self._join_queue(key, self._lease)
                token = self._wait_for_lock(prefix, key, self._lease, deadline)
                if sharded:
                    self._wait_for_plain_keys(self._lease, deadline)
                if self.store.is_sharded == sharded:
                    self.token = token
                    return token
            except LockLost:
                if self.store.is_sharded == sharded:
                    self.abandon()
                    raise
            except BaseException:
                self.abandon()
                raise
            self.abandon()  # the store was sharded meanwhile: the others are in another queue

    def _join_queue(self, key: bytes, lease: Lease) -> None:
        """Create this client's key, which puts it at the end of the queue."""
        try:
            self.store.put(key, self.value, lease=lease.id)
        except NotFoundError:
            raise LockLost(
                f"The lease of the lock {self.name} ended before the store responded: use a ttl of "
                f"more than {self.ttl:g} s."
            ) from None

    def _read_queue(self, prefix: bytes) -> Page:
        """Return the lock's keys with this prefix, which are in one shard. Their values are left
        out, so that all keys fit into the page."""
        request = operations.page(prefix, commands.prefix_end(prefix), flags=commands.KEYS_ONLY)
        page: Page = self.store.run(operations.in_shard_of(self._tagged_prefix, request))
        return page

    def _wait_for_lock(
        self, prefix: bytes, key: bytes, lease: Lease, deadline: float | None
    ) -> int:
        while True:
            page = self._read_queue(prefix)
            queue = sorted(page.found, key=lambda entry: entry.created)
            keys = [entry.key for entry in queue]
            if key not in keys:
                raise LockLost(f"The lease of {self.name} ended during the wait for the lock.")
            if key == keys[0]:
                self._renew_if_needed(lease)
                return queue[0].created
            predecessor = keys[keys.index(key) - 1]
            self._wait_for_predecessor(predecessor, page.revision, lease, deadline)

    def _wait_for_plain_keys(self, lease: Lease, deadline: float | None) -> None:
        """Wait for the holders from before the store was sharded."""
        while self._plain_prefix != self._tagged_prefix:
            page = self.store.page(self._plain_prefix, commands.prefix_end(self._plain_prefix))
            if not page.found:
                return
            first = min(page.found, key=lambda entry: entry.created)
            self._wait_for_predecessor(first.key, first.modified, lease, deadline)

    def _wait_for_predecessor(
        self, predecessor: bytes, revision: int, lease: Lease, deadline: float | None
    ) -> None:
        """Wait until the key before this client's key is deleted."""
        with self.store.watch(predecessor, after=revision) as events:
            while True:
                now = monotonic()
                if deadline is not None and now >= deadline:
                    raise NotAcquired(
                        f"The lock {self.name} is held by {self._describe_holder(lease)}."
                    )
                seconds = self.ttl * (1 - RENEW_BELOW_SHARE)
                if deadline is not None:
                    seconds = min(seconds, deadline - now)
                event = events.wait(seconds)
                if event is not None and event.deleted:
                    return
                self._renew_if_needed(lease)

    def _describe_holder(self, own: Lease) -> str:
        """Return the value and the token of the holder for a message, if they are known."""
        with suppress(EngineError):
            found = self.holder(HOLDER_SECONDS)
            if found is not None and found.value and found.key != own.key:
                return f"{found.value[:200].decode(errors='replace')!r} with token {found.created}"
        return "others"

    def _renew_if_needed(self, lease: Lease) -> None:
        """Renew the lease if too little of it is left."""
        if lease.expires_at - monotonic() < self.ttl * RENEW_BELOW_SHARE:
            self._renew(lease)

    def _renew(self, lease: Lease) -> None:
        """Renew the lease before it ends; after that another client may hold the lock."""
        left = max(lease.expires_at - monotonic(), self.ttl * (1 - RENEW_BELOW_SHARE))
        try:
            self._keep_alive(lease, left)
        except (ConnectionFailed, OutcomeUnknown) as error:
            raise LockLost(f"The lock {self.name} could not be kept: {error}") from None

    def _keep_alive(self, lease: Lease, seconds: float) -> None:
        try:
            lease.keep_alive(seconds)
        except NotFoundError:
            raise LockLost(f"The lease of the lock {self.name} has ended.") from None

    def _held_lease(self) -> Lease:
        if self._lease is None:
            raise RefusedError(f"The lock {self.name} is not held here.")
        return self._lease

    @property
    def until(self) -> float:
        """The `time.monotonic` time until which the lease lasts at least. Raises RefusedError if
        not held."""
        return self._held_lease().expires_at

    def keep_alive(self) -> None:
        """Hold the lock for another `ttl` from now. Raises LockLost."""
        self._renew(self._held_lease())

    def renew(self, seconds: float) -> None:
        """Hold the lock for another `ttl`, and wait for the store no longer than `seconds`.

        Raises LockLost if the lease has ended. Raises ConnectionFailed or OutcomeUnknown if the
        store did not respond: the lock is held until the lease ends, and the call can be repeated.
        """
        self._keep_alive(self._held_lease(), seconds)

    def release(self) -> None:
        """Release the lock. Raises LockLost if the lease had ended, so that others may have held
        it."""
        lease, self._lease, self.token = self._lease, None, 0
        try:
            if lease is not None:
                lease.revoke()
        except NotFoundError:
            why = f"The lease of the lock {self.name} had ended before it was released."
            raise LockLost(why) from None

    def abandon(self) -> None:
        """Release the lock, or leave the queue, if the store responds soon; otherwise the lease
        expires."""
        lease, self._lease, self.token = self._lease, None, 0
        if lease is not None:
            left = max(lease.expires_at - monotonic(), 0.0)
            with suppress(EngineError):
                lease.revoke(min(left, ABANDON_SECONDS))

    def holder(self, timeout: float | None = None) -> KeyValue | None:
        """Return the holder's key with its value, and the token as `created`; None if the lock is
        free. `timeout` replaces that of the store."""
        plain, tagged = self._plain_prefix, self._tagged_prefix
        page: Page = self.store.run(operations.page(plain, commands.prefix_end(plain)), timeout)
        if not page.found and self.store.is_sharded:
            request = operations.page(tagged, commands.prefix_end(tagged))
            page = self.store.run(operations.in_shard_of(tagged, request), timeout)
        return min(page.found, key=lambda entry: entry.created, default=None)

    def __enter__(self) -> int:
        return self.acquire()

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        try:
            self.release()
        except LockLost:
            if error is None:
                raise


class Election(FencedLock):
    """Leader election: the same as a lock, with the usual names."""

    def campaign(self, timeout: float | None = None) -> int:
        """Wait until elected, and return the token, which is greater than that of every earlier
        leader."""
        return self.acquire(timeout)

    def resign(self) -> None:
        """Give up leadership."""
        self.release()

    def leader(self) -> bytes | None:
        """Return the leader's value; None without a leader."""
        entry = self.holder()
        return None if entry is None else entry.value


keep_old_names(__name__)
