"""Adapter of this project's network layer for the labrpc tests: connections through the fault
proxy.

Each end is a thread with its own environment, in which a `Switchboard` runs all calls that other
threads submit, any number at once over one connection. For the environment these threads are the
dialing clients (`Inbox` takes the place of a server's listener). A call is one `Try`: it sends its
request once, and receives the response, the end of the connection, or nothing.

A disabled end is a cut link: the proxy drops what is sent there, without any visible sign.
"""

from __future__ import annotations

import random
import socket
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

from forking import shared_keeper
from labs.rpc import rpc_server
from labs.rpc.rpc_server import Answer, Log, Number, Request, Text, Wrong
from support import WATCHDOG

from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner
from engine.runtime.environment import SocketEnvironment
from engine.sansio import SECOND, Event, Link, LinkChanged, Nanos, Ready, Received, Send
from engine.sansio_server import Server
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.chaos.proxy.client import Proxy
from engine.testing.simulator.message_faults import LABRPC_UNRELIABLE, NO_FAULTS

HERE = Link("thread")
"""Source of calls, and destination of their outcomes."""
CONNECT: Nanos = int(WATCHDOG * SECOND)
SHORT, LONG = 0.1, 7.0
"""Maximum seconds until a call learns that there is no connection."""


class Connect(RetryingCall):
    """Call that finishes once there is a connection."""

    def __init__(self, address: str, timeout: Nanos, up: set[str]) -> None:
        super().__init__(timeout, up)
        self.address = address

    def send_request(self, now: Nanos) -> None:
        self.send(self.address, Log(), read_only=True)  # lost, but makes the environment dial

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        """Ignore messages: nothing was requested."""

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.finish(None)

    def timeout_text(self) -> str:
        return f"No connection to {self.address}"


class AskLog(Connect):
    """Request of the test harness for a server's log, on a link that is never disturbed."""

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        if isinstance(message, Log):
            self.finish(message)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.retry_at(now)


class Try(RetryingCall):
    """Call that sends its request at most once, if there is a connection.

    It fails immediately when the connection ends, and after `missed` if there is none.
    """

    def __init__(
        self, address: str, request: Request, timeout: Nanos, missed: Nanos, up: set[str]
    ) -> None:
        super().__init__(timeout, up)
        self.address, self.request = address, request
        self._missed = missed
        self._connected: bool | None = None

    def send_request(self, now: Nanos) -> None:
        if self._connected is None:
            self._connected = self.address in self.connected
            if self._connected:
                self.send(self.address, self.request)
            else:
                self.retry_at(now + self._missed)
        elif not self._connected:
            self.fail(ConnectionFailed(f"{self.timeout_text()}: there was no connection."))

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        if isinstance(message, Answer) and message.number == self.request.number:
            self.finish(message.result)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if self._connected and not up:
            self.fail(ConnectionFailed(f"{self.timeout_text()}: the connection went."))

    def timeout_text(self) -> str:
        return f"No answer from {self.address}"


class PendingCall:
    """A call on its way through the switchboard and back."""

    def __init__(self, call: RetryingCall) -> None:
        self.call = call
        self.done = threading.Event()


class Switchboard:
    """Core that runs many concurrent calls in one environment."""

    def __init__(self, up: set[str]) -> None:
        self._up = up
        self._running: list[PendingCall] = []

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        peers = []
        for event in events:
            if isinstance(event, Received) and event.link == HERE:
                self._running.append(event.message)
            else:
                peers.append(event)
            if isinstance(event, LinkChanged):  # whether or not a call is running
                (self._up.add if event.up else self._up.discard)(event.link.principal)
        for pending_call in self._running:
            pending_call.call.step(now, peers)

    def ready(self) -> Ready:
        parts = [pending_call.call.ready() for pending_call in self._running]
        done = [
            pending_call for pending_call in self._running if pending_call.call.outcome is not None
        ]
        self._running = [
            pending_call for pending_call in self._running if pending_call.call.outcome is None
        ]
        sends = [send for part in parts for send in part.sends]
        wakes = [part.wake_at for part in parts if part.wake_at is not None]
        return Ready(
            sends=(*sends, *(Send(HERE, pending_call) for pending_call in done)),
            wake_at=min(wakes, default=None),
        )

    def check(self) -> None:
        """Do nothing: calls check themselves."""


