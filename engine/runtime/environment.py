"""Real environment of a service without a disk: clock, listeners and connections to peers.

Clients connect to a `Listener`. A service may have several listeners, each for different roles of
clients. The connection to a peer (`engine.sansio.peer`) is opened when the first message is sent to
it, at its address or at the address that `via` maps it to. It is closed after a time without
messages, unless the peer was passed to `keep_connected`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from time import monotonic_ns
from typing import Any, Protocol

import zmq

from engine.errors import EngineError
from engine.kernels.zmq_frames import FrameSocket, Poller
from engine.sansio import (
    PEER,
    SECOND,
    Event,
    Job,
    Link,
    LinkChanged,
    Nanos,
    Send,
    Write,
    control,
    peer,
)
from engine.wire.listener import Listener
from engine.wire.reconnecting_dialer import ControlDialer, ReconnectingDialer

WAIT_MS_MAX = 200
"""Longest time for one poll of the sockets, so that a termination signal is noticed soon."""
IDLE_TIMEOUT: Nanos = 60 * SECOND
"""Time without messages after which a peer is disconnected; the next message connects it again."""
CHECK_INTERVAL: Nanos = SECOND
"""Interval between checks for idle peers and of the listeners' sockets."""
DEFERRED_WAIT_MS = 2
"""Longest time that the event loop sleeps while it ignores input that is not urgent (see
`defer_wakeup`), and so the longest delay of that input."""

_first = itemgetter(0)


def _has_input(sources: tuple[FrameSocket | int, ...], ready: list[FrameSocket | int]) -> bool:
    for source in ready:  # noqa: SIM110  # a generator is slower
        if source in sources:
            return True
    return False


class Pollable(Protocol):
    """A socket or a file descriptor on which the event loop can wait for input."""

    def pollables(self) -> tuple[FrameSocket | int, ...]: ...


class ClientListener(Pollable, Protocol):
    """An endpoint where clients connect: a `Listener`, or a class with the same interface."""

    roles: frozenset[str]

    @property
    def needs_polling(self) -> bool: ...
    @property
    def counts(self) -> dict[str, int]: ...
    @property
    def warning(self) -> str: ...
    @property
    def connection_use(self) -> tuple[int, int] | None: ...
    def poll(self, frames: int, size: int) -> list[Event]: ...
    def send(self, link: Link, value: object) -> bool: ...
    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None: ...
    def close(self, linger_ms: int = 0) -> None: ...


