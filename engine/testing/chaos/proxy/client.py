"""Client of the fault proxy: starts it, sets its faults, reads its counters.

    with Proxy(seed=7) as proxy:
        address = proxy.link("client", "server", listener.address)   # the client connects to this
        proxy.set_message_faults("*", "*", LABRPC_UNRELIABLE)
        proxy.cut("client", "server", "reply")
        proxy.heal()

In every command but `link` and `drop_reply` a name may be `*`, which means all. A command also
applies to links that are created later, and the last of several contradicting commands counts. A
command has taken effect when the method returns. The control channel itself has no faults and is
not counted.
"""

from __future__ import annotations

import os
import select
import shutil
import socket
import subprocess
import sys
import threading
from time import monotonic
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.record import Record
from engine.runtime.packets import receive_packet, send_packet
from engine.sansio import SECOND, Nanos
from engine.testing.chaos.client_faults.events import ClientEvent
from engine.testing.chaos.keeper import Keeper, KeptProcess, end_by_channel
from engine.testing.chaos.proxy.links import DIRECTIONS, NATIVE_CLIENTS, REDIS_CLIENTS, Counts
from engine.testing.simulator.message_faults import MessageFaults
from engine.wire.addresses import check_dial

SERVER = "engine.testing.chaos.proxy.server"
RESPONSE_SECONDS = 30.0
"""Time limit for the proxy's response to a command, after which the proxy counts as broken."""
EXIT_SECONDS = 5.0
POLL_SECONDS = 0.02
"""Longest single wait for an event from the proxy. It is short because another thread may have read
the event meanwhile."""
NAME_BYTES_MAX = 80
BANDWIDTH_MIN = 10_000
EVENTS_PER_RESPONSE = 200


class LogEntry(Record):
    """An event in the proxy at the time `at` (CLOCK_MONOTONIC).

    For a message, `kind` is `request`, `reply`, `handshake`, `probe` or `reply_dropped`, and
    `delays` has the delay of each copy; it is empty if the message was lost. For a connection,
    `kind` is `connected`, `refused`, `rejected`, `source ended`, `destination ended` or `malformed:
    …`. For a command, it is the command's name.
    """

    at: Nanos
    source: str
    destination: str
    kind: str
    delays: tuple[Nanos, ...]


