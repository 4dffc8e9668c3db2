"""Sockets of the Redis gateway: accepts connections, reads commands and writes replies.

All sockets are in one epoll object, whose file descriptor is the only one that the replica's event
loop waits for. Each loop iteration reads a bounded amount from each connection. A connection is not
read from while its client does not read its replies, or sends commands faster than they are
executed.
"""

from __future__ import annotations

import ipaddress
import re
import select
import socket
import struct
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from engine.errors import EngineError, UsageError
from engine.kernels.resp import CommandBatch, RespStream
from engine.redis.commands.command_table import find_command
from engine.redis.datatypes.command import Command
from engine.runtime.system import TCP_INFO, keepalive_options, new_poller, raise_descriptor_limit
from engine.runtime.tcp_ports import BACKLOG, bind_socket
from engine.sansio import Int64
from engine.wire.listening_socket import leaves_reserve

if TYPE_CHECKING:
    from engine.redis.store.jobs import Pipeline
    from engine.redis.users import User

READ_BYTES = 1 << 16
READ_BYTES_PER_LOOP = 4 << 20
"""Approximate limit of the bytes read from all connections in one loop iteration."""
UNPROCESSED_INPUT_MAX = 1 << 16
"""Bytes of unprocessed commands after which a busy connection is not read from."""
OUTPUT_SOFT_LIMIT = 1 << 18
"""Bytes of unsent replies after which no more commands of the connection are executed."""
OUTPUT_HARD_LIMIT = 64 << 20
"""Bytes of unsent replies after which the connection is closed."""
BUFFERS_MAX = 512 << 20
"""Limit on the total size of all connections' buffers. While it is exceeded, a connection with
large buffers is closed when they are next counted."""
BULK_MAX = 16 << 20
"""Maximum bytes of an argument. The store has lower limits of its own."""
SEND_BYTES = 1 << 18
LAST_INPUT_BYTES = 48
"""Number of bytes from the start of a client's latest input that are kept for CLIENT LIST: enough
for the names of a command and its subcommand."""
KEEPALIVE_IDLE = 15
KEEPALIVE = keepalive_options(KEEPALIVE_IDLE, interval=5, count=3)
"""Socket options for TCP keepalive. They detect a dead client host after 30 seconds, so that its
blocking command stops waiting for elements."""
USERS = "Redis clients"
MAX_CLIENTS_ERROR = b"-ERR max number of clients reached\r\n"
RESERVED_DESCRIPTORS = 200
"""Number of file descriptors that are kept free for the replica's own files and sockets, and so
cannot be used by Redis clients."""
_TCP_INFO, _ESTABLISHED = struct.Struct("B51xI"), 1
"""Layout of two fields of the socket option `TCP_INFO`: the connection's state, and the
milliseconds since data last arrived. `_ESTABLISHED` is the state of an open connection."""
_ANNOUNCED = re.compile(
    r"(?P<host>\w[\w.-]{0,252}|\[[0-9a-fA-F:.]+\])(:(?P<port>\d{1,5}))?", re.ASCII
)


