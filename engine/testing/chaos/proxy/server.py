"""The process of the fault proxy: one epoll loop that relays all links between real processes.

For every link it listens at a socket of its own, connects to the destination for each connection
that it accepts there, and relays both directions. `engine.testing.chaos.proxy.links` decides what
happens to each message, according to commands on the control channel: a socket whose packets are
msgpack arrays. Every command gets a response::

    harness   [command, argument, ...]
    proxy     ["done", value] | ["wrong", sentence]         the response to the oldest command
              ["reply_dropped", source, destination]            at any time

The close of a connection is relayed like data: it is held back while the direction is blocked. When
the source closes, its delayed requests are delivered first. When the destination closes, the source
sees that at once, and replies that are still delayed are lost, because a test that kills a process
expects clients to notice immediately.

The process ends, and removes its folder, when the control channel is closed or the harness exits.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from heapq import heappop, heappush
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, NoReturn

import msgpack  # type: ignore[import-untyped]

from engine.errors import UsageError
from engine.redis.net.accounts import account_refusal
from engine.runtime.packets import receive_packet, send_packet
from engine.runtime.system import new_poller, parent_death_signal, raise_descriptor_limit
from engine.runtime.tcp_owners import can_tell_accounts
from engine.sansio import SECOND, Nanos
from engine.testing.chaos.proxy.connection import READ_BYTES, ConnectionState, ProxiedConnection
from engine.testing.chaos.proxy.links import (
    REDIS_CLIENTS,
    REPLY,
    REQUEST,
    RULES,
    UNCOUNTED,
    Link,
    Links,
)
from engine.testing.chaos.proxy.zmtp import Item, Message, Setup
from engine.wire.addresses import is_valid_socket_path, private_address

if TYPE_CHECKING:
    from engine.testing.chaos.proxy.client_ports import ClientPorts

ROWS_PER_RESPONSE = 500
"""Maximum number of log entries, or of links' counters, that the proxy sends in one response."""
LOG_MAX = 1 << 16
"""Maximum number of events in the proxy's log; older ones are dropped."""
DRAIN_READS_MAX = 1024
BACKLOG = 128
REFUSAL_DELAY: Nanos = SECOND // 50
"""Time between a refused connection and the close that its source sees.

Clients of a dead server would otherwise reconnect 250 times a second each, because ZeroMQ slows
down only if no connection is accepted.
"""
PACE_INTERVAL: Nanos = SECOND // 500
"""Interval between two writes to a link whose bandwidth is limited."""
WINDOW_POLL_SECONDS = 0.05
"""Interval at which the proxy checks whether a lasting fault of clients, such as an outage, has
ended."""

LogRow = tuple[Nanos, str, str, str, tuple[Nanos, ...]]