class Inbox:
    """Replacement for a listener, whose clients are threads of this process."""

    roles = frozenset((HERE.role,))
    needs_polling = False

    def __init__(self) -> None:
        self._waiting: deque[PendingCall] = deque()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def put(self, pending_call: PendingCall) -> None:
        self._waiting.append(pending_call)
        self.wake()

    def wake(self) -> None:
        """Wake the environment; may be called by any thread."""
        try:
            self._writer.send(b"\0")
        except BlockingIOError:
            pass  # already signalled

    def pollables(self) -> tuple[Any, ...]:
        return (self._reader.fileno(),)

    def poll(self, frames: int, size: int) -> list[Event]:
        try:
            self._reader.recv(1 << 12)
        except BlockingIOError:
            pass  # no signal
        return [Received(HERE, self._waiting.popleft()) for _ in range(len(self._waiting))]

    def send(self, link: Link, pending_call: PendingCall) -> None:
        pending_call.done.set()

    def close(self, linger_ms: int = 0) -> None:
        self._reader.close()
        self._writer.close()


class End:
    """Connection of one client to one server. Any thread may call."""

    def __init__(self, client: str, server: str, proxy_address: str) -> None:
        self.client, self.server = client, server
        self._proxy_address = proxy_address
        self._up: set[str] = set()
        self._numbers = count(1)
        self._inbox = Inbox()
        self._closed = False
        self._environment = SocketEnvironment(self._inbox)  # type: ignore[arg-type]
        self._thread = threading.Thread(target=self._run, name=f"{client} to {server}")
        self._thread.start()
        try:
            self._outcome(Connect(proxy_address, CONNECT, self._up))
        except BaseException:
            self.close()
            raise

    def call(self, handler: str, argument: Any, seconds: float, missed: float) -> Any:
        """Return the response, or None."""
        request = Request(next(self._numbers), handler, argument)
        times = int(seconds * SECOND), int(missed * SECOND)
        try:
            return self._outcome(Try(self._proxy_address, request, *times, self._up))
        except EngineError:
            return None

    def close(self) -> None:
        self._closed = True
        self._inbox.wake()
        self._thread.join()
        self._environment.close()  # and the inbox, which is no longer signalled

    def _outcome(self, call: RetryingCall) -> Any:
        pending_call = PendingCall(call)
        self._inbox.put(pending_call)
        while not pending_call.done.wait(1):
            assert self._thread.is_alive(), "the end's thread has died"
        assert call.outcome is not None
        if call.outcome.error is not None:
            raise call.outcome.error
        return call.outcome.answer

    def _run(self) -> None:
        server = Server(Switchboard(self._up), self._environment)
        while not self._closed:
            self._environment.wait(server.run_once())


class Network:
    """Implementation of `test_labrpc.Network`."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._chance = random.Random(seed)
        self._ends: list[End] = []
        self._missed = SHORT

    @property
    def proxy(self) -> Proxy:
        return self._cluster.proxy

    def start(self, server: str) -> None:
        self._cluster.start(server, program=rpc_server.__file__)

    def delete(self, server: str) -> None:
        self._cluster.kill(server)

    def end(self, client: str, server: str) -> End:
        proxy_address = self.proxy.link(client, server, self._cluster.address(server))
        end = End(client, server, proxy_address)
        self._ends.append(end)
        self.enable(end, False)
        return end

    def forget(self, end: End) -> None:
        self._ends.remove(end)
        end.close()

    def enable(self, end: End, enabled: bool) -> None:
        (self.proxy.heal if enabled else self.proxy.cut)(end.client, end.server)

    def call(self, end: End, handler: str, argument: Any, seconds: float) -> Any:
        if isinstance(argument, int | str):
            argument = Number(argument) if isinstance(argument, int) else Text(argument)
        missed = self._chance.uniform(0, self._missed)
        result = end.call(handler, argument, seconds, missed)
        if isinstance(result, Wrong):
            raise UsageError(result.text)
        return result.value if isinstance(result, Number | Text) else result

    def reliable(self, reliable: bool) -> None:
        self.proxy.set_message_faults("*", "*", NO_FAULTS if reliable else LABRPC_UNRELIABLE)

    def long_delays(self, long: bool) -> None:
        self._missed = LONG if long else SHORT

    def long_reordering(self, reordering: bool) -> None:
        self.proxy.set_message_faults(
            "*", "*", NO_FAULTS.with_reordering() if reordering else NO_FAULTS
        )

    def count(self, server: str) -> int:
        return self.proxy.total("*", server).requests_delivered

    def total_bytes(self) -> int:
        total = self.proxy.total()
        return total.request_bytes + total.reply_bytes

    def log(self, server: str) -> Log:
        question = AskLog(self._cluster.address(server), CONNECT, set())
        with closing(CallRunner(timeout=None)) as caller:
            answer: Log = caller.run(question)
            return answer

    def close(self) -> None:
        for end in self._ends:
            end.close()


@contextmanager
def make(folder: Path, seed: int) -> Iterator[Network]:
    """Factory: see `conftest.lab`."""
    with (
        Cluster(folder, seed=seed, keeper=shared_keeper()) as cluster,
        closing(Network(cluster, seed)) as network,
    ):
        yield network
