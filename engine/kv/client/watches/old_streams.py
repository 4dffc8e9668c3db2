"""Keeps the constructors that `WatchStream` and `AsyncWatchStream` had in release 0.2 working."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from engine.kv.client.routing_core import RoutingCore
    from engine.kv.client.watches.store_watch import StoreWatch
    from engine.kv.client.watches.watch import Event
    from engine.runtime.blocking_client import CallRunner

C = TypeVar("C", bound=type[Any])
OLD_ARGUMENT_COUNT = 3
"""Number of arguments that `WatchStream` and `AsyncWatchStream` took in release 0.2. The current
constructors take more, so the count tells the two apart."""
_LAYOUT_NAMES = "__dict__", "__weakref__"


def keep_old_constructor(old: type[Any]) -> Callable[[C], C]:
    """Return a class decorator that keeps a constructor of release 0.2 working.

    If the class is called with the old number of arguments, the new object is initialized by `old`
    and uses its methods. Methods of a user's subclass still take precedence.
    """

    def decorate(current: C) -> C:
        # With `old` as a base, the layout would differ, and `__class__` could not be set.
        methods = {name: one for name, one in vars(old).items() if name not in _LAYOUT_NAMES}
        initialize, combined = current.__init__, type(current.__name__, (current,), methods)

        @wraps(initialize)
        def choose(self: Any, *arguments: Any, **named: Any) -> None:
            if len(arguments) + len(named) != OLD_ARGUMENT_COUNT:
                initialize(self, *arguments, **named)
                return
            own = type(self)
            self.__class__ = combined if own is current else type(own.__name__, (own, combined), {})
            old.__init__(self, *arguments, **named)

        current.__init__ = choose
        return current

    return decorate


class OldWatchStream:
    """Methods of a `WatchStream` that was created with the arguments of release 0.2. It runs the
    event loop of `core` in the caller's thread."""

    def __init__(self, core: RoutingCore, caller: CallRunner, state: StoreWatch) -> None:
        self._core, self._caller, self._state = core, caller, state
        self._created_at = caller.now()

    @property
    def after(self) -> int:
        return self._state.delivered_revision

    def wait(self, seconds: float) -> Event | None:
        return self._state.next_event() if self._poll(seconds) else None

    def outage_seconds(self) -> float:
        return self._state.outage_seconds(self._created_at, self._caller.now())

    def close(self) -> None:
        self._state.cancel(self._core)

    def __del__(self) -> None:
        """Do nothing: cancelling the watch is left to the program that owns the core."""

    def __next__(self) -> Event:
        self._poll(None)
        return self._state.next_event()

    def _poll(self, seconds: float | None) -> bool:
        return self._caller.run_until(self._core, lambda: self._state.poll(self._core), seconds)


class OldAsyncWatchStream:
    """Methods of an `AsyncWatchStream` that was created with the arguments of release 0.2. It
    passes on the events of an asynchronous generator."""

    def __init__(
        self, events: AsyncGenerator[Event, None], after: int | None, started: list[StoreWatch]
    ) -> None:
        self._events, self._after, self._started = events, after, started

    @property
    def after(self) -> int | None:
        return self._started[0].delivered_revision if self._started else self._after

    async def started(self) -> None:
        """Return at once: this kind of watch starts only when its first event is requested."""

    async def asend(self, value: None) -> Event:
        return await self._events.asend(value)

    async def athrow(self, *error: Any) -> Event:
        return await self._events.athrow(*error)

    async def aclose(self) -> None:
        await self._events.aclose()