class Client:
    """State of one connection."""

    def __init__(self, accepted: socket.socket, client_id: int, now: float) -> None:
        self.socket, self.id, self.connected_at = accepted, client_id, now
        self.stream = RespStream(self, BULK_MAX)
        self.address, self.local_address = accepted.getpeername(), accepted.getsockname()
        self.active_at, self.last_input = now, b""
        """Time and first bytes of the client's latest input, for the `idle` and `cmd` fields of
        CLIENT LIST. Raw input is kept because commands on the compiled fast path never reach Python
        one by one."""
        self.name = b""
        self.library_info = {b"lib-name": b"", b"lib-ver": b""}
        self.has_sent_info = False
        self.user: User | None = None
        """The authenticated user, if the gateway has users."""
        self.find_command: Callable[[Sequence[bytes]], Command] = find_command
        """Looks up a command; raises CommandError if the client may not run it."""
        self.auth_failures = 0
        """Number of wrong passwords."""
        self.busy = False
        """True while the gateway executes a command of this connection in Python, rather than in
        the compiled code for simple commands such as GET. Further commands of the connection wait
        for it."""
        self.pipeline: Pipeline | None = None
        """Commands of this connection that are sent to the leaders together, while they are being
        collected or await their replies; otherwise None."""
        self.deferred: list[bytes] | None = None
        """Command that was postponed until the connection's earlier commands are answered."""
        self.was_served = False
        """True if the client's last blocking command returned elements. Its next one is then first
        tried without blocking, since it will probably find something too."""
        self.database = 0
        self.subscriptions: tuple[dict[bytes, None], dict[bytes, None]] = {}, {}
        """The channels and the patterns that the client is subscribed to, as two ordered sets."""
        self.holds: Int64 = 0
        """Number of this client's subscription changes that the group leaders have not recorded
        yet. Its replies are held back until this is 0. So once the client has the reply to its
        SUBSCRIBE, any PUBLISH counts it as a subscriber."""
        self.close_after_reply = False
        """True if the connection is no longer read from, and is to be closed once all replies are
        sent."""
        self.postponed_batch: CommandBatch | None = None
        """Simple commands, such as GET, whose responses did not fit into the store's response
        message. They are sent to the store again once the client has read more of its replies."""
        self.discard_input = False
        """True if commands that were received but not yet executed are to be dropped, because the
        connection is closing."""
        self.is_new = True
        """True until the first command has been received on this connection."""
        self.sent_bytes: Int64 = 0
        """Bytes of replies that were written to the socket."""
        self.epoll_mask: Int64 = select.POLLIN
        self.buffered_bytes: Int64 = 0
        self.end_transaction()

    def end_transaction(self) -> None:
        """Forget the watched keys and the queued commands."""
        self.queue: list[tuple[Command, Sequence[bytes]]] | None = None
        """Commands queued since MULTI; None outside of a transaction."""
        self.queue_failed = False
        """True if a command was refused after MULTI, so that EXEC will fail."""
        self.queued_bytes, self.queued_keys = 0, list[bytes]()
        self.queued_scripts: dict[bytes, bytes] = {}
        self.watched: dict[tuple[int, bytes], int] = {}
        """Keys under WATCH, as (database, key), each with its revision at the time of the WATCH."""

    @property
    def subscription_count(self) -> int:
        return len(self.subscriptions[0]) + len(self.subscriptions[1])

    @property
    def is_closed(self) -> bool:
        return self.stream.closed

    def has_left(self, silent_ms: Int64) -> bool:
        """Return whether the client has closed its end of the connection, and has sent nothing for
        `silent_ms` milliseconds. This asks the operating system, which knows of the close before
        the remaining input has been read."""
        if not TCP_INFO:
            return self.close_after_reply and not silent_ms
        info: bytes = self.socket.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _TCP_INFO.size)
        return bool(info[0] != _ESTABLISHED and _TCP_INFO.unpack(info)[1] >= silent_ms)

    @property
    def is_waiting(self) -> bool:
        """Return whether the connection is in a blocking command."""
        return self.pipeline is not None and self.pipeline.wait is not None

    @property
    def blocked(self) -> bool:
        """Return whether the connection's next command has to wait, either for the store's response
        to an earlier one, or for the client to read its replies."""
        return self.busy or self.stream.pending_count > 0 or self.output_full

    @property
    def output_full(self) -> bool:
        """Return whether the client has to read replies before more of its commands are
        executed."""
        return self.stream.unsent > OUTPUT_SOFT_LIMIT


