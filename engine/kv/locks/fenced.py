"""Locks and leader elections on the replicated store, with leases and fencing tokens.
`engine.kv.locks.fenced_protocol` describes how they work.

    with Store("store") as store, FencedLock(store, "backup") as token:
        upload(..., token)
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from engine.arguments import as_seconds
from engine.errors import EngineError
from engine.kv.client.store import KeyValue, Store
from engine.kv.locks.fenced_protocol import (
    ABANDON_SECONDS,
    HOLDER_SECONDS,
    RENEW_BELOW_SHARE,
    LockLost,
    LockProtocol,
    NotAcquired,
)
from engine.kv.locks.lock_keys import tagged_prefix
from engine.kv.locks.steps import AwaitDeletion, Run, Steps
from engine.runtime.forks import process_identity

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
    """Named lock that one client of a store holds at a time. A `with` block waits for the lock,
    gets its fencing token, and releases it at the end.

    The token is greater than that of every earlier holder. A slow holder can outlive its lease, so
    the protected resource must refuse a token that is smaller than one it has seen.

    * `ttl` is the duration of the lease in seconds: how long a dead holder blocks others.
    * `value` describes the holder to others, which read it with `holder`.
    * `auto_renew` lets a thread renew the lease during a `with` block. Set it to False, and call
      `keep_alive` yourself, if a holder that hangs should lose the lock.
    * `on_lost` is a function that the renewing thread calls with the error if the lock is lost.

    The thread renews after each third of `ttl`, but not while a C function holds the GIL. It
    reports a loss when a renewal finds one, or when renewals have failed until a sixth of the lease
    is left; `check_held` then raises LockLost. The thread goes on trying, since the block may still
    be at work. If the store returns in time, the lock is therefore held until the block ends: so
    leave the block after a loss.

    Any thread may renew or release the lock, but each contender needs an object of its own. A
    forked child does not hold the lock of its parent, and does not release it at the end of a
    `with` block.

    Each client that holds or awaits the lock has one key: `NAME/` and the id of its lease in 16 hex
    digits. No other key counts, so `users/1` does not block the lock `users`, nor does the lock
    `deploy/prod` block `deploy`. In a sharded store the key begins with `{NAME}/`, unless the name
    has a hash tag, so `a` and `{a}` are the same lock there.
    """

    __renewal: tuple[int, threading.Event] | None = None
    """Identity of the process whose thread renews the lease, and the event that stops that thread;
    None if there is no such thread."""

    def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock and return the token. Raises NotAcquired after `timeout` seconds.

        The lease is not renewed afterwards: use `renewing`, or call `keep_alive` within each `ttl`.
        """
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
        self._run(self._renew(self._held_claim(), as_seconds(seconds, "seconds")))

    @contextmanager
    def renewing(self) -> Iterator[None]:
        """Keep the held lock alive during a block. If that fails, `check_held` and the end of the
        block raise LockLost."""
        claim, has_started = self._held_claim(), self.__start_renewal()
        try:
            yield
        finally:
            if has_started:
                self.__stop_renewal()
        if claim.loss is not None and claim.process == process_identity():
            raise claim.loss

    def release(self) -> None:
        """Release the lock. Raises LockLost if the lease had ended, so that others may have held
        it.

        If the store does not respond, the lock stays held until its lease expires, or until the
        next `release` or `acquire` of this object.
        """
        self._run(self._release())

    def abandon(self) -> None:
        """Release the lock, or stop waiting for it, on a best-effort basis. If the store does not
        respond soon, give up without an error; the lease then expires by itself."""
        self._run(self._abandon())

    def holder(self, timeout: float | None = None) -> KeyValue | None:
        """Return the key of the current holder, or None if the lock is free. Its `value` describes
        the holder, and its `created` is the fencing token. `timeout` overrides the store's timeout.
        """
        return self._run(self._holder(timeout))

    def __enter__(self) -> int:
        token = self.acquire()
        try:
            if self._renews_in_block():
                self.__start_renewal()
        except BaseException:
            self.__stop_renewal()
            self._run(self._abandon())
            raise
        return token

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        self.__stop_renewal()
        self._run(self._leave_block(error is not None))

    def __start_renewal(self) -> bool:
        """Start the thread that renews the lease; return False if there is one already."""
        if self.__renewal is not None and self.__renewal[0] == process_identity():
            return False
        stopped = threading.Event()
        self.__renewal = process_identity(), stopped
        threading.Thread(None, self.__renew_until, "lock", (stopped,), daemon=True).start()
        return True

    def __stop_renewal(self) -> None:
        """Tell the renewing thread to stop, but do not wait for it: it may be blocked in a request,
        or be running `on_lost`."""
        renewal, self.__renewal = self.__renewal, None
        if renewal is not None and renewal[0] == process_identity():
            renewal[1].set()

    def __renew_until(self, stopped: threading.Event) -> None:
        seconds = 0.0
        while not stopped.wait(seconds):
            seconds = self._run(self._renew_in_block())

    def _run[T](self, steps: Steps[T]) -> T:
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
            return watch.after if watch.wait(step.seconds) is None else None


class Election(FencedLock):
    """Leader election among the processes of your own program, for work that only one may do.

    It is a `FencedLock` whose holder is called the leader, and has nothing to do with the leader of
    the store's replicas. All candidates use the same `name`, and each gives its own `value`, such
    as its address, which any client can read with `leader`. A `with` block waits until this
    candidate is elected, and resigns at its end. If the leader dies, the candidate that has waited
    longest takes over once the lease has expired.
    """

    def campaign(self, timeout: float | None = None) -> int:
        """Wait until elected, and return the token, which is greater than that of every earlier
        leader.

        Raises NotAcquired after `timeout` seconds. To stay the leader, use `renewing`, or call
        `keep_alive` within each `ttl`.
        """
        return self.acquire(timeout)

    def resign(self) -> None:
        """Give up leadership."""
        self.release()

    def leader(self) -> bytes | None:
        """Return the leader's value; None without a leader."""
        entry = self.holder()
        return None if entry is None else entry.value
