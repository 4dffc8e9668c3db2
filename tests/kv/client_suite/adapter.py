"""Blocking view of the asyncio client, so that one test serves both clients."""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
from collections.abc import Callable
from typing import Any

from engine.closeable import Closeable


class LoopThread(Closeable):
    """An event loop in a thread of its own."""

    def __init__(self) -> None:
        self._loop, self._pid = asyncio.new_event_loop(), os.getpid()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a function in the loop, and await its result if that is possible. A forked child
        uses a new loop."""

        async def call_and_await() -> Any:
            result = function(*map(_unwrap, arguments), **options)
            return await result if inspect.isawaitable(result) else result

        if os.getpid() == self._pid:
            result = asyncio.run_coroutine_threadsafe(call_and_await(), self._loop).result()
        else:
            result = asyncio.run(call_and_await())
        is_async = hasattr(result, "__aenter__") or hasattr(result, "__anext__")
        return Blocking(result, self) if is_async else result

    def close(self) -> None:
        self.call(self._loop.shutdown_asyncgens)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class Blocking:
    """An asynchronous store, lease, watch, lock or iterator with the methods of a blocking one."""

    def __init__(self, wrapped: Any, loop: LoopThread) -> None:
        self.wrapped, self.loop = wrapped, loop

    def __getattr__(self, name: str) -> Any:
        if name == "close" and not hasattr(self.wrapped, name):
            name = "aclose"
        found = getattr(self.wrapped, name)
        if not callable(found):
            return found
        return lambda *arguments, **options: self.loop.call(found, *arguments, **options)

    def __enter__(self) -> Any:
        return self.loop.call(self.wrapped.__aenter__)

    def __exit__(self, *error: object) -> None:
        self.loop.call(self.wrapped.__aexit__, *error)

    def __iter__(self) -> Blocking:
        return self

    def __next__(self) -> Any:
        try:
            return self.loop.call(anext, self.wrapped)
        except StopAsyncIteration:
            raise StopIteration from None


def _unwrap(value: Any) -> Any:
    return value.wrapped if isinstance(value, Blocking) else value
