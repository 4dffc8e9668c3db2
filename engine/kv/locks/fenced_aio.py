"""Locks and leader elections for asyncio. A lock here is the same lock as one of the same name in
`engine.kv.locks.fenced` or `engine kv lock`.

    lock = AsyncFencedLock(store, "backup")
    async with lock as token, lock.renewing():
        await upload(..., token)
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from engine.arguments import as_seconds
from engine.errors import EngineError
from engine.kv.aio import AsyncStore
from engine.kv.client.connection_aio import wake
from engine.kv.client.operations import KeyValue
from engine.kv.locks.fenced_protocol import (
    LockLost,
    LockProtocol,
    NotAcquired,
)
from engine.kv.locks.steps import AwaitDeletion, Run, Steps
from engine.runtime.forks import process_identity

__all__ = ["AsyncElection", "AsyncFencedLock", "LockLost", "NotAcquired"]

CANCEL_SECONDS = 1.0
"""Maximum time that a cancelled `acquire` waits for the store to remove it from the lock's
queue."""


class AsyncFencedLock(LockProtocol[AsyncStore]):
    """`FencedLock` for an `AsyncStore`: `async with` waits for the lock and gets its token.

    A task renews the lease during the block, so the event loop must not be blocked for long. To
    cancel the block when the lock is lost, write `async with lock as token, lock.renewing()`.
    """

    __renewal: tuple[int, asyncio.Future[None], asyncio.Task[None]] | None = None
    """Identity of the process whose task renews the lease, the future that stops that task, and the
    task itself; None if there is no such task."""

    async def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock and return the token. Raises NotAcquired after `timeout` seconds. A
        task that is cancelled leaves the queue and holds nothing."""
        claim = self._new_claim()
        try:
            return await self._run(self._acquire(claim, timeout))
        except asyncio.CancelledError:
            with suppress(TimeoutError):  # the store goes on sending the request
                async with asyncio.timeout(CANCEL_SECONDS):
                    await self._run(self._abandon(claim), shielded=True)
            raise
        except Exception:
            await self._run(self._abandon(claim), shielded=True)
            raise
        except BaseException:  # the loop or the program ends, so the lease has to expire
            self._take_claim(claim)
            raise

    async def keep_alive(self) -> None:
        """Hold the lock for another `ttl` from now. Raises LockLost."""
        await self._run(self._keep_alive(self._held_claim()))

    async def renew(self, seconds: float) -> None:
        """Hold the lock for another `ttl`: see `FencedLock.renew`."""
        await self._run(self._renew(self._held_claim(), as_seconds(seconds, "seconds")))

    @asynccontextmanager
    async def renewing(self) -> AsyncIterator[None]:
        """Keep the held lock alive during a block. If that fails, the block is cancelled before the
        lease ends, and LockLost is raised."""
        claim = self._held_claim()
        if claim.loss is not None:
            raise claim.loss
        try:
            async with asyncio.timeout(None) as block:
                has_started = self.__start_renewal()
                claim.on_loss.append(cancel := lambda: block.reschedule(0))
                try:
                    yield
                finally:
                    claim.on_loss.remove(cancel)
                    if has_started:
                        self.__stop_renewal()
        except TimeoutError:
            if not block.expired() or claim.loss is None:
                raise
            raise claim.loss from None

    async def release(self) -> None:
        """Release the lock, even if the task is cancelled meanwhile. Raises LockLost if the lease
        had ended, so that others may have held it."""
        await self._run(self._release(), shielded=True)

    async def abandon(self) -> None:
        """Release the lock if the store responds soon: see `FencedLock.abandon`."""
        await self._run(self._abandon(), shielded=True)

    async def holder(self, timeout: float | None = None) -> KeyValue | None:
        """Return the holder's key, or None if the lock is free: see `FencedLock.holder`."""
        return await self._run(self._holder(timeout))

    async def __aenter__(self) -> int:
        token = await self.acquire()
        if self._renews_in_block():
            self.__start_renewal()
        return token

    async def __aexit__(self, kind: Any, error: Any, trace: Any) -> None:
        self.__stop_renewal()
        await self._run(self._leave_block(error is not None), shielded=True)

    def __start_renewal(self) -> bool:
        """Start the task that renews the lease; return False if there is one already."""
        if self.__renewal is not None and self.__renewal[0] == process_identity():
            return False
        stopped = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(self.__renew_until(stopped))
        self.__renewal = process_identity(), stopped, task
        return True

    def __stop_renewal(self) -> None:
        renewal, self.__renewal = self.__renewal, None
        if renewal is not None:
            wake(renewal[1])

    async def __renew_until(self, stopped: asyncio.Future[None]) -> None:
        while not stopped.done():
            await asyncio.wait([stopped], timeout=await self._run(self._renew_in_block()))

    async def _run[T](self, steps: Steps[T], *, shielded: bool = False) -> T:
        """Drive one operation of `LockProtocol`: perform each request or watch that the generator
        yields, and return its result. With `shielded`, a request is sent even if the task is
        cancelled."""
        try:
            step = next(steps)
            while True:
                try:
                    waiting = self.store.run(*step) if isinstance(step, Run) else self._await(step)
                    result = await (asyncio.shield(waiting) if shielded else waiting)
                except EngineError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(result)
        except StopIteration as stop:
            value: T = stop.value
            return value

    async def _await(self, step: AwaitDeletion) -> int | None:
        async with self.store.watch(step.key, after=step.after) as watch:
            return watch.after if await watch.wait(step.seconds) is None else None


class AsyncElection(AsyncFencedLock):
    """`Election` for an `AsyncStore`: it chooses one leader among the candidates of a name."""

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
