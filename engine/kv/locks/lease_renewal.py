"""Keeps leases alive. `LeaseRenewer` renews the lease of a lock in a background thread, and
`renewals` renews any lease in the calling thread."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from time import monotonic
from typing import Self

from engine.errors import EngineError, NotFoundError
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.locks.fenced import RENEW_BELOW_SHARE, FencedLock, LockLost
from engine.kv.locks.fenced_protocol import RETRY_SECONDS
from engine.kv.locks.signals import SignalQueue
from engine.runtime.forks import process_identity

REQUEST_SECONDS = 1.0
"""Timeout of one renewal request; it limits how long `LeaseRenewer` takes to stop."""

INTERVAL_SECONDS_MAX = 5.0
"""Longest pause between two attempts of `renewals`; it limits how long the end of a lease goes
unnoticed."""


def renewals(store: Store, lease: int, signals: SignalQueue) -> Iterator[float | EngineError]:
    """Renew a lease again and again, and yield the outcome of each attempt: the remaining seconds,
    or an error. Raises NotFoundError once the lease has ended. An error of the first attempt is
    raised, not yielded.

    Attempts continue beyond the ttl, because a lease does not expire while there is no leader.
    """
    request = operations.lease_keep_alive(lease)
    started = monotonic()
    try:
        outcome = store.run(request)
    except NotFoundError:
        raise NotFoundError(
            f"The lease {lease} does not exist: `engine kv lease list` prints all."
        ) from None
    interval = min(outcome * (1 - RENEW_BELOW_SHARE), INTERVAL_SECONDS_MAX)
    while True:
        yield outcome
        failed = isinstance(outcome, EngineError)
        signals.wait((), RETRY_SECONDS if failed else started + interval - monotonic())
        signals.raise_if_arrived()
        started = monotonic()
        try:
            # A shard without a leader must not delay the next renewal in the others.
            outcome = store.run(request, max(interval, REQUEST_SECONDS))
        except NotFoundError:
            raise NotFoundError(
                f"The lease {lease} has ended: it expired or was revoked."
            ) from None
        except EngineError as error:
            outcome = error


class LeaseRenewer:
    """Renews the lease of a lock while the context manager is open, so that the main thread never
    waits for the store. A forked child leaves the renewals to its parent."""

    def __init__(self, lock: FencedLock) -> None:
        self._lock, self._process = lock, process_identity()
        self.failure: Exception | None = None
        """Error that shows why the lock was lost, or None. Once it is set, there are no further
        renewals."""
        self.last_error = "its lease was not renewed in time."
        """Error message of the last failed renewal."""
        self.last_completed = 0
        """Number of the latest `request_renewal` call that a successful renewal has fulfilled."""
        self._requested = 0
        self._closed = False
        self._changed = threading.Condition()
        self.fd, self._write = os.pipe()
        """`fd` becomes readable when `last_completed` or `failure` has changed; see `clear`."""
        self._thread = threading.Thread(target=self._run, name="renewals")

    def __enter__(self) -> Self:
        # Only the main thread handles signals; SIGTSTP must stop it before it continues.
        blocked_before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            self._thread.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked_before)
        return self

    def __exit__(self, *error: object) -> None:
        if self._process != process_identity():
            return
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join()
        os.close(self.fd)
        os.close(self._write)

    def lock_lost_error(self) -> LockLost:
        """Return the error for a lock that was not renewed in time."""
        return LockLost(f"The lock {self._lock.name} could not be kept: {self.last_error}")

    def request_renewal(self) -> int:
        """Make the thread renew the lease at once. Return a number, which `last_completed` reaches
        when a renewal that began after this call has succeeded."""
        with self._changed:
            self._requested += 1
            self._changed.notify()
            return self._requested

    def clear(self) -> None:
        """Consume the notification, so that `fd` waits for the next change."""
        os.read(self.fd, 4096)

    def _run(self) -> None:
        while self._wait_until_due():
            requested = self._requested
            try:
                if not self._renew():
                    return
                self.last_completed = requested
            except Exception as error:
                self.failure = error
            os.write(self._write, b".")
            if self.failure is not None:
                return

    def _wait_until_due(self) -> bool:
        """Wait until a renewal is due or requested. Return False if the renewer was closed
        instead."""
        lock = self._lock
        seconds = lock.until - lock.ttl * RENEW_BELOW_SHARE - monotonic()
        with self._changed:
            self._changed.wait_for(
                lambda: self._closed or self._requested > self.last_completed,
                min(max(0.0, seconds), threading.TIMEOUT_MAX),
            )
            return not self._closed

    def _renew(self) -> bool:
        """Retry until the lease is renewed, and return True; return False if the renewer was closed
        first. Raises LockLost when the lease ends."""
        lock = self._lock
        give_up = max(lock.until, monotonic() + lock.ttl * (1 - RENEW_BELOW_SHARE))
        while not self._closed:
            left = give_up - monotonic()
            try:
                lock.renew(min(REQUEST_SECONDS, max(left, 0.0)))
                return True
            except LockLost:
                raise
            except EngineError as error:
                self.last_error = str(error)
                if monotonic() >= give_up:
                    raise self.lock_lost_error() from None
            with self._changed:  # a refused request fails at once
                self._changed.wait_for(lambda: self._closed, RETRY_SECONDS)
        return False