class RespListener:
    """Listens for Redis clients at `address`.

    The callbacks run when a client has connected, has sent something, and has disconnected.
    Backpressure: a connection with unsent replies or unprocessed commands beyond the limits is not
    read from.
    """

    max_clients_reply = MAX_CLIENTS_ERROR

    def __init__(
        self,
        address: tuple[str, int],
        on_connect: Callable[[Client], None],
        on_input: Callable[[Client], None],
        on_disconnect: Callable[[Client], None],
        *,
        reuse_port: bool = False,
        clients_max: int = 0,
        listens: bool = True,
    ) -> None:
        """Listen at `address`. If `listens` is false, only bind the address; `listen` then starts
        to accept connections. Pass `reuse_port` if another process has reserved the port (see
        `tcp_ports`). Raises EngineError if the address cannot be used."""
        self._on_connect, self._on_input, self._on_disconnect = on_connect, on_input, on_disconnect
        self.clients_max = clients_max or _clients_max()
        self.clients: dict[int, Client] = {}
        self.counts = {"connections": 0, "refused": 0, "dropped": 0}
        self._last_client_id = 0
        self._buffered_bytes: Int64 = 0
        self._pending_writes: dict[Client, None] = {}
        self._socket = bind_socket(
            address, USERS, EngineError, reuse_port=reuse_port, listen=listens
        )
        self.address: tuple[str, int] = self._socket.getsockname()[:2]
        self._epoll = new_poller()
        self._is_listening = False
        if listens:
            self.listen()

    def listen(self) -> None:
        """Begin to accept connections at `address`."""
        self._socket.listen(BACKLOG)
        self._socket.setblocking(False)
        self._epoll.register(self._socket.fileno(), select.POLLIN)
        self._is_listening = True

    def stop_listening(self) -> None:
        """Refuse new connections from now on."""
        if self._is_listening:
            self._is_listening = False
            self._epoll.unregister(self._socket.fileno())
            self._socket.close()

    def fileno(self) -> int:
        """Return a file descriptor that is readable when any socket has an event."""
        return self._epoll.fileno()

    def read_ready(self, now: float) -> None:
        """Accept new connections and read what has arrived."""
        budget: Int64 = READ_BYTES_PER_LOOP
        readable: Int64 = select.POLLIN
        writable: Int64 = select.POLLOUT
        mask: Int64
        for fd, mask in self._epoll.poll(0, 1024):
            client: Client | None = self.clients.get(fd)
            if client is None:
                self._on_other_event(fd, now)
                continue
            if mask & writable:
                self._pending_writes[client] = None
            if mask & client.epoll_mask & readable:
                if budget > 0:
                    client.active_at = now
                    budget -= self._read(client)
            elif mask & (select.POLLHUP | select.POLLERR):
                self.drop(client)

    @property
    def warning(self) -> str:
        """Return a problem that the operator should know about, or ""."""
        return ""

    def count_refused(self, reason: str) -> None:
        """Count a refused connection by reason."""
        self.counts["refused"] += 1
        self.counts[f"refused_{reason}"] = self.counts.get(f"refused_{reason}", 0) + 1

    @property
    def connection_count(self) -> int:
        """Return the number of open client connections. With TLS, this includes those whose
        handshake is not complete."""
        return len(self.clients)

    def on_timer(self, now: float) -> None:
        """Do periodic checks, such as closing connections that timed out."""

    def _on_other_event(self, fd: int, now: float) -> None:
        """Handle an event on a socket that belongs to no client. If it is the listening socket,
        accept its new connections."""
        if fd == self._socket.fileno():
            self._accept(now)

    def _accept(self, now: float) -> None:
        for _ in range(64):
            try:
                accepted, _ = self._socket.accept()
            except OSError:
                return  # no more connections, or no free file descriptor
            accepted.setblocking(False)
            if self.connection_count >= self.clients_max or not leaves_reserve(accepted.fileno()):
                self.counts["refused"] += 1
                try:
                    accepted.send(self.max_clients_reply)
                except OSError:
                    pass  # the client has disconnected
                accepted.close()
                continue
            self._on_accepted(accepted, now)

    def _on_accepted(self, accepted: socket.socket, now: float) -> None:
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in KEEPALIVE:
                accepted.setsockopt(socket.IPPROTO_TCP, option, value)
            self._last_client_id += 1
            client = Client(accepted, self._last_client_id, now)
        except OSError:  # the client has disconnected already
            accepted.close()
            return
        self.counts["connections"] += 1
        self.clients[accepted.fileno()] = client
        self._epoll.register(accepted.fileno(), select.POLLIN)
        self._on_connect(client)

    def _read(self, client: Client) -> int:
        try:
            data = client.socket.recv(READ_BYTES)
        except (BlockingIOError, InterruptedError):
            return 0
        except OSError:
            self.drop(client)
            return 0
        if not data:
            client.close_after_reply = True  # the client sends no more, but may still read
        else:
            if not client.stream.unread:
                client.last_input = data[:LAST_INPUT_BYTES]
            client.stream.feed(data)
        self._on_input(client)
        self._pending_writes[client] = None
        self.count_buffers(client)
        return len(data)

    def count_buffers(self, client: Client) -> None:
        """Update the total buffer size with this connection's current buffers. Close the connection
        if the total exceeds `BUFFERS_MAX` and its own buffers are large."""
        if client.stream.closed:
            return
        size: Int64 = client.stream.memory_bytes
        self._buffered_bytes += size - client.buffered_bytes
        client.buffered_bytes = size
        if self._buffered_bytes > BUFFERS_MAX and size > 2 * READ_BYTES:
            self.drop(client)

    def mark_writable(self, client: Client) -> None:
        """Schedule a connection for the next `flush`, because it has replies to send or can
        continue with its commands."""
        self._pending_writes[client] = None

    def flush(self) -> None:
        """Send all pending replies, with one call for each connection where possible."""
        client: Client
        while self._pending_writes:
            clients, self._pending_writes = self._pending_writes, {}
            for client in clients:
                if not client.stream.closed:
                    self._flush(client)

    def _flush(self, client: Client) -> None:
        stream = client.stream
        unsent: Int64 = stream.unsent
        was_full = unsent > OUTPUT_SOFT_LIMIT
        while unsent and not client.holds:
            try:
                sent: Int64 = client.socket.send(stream.output(SEND_BYTES))
            except (BlockingIOError, InterruptedError):
                break
            except OSError:
                self.drop(client)
                return
            stream.discard_output(sent)
            client.sent_bytes, unsent = client.sent_bytes + sent, unsent - sent
        if unsent > OUTPUT_HARD_LIMIT:
            self.drop(client)
            return
        if was_full and unsent <= OUTPUT_SOFT_LIMIT:
            self._on_input(client)
            if stream.unsent:
                self._pending_writes[client] = None
        if client.close_after_reply and not client.blocked and not stream.unsent:
            self.drop(client, graceful=True)
            return
        self.count_buffers(client)
        if not stream.closed:
            self._update_epoll(client)

    def _update_epoll(self, client: Client) -> None:
        input_full = client.stream.unread >= UNPROCESSED_INPUT_MAX and client.blocked
        mask: Int64 = 0 if client.close_after_reply or input_full else select.POLLIN
        if client.stream.unsent and not client.holds:
            mask |= select.POLLOUT
        if mask != client.epoll_mask:
            client.epoll_mask = mask
            self._epoll.modify(client.socket.fileno(), mask)

    def drop(self, client: Client, *, graceful: bool = False) -> None:
        """Close a connection at once. Set `graceful` if it ended normally, so that it is not
        counted as dropped."""
        if client.stream.closed:
            return
        client.stream.closed = True
        if not graceful:
            self.counts["dropped"] += 1
        self._buffered_bytes -= client.buffered_bytes
        fd = client.socket.fileno()
        self._epoll.unregister(fd)
        del self.clients[fd]
        client.socket.close()
        self._on_disconnect(client)

    def close(self) -> None:
        for client in list(self.clients.values()):
            self.drop(client, graceful=True)
        self.stop_listening()
        self._epoll.close()
        self._socket.close()