class SocketEnvironment:
    """An `engine.sansio.Environment` with the real clock and ZeroMQ sockets, for use by one thread.

    `role` and `incarnation` identify this process to its peers. `token` is the path of the token
    file for peers on TCP, and `via` maps the addresses of peers to those of proxies. `spin` is the
    time in microseconds that `Poller` may busy-poll. `listed_keys` is passed on to `CurveClient`.
    """

    def __init__(
        self,
        *listeners: ClientListener,
        role: str = "client",
        incarnation: int = 0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
        spin: int = 0,
        listed_keys: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.listeners = listeners
        self._role_listeners = {role: listener for listener in listeners for role in listener.roles}
        self.connection_errors: dict[str, EngineError] = {}
        """The latest error for each peer address that refuses this process or cannot be connected
        to."""
        self._identity: dict[str, Any] = {"role": role, "incarnation": incarnation, "token": token}
        self._identity["listed_keys"] = listed_keys
        self._via = dict(via or {})
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._peers: dict[Link, ReconnectingDialer] = {}
        self._last_used: dict[Link, Nanos] = {}
        self._always_connected: frozenset[str] = frozenset()
        self._events: list[Event] = []
        self._poller = Poller(spin)
        self._ready: list[FrameSocket | int] | None = None
        """Sources that were readable in the last `wait` or `has_events`; None if unknown."""
        self._polled: list[FrameSocket | int] = []
        """Sources that were readable at the start of the last `poll`."""
        self._deferred: list[FrameSocket | int] = []
        self._next_check: Nanos = 0
        self.wait_max: Nanos = WAIT_MS_MAX * 1_000_000
        for listener in listeners:
            self.watch(listener)

    now = staticmethod(monotonic_ns)

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return the pending events without blocking: first those of a subclass's threads, then
        those of clients, then those of peers.

        Each listener reads up to `frames` frames and about `size` bytes, and each peer's connection
        up to `frames` frames.
        """
        events, self._events = self._events, []
        ready, self._ready = self._ready, None
        if ready is None:
            ready = self._poller.poll(0)
        self._polled = ready
        self._poll_threads(ready, events)
        for listener in self.listeners:
            if _has_input(listener.pollables(), ready) or listener.needs_polling:
                events += listener.poll(frames, size)
        for link, dialer in self._peers.items():
            if self.needs_poll(dialer):
                events += dialer.poll(frames)
                if type(dialer) is ControlDialer:
                    continue
                if dialer.last_error is not None:
                    self.connection_errors[link.principal] = dialer.last_error
                elif self.connection_errors:
                    self.connection_errors.pop(link.principal, None)
        return events

    def needs_poll(self, dialer: ReconnectingDialer) -> bool:
        """Return whether the outgoing connection `dialer` has work, so that its `poll` must be
        called. That is so if this environment's latest `poll` found input for it, or if its timer
        is due."""
        sources = dialer.pollables()
        for source in self._polled:
            if source in sources:
                return True
        return dialer.wake_at is not None and dialer.wake_at <= monotonic_ns()

    def _poll_threads(self, ready: list[FrameSocket | int], events: list[Event]) -> None:
        """Do nothing. A subclass with threads overrides this method to append their results to
        `events`."""

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages. They are lost unless the peer is connected and its queue has space."""
        for send in sends:
            link = send.link
            if link.role != PEER:
                self._role_listeners[link.role].send(link, send.message)
            elif (dialer := self._dialer_of(link)) is not None:
                dialer.send(send.message)

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        """Send already encoded messages, all of one `kind`, to clients. It is used for the replies
        to requests that are processed in batches."""
        roles = dict.fromkeys(map(_first, map(_first, messages)))  # of the links, in a C loop
        for role in roles:
            batch = messages if len(roles) == 1 else [m for m in messages if m[0].role == role]
            self._role_listeners[role].send_encoded(kind, batch)

    def write(self, writes: Sequence[Write]) -> int:
        """Raise AssertionError, since an environment without a disk must never be asked to
        write."""
        raise AssertionError(f"this environment has no log, but got {writes}")

    def start(self, job: Job) -> None:
        """Raise AssertionError, since this environment has no thread for background jobs."""
        raise AssertionError(f"this environment runs no jobs, but got {job}")

    def crash_point(self, name: str) -> None:
        """Do nothing: crash points are for tests, which replace this method."""

    def wait(self, deadline: Nanos | None) -> None:
        """Block until input arrives or `deadline` passes, but no longer than `wait_max`
        nanoseconds."""
        now = monotonic_ns()
        until = now + self.wait_max
        if deadline is not None and deadline < until:
            until = deadline
        for dialer in self._peers.values():
            if dialer.wake_at is not None and dialer.wake_at < until:
                until = dialer.wake_at
        timeout = -((now - until) // 1_000_000) if until > now else 0
        if self._deferred:
            deferred, self._deferred = self._deferred, []
            self._poller.poll(min(timeout, DEFERRED_WAIT_MS), deferred)
            self._ready = None  # the other sources were not polled
        else:
            ready = self._poller.poll(timeout)
            # Reading from an empty socket costs more than receiving a message.
            self._ready = ready or None
        if now >= self._next_check:
            self._next_check = now + CHECK_INTERVAL
            self._close_idle(now)
            for listener in self.listeners:
                if isinstance(listener, Listener):
                    listener.check_socket()

    def defer_wakeup(self) -> None:
        """Keep messages from peers from waking the next `wait`, when they are not urgent. They are
        handled along with other input, or after `DEFERRED_WAIT_MS`."""
        self._deferred += [dialer.frames for dialer in self._peers.values()]

    def allow_busy_poll(self, allowed: bool) -> None:
        """Allow or forbid polling the sockets in a busy loop. It should be forbidden when many
        clients are active, because other processes then need the CPU."""
        self._poller.may_spin = allowed

    def has_events(self) -> bool:
        """Return whether input has arrived, without blocking. It is for callers that wait on
        `descriptors` in an event loop of their own."""
        ready = self._poller.poll(0)
        self._ready = ready or None
        return bool(ready)

    def descriptors(self) -> set[int]:
        """Return the descriptors that another event loop must watch: one becomes readable when
        input arrives.

        Input that arrived before the last iteration ended may not be signalled again, so call
        `has_events` after each iteration.
        """
        return set(self._poller.descriptors())

    def close(self, linger_ms: int = 0) -> None:
        """Close all sockets; messages already sent get `linger_ms` to leave."""
        for dialer in self._peers.values():
            dialer.close(linger_ms)
        self._context.destroy()
        for listener in self.listeners:
            listener.close(linger_ms)

    # --- peers -----------------------------------------------------------------------------------

    def keep_connected(self, addresses: Iterable[str]) -> None:
        """Stay connected to these peers even without messages, to notice when they disconnect.
        Their control connections stay open too, since opening one takes several round trips."""
        self._always_connected = frozenset(addresses)
        for address in sorted(self._always_connected):
            self._dialer_of(peer(address))
            self._dialer_of(control(address))

    def _dialer_of(self, link: Link) -> ReconnectingDialer | None:
        self._last_used[link] = monotonic_ns()
        dialer = self._peers.get(link)
        if dialer is None:
            address = link.principal
            dial = ControlDialer if link == control(address) else ReconnectingDialer
            try:
                target = self._via.get(address, address)
                dialer = dial(target, name=address, context=self._context, **self._identity)
            except EngineError as error:  # other members send addresses, which may be invalid
                self.connection_errors[address] = error
                return None
            self._peers[link] = dialer
            self.watch(dialer)
        return dialer

    def _close_idle(self, now: Nanos) -> None:
        for link, last_used in list(self._last_used.items()):
            if now - last_used > IDLE_TIMEOUT and link.principal not in self._always_connected:
                self._close(link)

    def disconnect(self, address: str) -> None:
        """Close the connections to a peer; the next message to it opens another one."""
        self._close(peer(address))
        self._close(control(address))

    def _close(self, link: Link) -> None:
        self._last_used.pop(link, None)
        is_main = link == peer(link.principal)
        if is_main:
            self.connection_errors.pop(link.principal, None)
        if (dialer := self._peers.pop(link, None)) is not None:
            self.unwatch(dialer)
            dialer.close()
            if is_main and dialer.link is not None:
                self._events.append(LinkChanged(link, False))

    def watch(self, source: Pollable) -> None:
        """Make `wait` return when this source has input. Reading the input is up to its owner."""
        for pollable in source.pollables():
            self._poller.add(pollable)

    def unwatch(self, source: Pollable) -> None:
        """Stop waiting for this source, which is about to be closed."""
        for pollable in source.pollables():
            self._poller.remove(pollable)