class Proxy(Closeable):
    """A fault proxy in its own process, which ends with its `keeper`, or else with the thread that
    created it.

    Equal seeds, names and messages get equal faults, separately for each link and direction. Other
    threads may send commands too. Raises EngineError if the proxy process has died.
    """

    def __init__(self, seed: int = 0, keeper: Keeper | None = None) -> None:
        self._lock = threading.Lock()
        self._dropped_replies: list[tuple[str, str]] = []
        self.directory = ""
        """Folder of the proxy's sockets; `close` removes it."""
        self._channel, their_end = socket.socketpair()
        self._process: subprocess.Popen[bytes] | KeptProcess
        with their_end:
            if keeper is None:
                command = [sys.executable, "-P", "-m", SERVER, "0", str(os.getpid()), str(seed)]
                self._process = subprocess.Popen(command, stdin=their_end.fileno())
            else:
                arguments = "0", str(keeper.pid), str(seed)
                self._process = keeper.run_module(SERVER, arguments, stdin=their_end.fileno())
        try:
            self.directory = self._read_response()
        except BaseException:
            self.close()
            raise

    @property
    def pid(self) -> int:
        return self._process.pid

    # --- commands --------------------------------------------------------------------------------

    def link(self, source: str, destination: str, target: str) -> str:
        """Return the address at which `source` reaches `destination`, which listens at `target`.

        The same pair always gets the same address; a new target applies to new connections.
        """
        for name in (source, destination):
            if not 0 < len(name.encode()) <= NAME_BYTES_MAX or name == "*":
                raise UsageError(
                    f"{name!r} is not a valid name for a link: use 1 to 80 bytes, not '*'."
                )
        check_dial(target, "the endpoints check tokens")
        address: str = self._send_command("link", source, destination, target)
        return address

    def set_message_faults(self, source: str, destination: str, faults: MessageFaults) -> None:
        """Set the loss, delay, duplication and reordering of messages from now on."""
        self._send_command("message_faults", source, destination, *faults)

    def cut(self, source: str, destination: str, direction: str = "both") -> None:
        """Drop all messages in a direction (request, reply or both) until `heal`. The receiver does
        not notice meanwhile if the sender closes its connection.

        Nothing that is sent during a cut is ever delivered. Only the setup of new connections is
        held back, and continues after the heal. A connection that lost a message of the handshake
        is closed then, because neither end would repeat it.
        """
        _check_direction(direction)
        self._send_command("cut", source, destination, direction)

    def heal(self, source: str = "*", destination: str = "*") -> None:
        """Restore the links that were blocked by `cut` or by `drop_reply`."""
        self._send_command("heal", source, destination)

    def delay(self, source: str, destination: str, direction: str, seconds: float) -> None:
        """Delay every message of the direction, in addition to the message faults; 0 removes the
        delay."""
        _check_direction(direction)
        self._send_command("delay", source, destination, direction, _nanos(seconds))

    def limit(self, source: str, destination: str, bytes_per_second: int) -> None:
        """Limit the bandwidth of each direction of each link; 0 removes the limit. Bytes queue up,
        and the connections of a link share it equally."""
        if 0 != bytes_per_second < BANDWIDTH_MIN:
            raise UsageError(f"A link needs at least {BANDWIDTH_MIN} bytes a second, or 0 for any.")
        self._send_command("limit", source, destination, bytes_per_second)

    def refuse(self, source: str, destination: str) -> None:
        """Reset the existing connections, and close new ones at once."""
        self._send_command("refuse", source, destination)

    def accept(self, source: str = "*", destination: str = "*") -> None:
        """Accept connections again after `refuse`."""
        self._send_command("accept", source, destination)

    def drop_reply(self, source: str, destination: str, hide_exit_seconds: float = 2.0) -> None:
        """Deliver the next request despite other faults, drop its reply, and block the link.

        The first reply after the request counts as its reply, so no other request should be
        pending. If the destination exits before it replies, the next request is used instead. The
        link stays blocked until `heal`, or until `hide_exit_seconds` after the destination exits.
        Only then does the source notice the exit.
        """
        self._send_command("drop_reply", source, destination, _nanos(hide_exit_seconds))

    def await_dropped_reply(self, timeout: float) -> tuple[str, str]:
        """Wait until a reply was dropped, and return its link (source, destination)."""
        deadline = monotonic() + timeout
        while True:
            with self._lock:
                while not self._dropped_replies and _readable(self._channel, 0):
                    self._receive()
                if self._dropped_replies:
                    return self._dropped_replies.pop(0)
            left = deadline - monotonic()
            if left <= 0:
                raise EngineError(f"No reply was dropped within {timeout:g} s.")
            _readable(self._channel, min(left, POLL_SECONDS))

    # --- clients of a user ----------------------------------------------------------------------

    def serve_native_clients(self, replica: str, address: str, target: str) -> None:
        """Accept native clients at the ipc `address`, and relay them to the replica that listens at
        `target`."""
        path = address.removeprefix("ipc://")
        self._send_command("client_port", NATIVE_CLIENTS, replica, target, path)

    def serve_redis_clients(self, replica: str, port: int) -> int:
        """Open a port on 127.0.0.1 that relays Redis clients to a replica's `port`, and return its
        number."""
        target = f"tcp://127.0.0.1:{port}"
        return int(self._send_command("client_port", REDIS_CLIENTS, replica, target, ""))

    def exempt_replica(self, replica: str, pid: int) -> None:
        """Register the process ID of a replica, so that the faults for clients spare the
        connections that this replica opens."""
        self._send_command("replica_pid", replica, pid)

    def clients(self, command: str, *arguments: Any) -> Any:
        """Call a method of the proxy's `client_faults.injector.Injector`, and return its result."""
        return self._send_command("clients", command, *arguments)

    def client_events(self, first: int = 0) -> list[ClientEvent]:
        """Return the log of the faults injected into clients and of their errors, starting at entry
        `first`."""
        events: list[ClientEvent] = []
        while page := self.clients("events_from", first + len(events), EVENTS_PER_RESPONSE):
            events += map(ClientEvent._make, page)
        return events

    # --- counters and log ------------------------------------------------------------------------

    def counts(self) -> dict[tuple[str, str], Counts]:
        """Return the counters of every link."""
        return {(row[0], row[1]): Counts(*row[2:]) for row in self._read_pages("counts")}

    def total(self, source: str = "*", destination: str = "*") -> Counts:
        """Return the sum of the counters of all links from `source` to `destination`."""
        matching = [
            counts
            for (link_source, link_destination), counts in self.counts().items()
            if source in ("*", link_source) and destination in ("*", link_destination)
        ]
        return Counts(*map(sum, zip(Counts(), *matching, strict=True)))

    def log(self) -> list[LogEntry]:
        """Return the last 65,536 events, oldest first."""
        return [LogEntry._make(row) for row in self._read_pages("log")]

    # --- shutdown --------------------------------------------------------------------------------

    def close(self) -> None:
        """End the proxy process and all connections through it, and remove its folder."""
        end_by_channel(self._process, self._channel, EXIT_SECONDS)
        if self.directory:
            shutil.rmtree(self.directory, ignore_errors=True)

    # --- control channel -------------------------------------------------------------------------

    def _send_command(self, *command: Any) -> Any:
        with self._lock:
            try:
                send_packet(self._channel, msgpack.packb(command))
            except OSError:
                raise self._channel_closed() from None
            return self._read_response()

    def _read_pages(self, name: str) -> list[tuple[Any, ...]]:
        rows: list[tuple[Any, ...]] = []
        while page := self._send_command(name, len(rows)):
            rows += page
        return rows

    def _read_response(self) -> Any:
        """Return the response to the command that was just sent."""
        deadline = monotonic() + RESPONSE_SECONDS
        while _readable(self._channel, max(0, deadline - monotonic())):
            response = self._receive()
            if response is not None:
                ok, value = response
                if ok:
                    return value
                raise UsageError(value)
        raise ConnectionFailed(f"The fault proxy did not respond within {RESPONSE_SECONDS:g} s.")

    def _receive(self) -> tuple[bool, Any] | None:
        """Receive a packet and return the response; for an event, store it and return None."""
        try:
            packet = receive_packet(self._channel)
        except OSError:
            packet = b""
        if not packet:
            raise self._channel_closed()
        kind, *values = msgpack.unpackb(packet, use_list=False)
        if kind == "reply_dropped":
            self._dropped_replies.append((values[0], values[1]))
            return None
        return kind == "done", values[0]

    def _channel_closed(self) -> ConnectionFailed:
        try:
            exit_state = f"exit code {self._process.wait(EXIT_SECONDS)}"
        except subprocess.TimeoutExpired:
            exit_state = "still running"
        return ConnectionFailed(f"The fault proxy closed its control channel ({exit_state}).")


def _readable(channel: socket.socket, seconds: float) -> bool:
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    return bool(poll.poll(seconds * 1000))


def _check_direction(name: str) -> None:
    if name not in DIRECTIONS:
        raise UsageError(f"Unknown direction {name!r}: use request, reply or both.")


def _nanos(seconds: float) -> Nanos:
    return round(seconds * SECOND)