class ProxyServer:
    """The epoll loop with all links and connections."""

    def __init__(self, control: socket.socket, directory: str, seed: int) -> None:
        self._control, self._directory = control, directory
        self._seed, self._links = seed, Links(seed)
        self._client_ports: ClientPorts | None = None
        self._link_connections: dict[int, set[ProxiedConnection]] = {}
        self._listeners: dict[int, socket.socket] = {}
        self._epoll = new_poller()
        self._connection_fds: dict[int, tuple[ProxiedConnection, int]] = {}
        """For each descriptor of a relayed connection: that connection, and the direction that is
        read from it."""
        self._accept_handlers: dict[int, Callable[[], None]] = {}
        """Handlers of the descriptors whose events may open new descriptors. They run after the
        other events of the same poll."""
        self._timers: list[tuple[Nanos, int, Callable[..., None], tuple[object, ...]]] = []
        self._timer_count = self._connection_count = 0
        self._log: deque[LogRow] = deque(maxlen=LOG_MAX)
        self._log_snapshot: list[LogRow] = []
        self._read_buffer = memoryview(bytearray(READ_BYTES))
        self._add_accept_handler(control.fileno(), self._on_command)

    def run(self) -> None:
        """Relay until the control channel is closed."""
        while self._accept_handlers:
            accepting = []
            for fd, events in self._epoll.poll(self._poll_timeout()):
                if fd in self._accept_handlers:
                    accepting.append(fd)
                elif fd in self._connection_fds:
                    self._on_event(*self._connection_fds[fd], events)
            for fd in accepting:
                if fd in self._accept_handlers:  # there are none once the channel is closed
                    self._accept_handlers[fd]()
            now = monotonic_ns()
            while self._timers and self._timers[0][0] <= now:
                _, _, action, arguments = heappop(self._timers)
                action(*arguments)
            self._serve_clients()

    def heal_clients(self) -> None:
        """End the faults of clients, so that no process stays paused."""
        if self._client_ports:
            self._client_ports.execute("heal")

    def _serve_clients(self) -> None:
        written = set()
        for connection, direction, raw in self._client_ports.output() if self._client_ports else ():
            if raw is None:
                connection.flush()
                self._close(connection, reset=True)
            else:
                connection.enqueue(direction, raw)
                written.add(connection)
        for connection in written:
            self._flush_or_close(connection)

    def _poll_timeout(self) -> float | None:
        waits = [max(0, self._timers[0][0] - monotonic_ns()) / 1e9] if self._timers else []
        if (ports := self._client_ports) and (ports.injector.window or ports.injector.outbox):
            waits.append(WINDOW_POLL_SECONDS)
        return min(waits, default=None)

    def _schedule[*Args](
        self, delay: Nanos, action: Callable[[*Args], None], *arguments: *Args
    ) -> None:
        self._timer_count += 1
        heappush(self._timers, (monotonic_ns() + delay, self._timer_count, action, arguments))

    def _add_accept_handler(self, fd: int, handler: Callable[[], None]) -> None:
        self._accept_handlers[fd] = handler
        self._epoll.register(fd, select.POLLIN)

    def _log_event(self, link: Link, kind: str, delays: tuple[Nanos, ...] = ()) -> None:
        self._log.append((monotonic_ns(), link.source, link.destination, kind, delays))

    # --- connections -----------------------------------------------------------------------------

    def _accept(self, link: Link) -> None:
        while True:
            try:
                source_socket, _ = self._listeners[link.number].accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            source_socket.setblocking(False)
            if _refuses_account(link, source_socket):
                self._schedule(SECOND, source_socket.close)  # once the client has read the error
                continue
            if link.refuses_connections:
                self._log_event(link, "rejected")
                source_socket.close()
                continue
            self._connection_count += 1
            connection = ProxiedConnection(self._connection_count, link, source_socket)
            self._link_connections[link.number].add(connection)
            self._connection_fds[source_socket.fileno()] = connection, REQUEST
            if self._client_ports:
                self._client_ports.on_accepted(connection)
            if link.any_direction_blocked:
                self._update_epoll(connection)
            else:
                self._connect(connection)

    def _connect(self, connection: ProxiedConnection) -> None:
        if connection.connect():
            self._connection_fds[connection.endpoints[REPLY].sock.fileno()] = connection, REPLY
            self._log_event(connection.link, "connected")
            self._update_epoll(connection)
        else:
            self._on_refused(connection)

    def _on_refused(self, connection: ProxiedConnection) -> None:
        self._log_event(connection.link, "refused")
        self._update_epoll(connection)
        self._schedule(REFUSAL_DELAY, self._close_if_waiting, connection)

    def _close_if_waiting(self, connection: ProxiedConnection) -> None:
        if connection.state is ConnectionState.WAITING:
            self._close(connection)

    def _on_event(self, connection: ProxiedConnection, endpoint: int, events: int) -> None:
        if connection.state is ConnectionState.WAITING:
            self._close(connection)  # epoll watches only for the source's close
            return
        if connection.state is ConnectionState.DIALING:
            if endpoint == REQUEST:
                self._close(connection)
                return
            far = connection.endpoints[REPLY].sock.fileno()
            if not connection.finish_connect():
                del self._connection_fds[far]
                self._on_refused(connection)
                return
        if events & ~select.POLLOUT and not connection.endpoints[endpoint].closed:
            self._read(connection, endpoint)
        self._flush_or_close(connection)

    def _read(self, connection: ProxiedConnection, direction: int) -> bool:
        """Read and relay what has arrived from one endpoint; False if there was nothing."""
        endpoint = connection.endpoints[direction]
        try:
            size = endpoint.sock.recv_into(self._read_buffer)
        except BlockingIOError:
            return False
        except OSError:
            size = 0  # a reset closes the connection as well
        if not size:
            self._on_endpoint_closed(connection, direction)
            return False
        for item in endpoint.splitter.feed(self._read_buffer[:size]):
            self._relay_item(connection, direction, item)
        if endpoint.splitter.malformed:
            self._log_event(connection.link, f"malformed: {endpoint.splitter.malformed}")
            connection.flush()
            self._close(connection)
            return False
        return True

    def _on_endpoint_closed(self, connection: ProxiedConnection, direction: int) -> None:
        link = connection.link
        self._log_event(link, f"{'source' if direction == REQUEST else 'destination'} ended")
        connection.on_endpoint_closed(direction)
        if direction == REQUEST:
            return
        link.on_connection_closed(connection.number)
        if link.is_silent:
            self._schedule(link.hide_exit_for, self._end_silence, link, link.replies_dropped)

    def _flush_or_close(self, connection: ProxiedConnection) -> None:
        """Write a connection's buffered data. Then close the connection if nothing is left to
        relay, or else update the events for which epoll watches it."""
        if connection.state is ConnectionState.CLOSED:
            return
        connection.flush()
        if connection.can_close():
            self._close(connection)
            return
        self._update_epoll(connection)
        for direction, state in enumerate(connection.link.directions):
            if state.bandwidth and state.paced_at is None and connection.backlog(direction):
                state.paced_at = monotonic_ns()
                self._schedule(PACE_INTERVAL, self._pace, connection.link, direction)

    def _pace(self, link: Link, direction: int) -> None:
        """Write the bytes that a limited direction has carried since the last call. Its
        connections get equal shares, as with TCP, and what one does not need goes to the others."""
        state, now = link.directions[direction], monotonic_ns()
        assert state.paced_at is not None
        budget = state.bandwidth * (now - state.paced_at) // SECOND
        waiting = [one for one in self._link_connections[link.number] if one.backlog(direction)]
        waiting.sort(key=lambda connection: connection.backlog(direction))
        state.paced_at = None
        for position, connection in enumerate(waiting):
            share = -(-budget // (len(waiting) - position))
            budget -= connection.endpoints[1 - direction].write(share)
            self._flush_or_close(connection)

    def _update_epoll(self, connection: ProxiedConnection) -> None:
        for endpoint, events in zip(connection.endpoints, connection.wanted_events(), strict=False):
            if events == endpoint.epoll_events:
                continue
            if not endpoint.epoll_events:
                self._epoll.register(endpoint.sock.fileno(), events)
            elif events:
                self._epoll.modify(endpoint.sock.fileno(), events)
            else:
                # A closed endpoint that is registered for no events would report its close forever.
                self._epoll.unregister(endpoint.sock.fileno())
            endpoint.epoll_events = events

    def _close(self, connection: ProxiedConnection, *, reset: bool = False) -> None:
        if connection.state is ConnectionState.CLOSED:
            return
        for endpoint in connection.endpoints:
            del self._connection_fds[endpoint.sock.fileno()]
        connection.close(reset=reset)
        if self._client_ports:
            self._client_ports.on_closed(connection)
        connection.link.on_connection_closed(connection.number)
        self._link_connections[connection.link.number].discard(connection)

    # --- messages --------------------------------------------------------------------------------

    def _relay_item(self, connection: ProxiedConnection, direction: int, item: Item) -> None:
        link = connection.link
        if isinstance(item, Message):
            if not (self._client_ports and self._client_ports.take(connection, direction, item)):
                self._on_message(connection, direction, item)
        elif not link.is_blocked(direction):
            connection.enqueue(direction, item.raw)
        elif isinstance(item, Setup):
            connection.held_setup[direction].append(item.raw)

    def _on_message(self, connection: ProxiedConnection, direction: int, message: Message) -> None:
        link, raw = connection.link, message.raw
        was_cut, connection.was_cut[direction] = connection.was_cut[direction], False
        kind, delays, size = link.decide(direction, message, connection.number, was_cut=was_cut)
        self._log_event(link, kind, delays)
        if kind == "reply_dropped":
            self._send("reply_dropped", link.source, link.destination)
        elif kind == "handshake" and not delays:
            connection.handshake_lost = True
        for delay in delays:
            if delay:
                connection.add_delayed(direction, len(raw))
                self._schedule(delay, self._deliver_delayed, connection, direction, raw, size)
            else:
                connection.deliver(direction, raw, size)

    def _deliver_delayed(
        self, connection: ProxiedConnection, direction: int, raw: bytes, size: int
    ) -> None:
        connection.add_delayed(direction, -len(raw))
        if connection.link.is_blocked(direction):
            connection.link.directions[direction].record_lost(size)
            connection.handshake_lost |= size == UNCOUNTED
        else:
            connection.deliver(direction, raw, size)
        self._flush_or_close(connection)

    # --- cuts ------------------------------------------------------------------------------------

    def _drain(self, link: Link) -> None:
        """Read and discard everything that was sent while a link was blocked. Call it before the
        link is healed."""
        for connection in list(self._link_connections[link.number]):
            for direction in (REQUEST, REPLY):
                if connection.state is not ConnectionState.OPEN or not link.is_blocked(direction):
                    continue
                endpoint = connection.endpoints[direction]
                for _ in range(DRAIN_READS_MAX):
                    if endpoint.closed or not self._read(connection, direction):
                        break
                connection.was_cut[direction] |= endpoint.splitter.amid_message

    def _release_held(self, link: Link) -> None:
        """Resume the connection attempts and handshakes that were held back on a link, unless the
        link still blocks them."""
        for connection in list(self._link_connections[link.number]):
            if connection.state is ConnectionState.WAITING and not link.any_direction_blocked:
                self._connect(connection)
            connection.release_setup()
            self._flush_or_close(connection)

    def _end_silence(self, link: Link, dropped_count: int) -> None:
        """Unblock a link that was blocked by a dropped reply, unless another reply has been dropped
        since."""
        if link.is_silent and link.replies_dropped == dropped_count:
            self._drain(link)
            link.is_silent = False
            self._release_held(link)

    # --- commands --------------------------------------------------------------------------------

    def _on_command(self) -> None:
        packet = receive_packet(self._control)
        if not packet:
            self._accept_handlers.clear()
            return
        name, *arguments = msgpack.unpackb(packet, use_list=False)
        try:
            self._send("done", self._execute(name, *arguments))
        except UsageError as error:
            self._send("wrong", str(error))

    def _execute(self, name: str, *arguments: Any) -> Any:
        """Execute a command and return its result. Raises UsageError."""
        if name in RULES:
            self._apply_rule(name, *arguments)
        elif name == "link":
            return self._create_link(*arguments)
        elif name == "client_port":
            return self._create_client_port(*arguments)
        elif name == "replica_pid" and self._client_ports:
            self._client_ports.replica_pids[arguments[0]] = arguments[1]
        elif name == "clients" and self._client_ports:
            return self._client_ports.execute(*arguments)
        elif name == "drop_reply":
            self._drop_reply(*arguments)
        elif name == "counts":
            rows = [[link.source, link.destination, *link.counts()] for link in self._links]
            return rows[arguments[0] : arguments[0] + ROWS_PER_RESPONSE]
        elif name == "log":
            if arguments[0] == 0:
                self._log_snapshot = [*self._log]
            return self._log_snapshot[arguments[0] : arguments[0] + ROWS_PER_RESPONSE]
        else:
            raise UsageError(f"The fault proxy has no command {name!r}.")
        return None

    def _apply_rule(self, name: str, source: str, destination: str, *arguments: Any) -> None:
        self._log.append((monotonic_ns(), source, destination, name, ()))
        links = self._links.matching(source, destination)
        if name == "heal":
            for link in links:
                self._drain(link)
        self._links.add_rule(name, source, destination, *arguments)
        for link in links:
            if name == "heal":
                self._release_held(link)
            elif name == "refuse":
                for connection in list(self._link_connections[link.number]):
                    self._close(connection, reset=True)

    def _create_link(self, source: str, destination: str, target: str) -> str:
        link = self._links.get(source, destination) or self._links.create(source, destination)
        link.target = target
        path = os.path.join(self._directory, str(link.number))
        if not is_valid_socket_path(path):
            raise UsageError(f"{path} is too long for a socket: set TMPDIR to a shorter path.")
        if link.number not in self._listeners:
            self._listen(link, socket.AF_UNIX, path)
        return f"ipc://{path}"

    def _create_client_port(self, source: str, destination: str, target: str, path: str) -> int:
        """Listen for a user's clients: native ones at `path`, or Redis ones at a free TCP port.
        Return that port, or 0 for native clients."""
        from engine.testing.chaos.proxy.client_ports import ClientPorts

        self._client_ports = self._client_ports or ClientPorts(self._seed)
        link = self._links.create(source, destination)
        link.target = target
        if source == REDIS_CLIENTS:
            return int(self._listen(link, socket.AF_INET, ("127.0.0.1", 0)).getsockname()[1])
        self._listen(link, socket.AF_UNIX, path)
        return 0

    def _listen(self, link: Link, family: int, address: str | tuple[str, int]) -> socket.socket:
        listener = self._listeners[link.number] = socket.socket(family, socket.SOCK_STREAM)
        listener.setblocking(False)
        listener.bind(address)
        listener.listen(BACKLOG)
        self._link_connections[link.number] = set()
        self._add_accept_handler(listener.fileno(), lambda: self._accept(link))
        return listener

    def _drop_reply(self, source: str, destination: str, hide: Nanos) -> None:
        link = self._links.get(source, destination)
        if link is None:
            raise UsageError(f"There is no link from {source} to {destination}: create it first.")
        link.drop_next_reply(hide)

    def _send(self, *packet: object) -> None:
        try:
            send_packet(self._control, msgpack.packb(packet))
        except BrokenPipeError, ConnectionResetError:
            self._accept_handlers.clear()


def _refuses_account(link: Link, accepted: socket.socket) -> bool:
    """Send an error to a Redis client of another account, which the replica would take for the
    proxy, and return True. Where accounts cannot be told, the replica requires a user itself."""
    if link.source != REDIS_CLIENTS or not can_tell_accounts():
        return False
    if refusal := account_refusal(accepted):
        with suppress(OSError):
            accepted.send(f"-{refusal}\r\n".encode())
    return bool(refusal)


def main() -> None:
    """Run `python -m engine.testing.chaos.proxy.server CHANNEL HARNESS SEED`.

    The arguments are the descriptor of the control socket, the ID of the process that the proxy
    must not outlive, and the seed of the faults.
    """
    import shutil

    from engine.runtime.child_setup import become_child

    channel, harness, seed = map(int, sys.argv[1:])
    become_child("engine: fault proxy", None, None)
    # A connection takes two descriptors here, and a cluster has many.
    raise_descriptor_limit()
    directory = os.path.dirname(private_address().removeprefix("ipc://"))
    control = socket.socket(fileno=channel)
    control.setblocking(True)  # the harness may have a default timeout
    server = ProxyServer(control, directory, seed)

    def end(number: int, frame: object) -> NoReturn:
        """Remove the folder and exit, because the harness is gone.

        The loop may have noticed its exit already, and this may interrupt the removal.
        """
        server.heal_clients()
        shutil.rmtree(directory, ignore_errors=True)
        os._exit(0)

    signal.signal(signal.SIGTERM, end)
    try:
        # SIGKILL would leave the folder behind.
        parent_death_signal(signal.SIGTERM)
        if os.getppid() != harness:  # the harness exited before the line above
            return
        send_packet(control, msgpack.packb(["done", directory]))
        server.run()
    finally:
        server.heal_clients()
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
