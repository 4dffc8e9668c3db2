"""Locks and leader elections on the replicated store, with leases and fencing tokens.
`engine.kv.locks.fenced_protocol` describes how they work.

    with Store("store") as store, FencedLock(store, "backup") as token:
        upload(..., token)
"""

from __future__ import annotations

from typing import Any

from engine.deprecation import keep_old_names
from engine.errors import EngineError
from engine.kv.client.store import KeyValue, Store
from engine.kv.locks.fenced_protocol import (
    ABANDON_SECONDS,
    HOLDER_SECONDS,
    RENEW_BELOW_SHARE,
    AwaitDeletion,
    LockLost,
    LockProtocol,
    NotAcquired,
    Run,
    Steps,
    T,
    tagged_prefix,
)

__all__ = [
    "ABANDON_SECONDS",
    "HOLDER_SECONDS",
    "RENEW_BELOW_SHARE",
    "Election",
    "FencedLock",
    "LockLost",
    "NotAcquired",
    "tagged_prefix",
]


class FencedLock(LockProtocol[Store]):
    """A named lock with a fencing token. A context manager, whose value is the token.

    `ttl` in seconds is how long a dead holder blocks others, until lease expiry. A holder that
    needs the lock for longer calls `keep_alive` in between. `value` describes the holder to
    others, which read it with `holder`.

    Any thread may renew or release it, but each contender needs an object of its own. A forked
    child does not hold the lock of its parent, and leaves it alone at the end of a `with` block.
    """

    def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock and return the token. Raises NotAcquired after `timeout` seconds."""
        claim = self._new_claim()
        try:
            return self._run(self._acquire(claim, timeout))
        except BaseException:
            self._run(self._abandon(claim))
            raise

    def keep_alive(self) -> None:
        """Hold the lock for another `ttl` from now. Raises LockLost."""
        self._run(self._keep_alive(self._held_claim()))

    def renew(self, seconds: float) -> None:
        """Hold the lock for another `ttl`, and wait for the store no longer than `seconds`.

        Raises LockLost if the lease has ended. Raises ConnectionFailed or OutcomeUnknown if the
        store did not respond: the lock is held until the lease ends, and the call can be repeated.
        """
        self._run(self._renew(self._held_claim(), seconds))

    def release(self) -> None:
        """Release the lock. Raises LockLost if the lease had ended, so that others may have held
        it."""
        self._run(self._release())

    def abandon(self) -> None:
        """Release the lock, or leave the queue, if the store responds soon; otherwise the lease
        expires."""
        self._run(self._abandon())

    def holder(self, timeout: float | None = None) -> KeyValue | None:
        """Return the holder's key with its value, and the token as `created`; None if the lock is
        free. `timeout` replaces that of the store."""
        return self._run(self._holder(timeout))

    def __enter__(self) -> int:
        return self.acquire()

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        self._run(self._leave_block(error is not None))

    def _run(self, steps: Steps[T]) -> T:
        try:
            step = next(steps)
            while True:
                try:
                    result = self.store.run(*step) if isinstance(step, Run) else self._await(step)
                except EngineError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(result)
        except StopIteration as stop:
            value: T = stop.value
            return value

    def _await(self, step: AwaitDeletion) -> int | None:
        with self.store.watch(step.key, after=step.after) as watch:
            event = watch.wait(step.seconds)
            return None if event is not None and event.deleted else watch.after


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
