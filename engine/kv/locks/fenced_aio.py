"""Locks and leader elections for asyncio. They exclude those of `engine.kv.locks.fenced` and of
`engine kv lock` with the same name.

    lock = AsyncFencedLock(store, "backup")
    async with lock as token, lock.renewing():
        await upload(..., token)
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import Any

from engine.errors import EngineError
from engine.kv.aio import AsyncStore
from engine.kv.client.operations import KeyValue
from engine.kv.locks.fenced_protocol import (
    RENEW_BELOW_SHARE,
    AwaitDeletion,
    Claim,
    LockLost,
    LockProtocol,
    NotAcquired,
    Run,
    Steps,
    T,
)

__all__ = ["AsyncElection", "AsyncFencedLock", "LockLost", "NotAcquired"]

CANCEL_SECONDS = 1.0
"""Maximum time that a cancelled `acquire` waits until it has left the queue."""
CANCEL_SHARE = 1 / 6
"""`renewing` cancels its block when only this share of the lease is left."""


class AsyncFencedLock(LockProtocol[AsyncStore]):
    """Asynchronous `FencedLock`. An asynchronous context manager, whose value is the token."""

    async def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock and return the token. Raises NotAcquired after `timeout` seconds. A
        task that is cancelled leaves the queue and holds nothing."""
        claim = self._new_claim()
        try:
            return await self._run(self._acquire(claim, timeout))
        except asyncio.CancelledError:
            with suppress(TimeoutError):  # the store goes on sending the request
                async with asyncio.timeout(CANCEL_SECONDS):
                    await self._run(self._abandon(claim))
            raise
        except Exception:
            await self._run(self._abandon(claim))
            raise
        except BaseException:  # the loop or the program ends, so the lease has to expire
            self._take_claim(claim)
            raise

    async def keep_alive(self) -> None:
        """Hold the lock for another `ttl` from now. Raises LockLost."""
        await self._run(self._keep_alive(self._held_claim()))

    async def renew(self, seconds: float) -> None:
        """Hold the lock for another `ttl`: see `FencedLock.renew`."""
        await self._run(self._renew(self._held_claim(), seconds))

    @asynccontextmanager
    async def renewing(self) -> AsyncIterator[None]:
        """Keep the held lock alive during a block. If that fails, the block is cancelled before the
        lease ends, and LockLost is raised."""
        claim, ended = self._held_claim(), asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(None) as block:
                renewer = asyncio.create_task(self._renew_until(ended, claim, block))
                try:
                    yield
                finally:
                    ended.set_result(None)
        except TimeoutError:
            if not block.expired():
                raise
            error = renewer.result()
            why = f"The lock {self.name} could not be kept: {error}"
            raise (error if isinstance(error, LockLost) else LockLost(why)) from None

    async def release(self) -> None:
        """Release the lock, even if the task is cancelled meanwhile. Raises LockLost if the lease
        had ended, so that others may have held it."""
        await self._run(self._release())

    async def abandon(self) -> None:
        """Release the lock if the store responds soon: see `FencedLock.abandon`."""
        await self._run(self._abandon())

    async def holder(self, timeout: float | None = None) -> KeyValue | None:
        """Return the holder's key, or None if the lock is free: see `FencedLock.holder`."""
        return await self._run(self._holder(timeout))

    async def __aenter__(self) -> int:
        return await self.acquire()

    async def __aexit__(self, kind: Any, error: Any, trace: Any) -> None:
        await self._run(self._leave_block(error is not None))

    async def _renew_until(
        self, ended: asyncio.Future[None], claim: Claim, block: asyncio.Timeout
    ) -> EngineError | None:
        """Renew the lease until the block has ended or has released the lock. After a failure,
        cancel the block and return the error."""
        while True:
            seconds = claim.expires_at - self.ttl * RENEW_BELOW_SHARE - monotonic()
            await asyncio.wait([ended], timeout=seconds)
            if ended.done() or self._own_claim() is not claim:
                return None
            try:
                await self._run(self._keep_alive(claim, self.ttl * CANCEL_SHARE))
            except EngineError as error:
                if not ended.done() and self._own_claim() is claim:
                    block.reschedule(0)
                return error

    async def _run(self, steps: Steps[T]) -> T:
        try:
            step = next(steps)
            while True:
                try:
                    waiting = self.store.run(*step) if isinstance(step, Run) else self._await(step)
                    result = await waiting
                except EngineError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(result)
        except StopIteration as stop:
            value: T = stop.value
            return value

    async def _await(self, step: AwaitDeletion) -> int | None:
        async with self.store.watch(step.key, after=step.after) as watch:
            event = await watch.wait(step.seconds)
            return None if event is not None and event.deleted else watch.after


class AsyncElection(AsyncFencedLock):
    """Asynchronous `Election`: the same as a lock, with the usual names."""

    async def campaign(self, timeout: float | None = None) -> int:
        """Wait until elected, and return the token."""
        return await self.acquire(timeout)

    async def resign(self) -> None:
        """Give up leadership."""
        await self.release()

    async def leader(self) -> bytes | None:
        """Return the leader's value; None without a leader."""
        entry = await self.holder()
        return None if entry is None else entry.value