def _clients_max() -> int:
    """Raise this process's limit on open files, and return the number of client connections that
    the new limit allows, between 16 and 10,000."""
    return max(16, min(10_000, raise_descriptor_limit() - RESERVED_DESCRIPTORS))


def parse_announced(text: str) -> tuple[str, int]:
    """Parse HOST or HOST:PORT, where HOST is a name or an IP address. The port is 0 if it is
    missing. Raises UsageError."""
    found = _ANNOUNCED.fullmatch(text)
    if found is None or not 0 < int(found["port"] or 1) <= 65535:
        raise UsageError(
            f"{text!a} is neither HOST nor HOST:PORT for --redis-announce; give for example "
            "db1.example.org or 10.0.0.1:6379, and an IPv6 address in brackets."
        )
    host = found["host"].strip("[]")
    try:
        is_valid = not is_unspecified(host)
    except ValueError:
        is_valid = ":" not in host and not host.replace(".", "").isdecimal()
    if not is_valid:
        raise UsageError(
            f"Redis clients cannot connect to {host}: give --redis-announce the name or address "
            "at which they reach this replica."
        )
    return host, int(found["port"] or 0)


def is_unspecified(host: str) -> bool:
    """Return whether `host` is a wildcard address such as 0.0.0.0, which a server can listen at but
    a client cannot connect to."""
    return ipaddress.ip_address(host).is_unspecified


def is_remote(host: str) -> bool:
    """Return whether clients on other machines can connect to this address."""
    return not ipaddress.ip_address(host).is_loopback
