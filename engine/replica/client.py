"""Clients of a replica group: `CommandClient` for commands, `AdminClient` for administration."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol, Unpack

from engine.arguments import as_integer, as_list, as_text, invalid_argument
from engine.errors import (
    ConnectionFailed,
    NoSpaceError,
    OutcomeUnknown,
    RefusedError,
    UsageError,
)
from engine.raft.messages import DISKS_FULL
from engine.replica.client_messages import (
    COMMAND_BYTES_MAX,
    AdminReply,
    AppliedEntries,
    Count,
    GetCount,
    GetStatus,
    ReadApplied,
    Reconfigure,
    Rejected,
    RequestTransfer,
    Restart,
    Start,
    Started,
    Status,
    Submit,
    Submitted,
)
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner, Client, ClientOptions, as_endpoints
from engine.sansio import SECOND, Link, Nanos, to_nanos
from engine.wire.key_roles import READ_ONLY_KEY

LEADER_RETRY_INTERVAL: Nanos = SECOND // 50
"""Delay before the next attempt if no leader is known."""
SILENCE_MAX: Nanos = 2 * SECOND
"""Time without an answer after which the client tries the next server. A timeout is needed because
a suspended server keeps its connections open."""
LARGE_COMMAND_BYTES = 1 << 16
"""Size above which a client's first command is not sent before a read has found the leader."""

MUTATING_REQUESTS = (Start, Reconfigure, RequestTransfer, Restart)
"""Admin requests that change something; without a reply their outcome is unknown."""


class LeaderCache:
    """Client endpoints of a group's members, and which of them is believed to be the leader. All
    calls of one client share the cache, and each redirect updates it."""

    def __init__(self, servers: Sequence[str]) -> None:
        if not servers:
            raise UsageError("A group has at least one replica: give its client endpoint.")
        self.servers = tuple(servers)
        self.current = 0
        self.connected: set[str] = set()
        self.addresses: dict[int, str] = {}
        self.number = 0
        self.unanswered_since: dict[str, Nanos] = {}
        self.confirmed = ""
        """Server that has last answered a request which only a leader can answer."""
        self.unreachable: set[str] = set()
        """Servers that are connected, but from which not even small messages arrive."""
        self.forwards_until: Nanos = 0
        """If the server `confirmed` is a follower that forwards the requests, the time at which to
        look for the leader again; otherwise 0."""

    @property
    def server(self) -> str:
        return self.servers[self.current]

    def disconnected(self) -> list[str]:
        """Return the servers without a connection."""
        return [server for server in self.servers if server not in self.connected]

    def choose_server(self) -> str:
        """Return the current server or, if it is not connected, the next one that is; "" if there
        is none."""
        if self.server not in self.connected:
            if not self.connected & set(self.servers):
                return ""
            while self.server not in self.connected:
                self.switch_to(0)  # continue in order, so that each server gets a turn
        return self.server

    def may_reach(self, member: int) -> bool:
        """Return whether a working connection may lead to `member`. That is also the case while a
        connected server has not named its ID yet."""
        working = self.connected.intersection(self.servers) - self.unreachable
        if member in self.addresses:
            return self.addresses[member] in working
        return not working.issubset(self.addresses.values())

    def forget_leader(self) -> None:
        """Treat no server as `confirmed`, and stop asking a follower to forward requests."""
        self.confirmed, self.forwards_until = "", 0

    def switch_to(self, member: int) -> bool:
        """Make `member` the server to try next, and return True. If its address is unknown, move on
        to the next server in the list, and return False."""
        address = self.addresses.get(member, "")
        if address in self.servers:
            self.current = self.servers.index(address)
            return True
        self.current = (self.current + 1) % len(self.servers)
        return False


class LeaderCall(RetryingCall[Count | int]):
    """Call that sends a request to the leader, and follows redirects: a rejection names the member
    to try next. A command is not sent again once the leader may have received it, since it could be
    executed twice."""

    retry_interval = SECOND // 10

    def __init__(
        self, leader_cache: LeaderCache, request: Submit | GetCount, timeout: Nanos | None
    ) -> None:
        super().__init__(timeout, leader_cache.connected)
        self.leader_cache, self.request = leader_cache, request
        self.repeatable = type(request) is GetCount
        self.refusal_reason = ""

    def send_request(self, now: Nanos) -> None:
        cache = self.leader_cache
        if self.maybe_executed and not self.repeatable:
            return
        if now - cache.unanswered_since.get(cache.server, now) >= SILENCE_MAX:
            del cache.unanswered_since[cache.server]
            cache.switch_to(0)
        if cache.server not in cache.connected:
            for server in cache.disconnected():
                self.send(server, self.request)  # connects; the message is lost
        if server := cache.choose_server():
            cache.unanswered_since.setdefault(server, now)
            self.send(server, self.request, read_only=self.repeatable)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        number = self.request.number
        if not isinstance(message, (Submitted, Count, Rejected)):
            return
        self.leader_cache.addresses[message.sender] = link.principal
        self.leader_cache.unanswered_since.pop(link.principal, None)
        if type(message) is Count and message.number == number:
            self.finish(message)
        elif type(message) is Submitted:
            for request_number, command_number in message.done:
                if request_number == number:
                    self.finish(command_number)
        elif type(message) is Rejected and number in message.numbers:
            self._handle_rejection(now, message)

    def _handle_rejection(self, now: Nanos, message: Rejected) -> None:
        if message.reason == READ_ONLY_KEY:
            self.fail(RefusedError(f"Nothing was done: {message.reason}."))
            return
        if message.reason == DISKS_FULL:
            self.fail(NoSpaceError(f"Nothing was done: {message.reason}; free some space."))
            return
        if message.unknown and not self.repeatable:
            self.fail(OutcomeUnknown(f"{message.reason}: it may have been done, or may still be."))
            return
        self.refusal_reason, self.maybe_executed = message.reason, False
        known = self.leader_cache.switch_to(message.leader)
        self.retry_at(now if known else now + LEADER_RETRY_INTERVAL)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        may_be_executing = self.maybe_executed and link.principal == self.leader_cache.server
        if may_be_executing and not up and not self.repeatable:
            self.fail(OutcomeUnknown(f"{link.principal} disconnected: it may have been done."))
        else:
            self.retry_at(now)

    def timeout_text(self) -> str:
        connected = sum(server in self.connected for server in self.leader_cache.servers)
        reason = f"; {self.refusal_reason}" if self.refusal_reason else ""
        reachable = f"{connected} of {len(self.leader_cache.servers)} replicas reachable{reason}"
        return f"No answer from a leader; {reachable}" if connected else reachable


def _as_command(command: object) -> bytes:
    if not isinstance(command, bytes | bytearray | memoryview):
        raise invalid_argument("command", "bytes", command)
    return bytes(command)


def _as_member(member: object) -> tuple[int, str, bool]:
    if not isinstance(member, tuple | list) or len(member) != 3:
        raise invalid_argument("member", "(number, peer endpoint, votes)", member)
    return as_integer(member[0], "number"), as_text(member[1], "endpoint"), bool(member[2])


class CommandClient(Client):
    """Client that submits commands to a replica group; a context manager. Threads may share it, and
    their calls run one at a time.

    `servers` are the client endpoints of the replicas. `timeout` is in seconds, None to wait
    forever. `token` is a token file or a key directory, for TCP. Methods raise OutcomeUnknown if
    the command may have been executed, and ConnectionFailed if it was not.
    """

    def __init__(self, servers: Sequence[str], **options: Unpack[ClientOptions]) -> None:
        self._leader_cache = LeaderCache(as_endpoints(servers, "servers"))
        super().__init__(CallRunner(**options))

    def submit(self, command: bytes) -> int:
        """Append a command, and return its number in the log, starting at 1."""
        command = _as_command(command)
        if len(command) > COMMAND_BYTES_MAX:
            size = f"{len(command):,}"
            raise UsageError(f"A command has at most {COMMAND_BYTES_MAX:,} bytes, not {size}.")
        if len(command) > LARGE_COMMAND_BYTES and not self._leader_cache.addresses:
            self.count_commands()
        return int(self._run(Submit(self._next_number(), command)))

    def count_commands(self) -> Count:
        """Return the number of commands in the log. The read is linearizable: it includes every
        command that was completed before the call."""
        count: Count = self._run(GetCount(self._next_number()))
        return count

    def _run(self, request: Submit | GetCount) -> Any:
        return self._runner.run(LeaderCall(self._leader_cache, request, self._runner.timeout_ns))


class AdminRequest(Protocol):
    """Any request to a replica's admin endpoint. Its reply carries the same `number`. Each state
    machine may define further requests."""

    @property
    def number(self) -> int: ...


class AdminCall(RetryingCall[Any]):
    """Call that sends an admin request to one replica, and waits for the reply with the same
    number."""

    def __init__(
        self, address: str, connected: set[str], request: AdminRequest, timeout: Nanos | None
    ) -> None:
        super().__init__(timeout, connected)
        self.address, self.request = address, request

    def send_request(self, now: Nanos) -> None:
        kind = type(self.request)
        if kind is not Start or not self.maybe_executed:  # a command is sent only once
            self.send(self.address, self.request, read_only=kind not in MUTATING_REQUESTS)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        if getattr(message, "number", None) == self.request.number:
            self.finish(message)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if not up and self.maybe_executed:
            self.fail(OutcomeUnknown(f"{self.address} disconnected: it may have been done."))
        self.retry_at(now)

    def timeout_text(self) -> str:
        return f"No answer from {self.address}"


class ReadAppliedCall(AdminCall):
    """Call for applied entries. Its reply can be large, so the request is repeated only after a
    reconnect, or if the replica has the entries and answers a later `GetStatus` instead."""

    request: ReadApplied
    _is_sent = False
    _probe = _proving_probe = 0
    """Numbers of the last `GetStatus`, and of the first that was sent after the replica had
    reported the entries. They are negative, and differ from those of other calls."""

    def send_request(self, now: Nanos) -> None:
        if self._is_sent:
            self._probe = (self._probe or -(self.request.number << 32)) - 1
            self.send(self.address, GetStatus(self._probe), read_only=True)
        else:
            self._is_sent, self._proving_probe = True, 0
            super().send_request(now)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        if type(message) is not Status or not self._probe:
            super().on_message(now, link, message)
        elif self._proving_probe and message.number <= self._proving_probe:
            self._is_sent = False
            self.retry_at(now)
        elif not self._proving_probe and message.applied > self.request.after:
            self._proving_probe = self._probe - 1

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        self._is_sent = False
        self.retry_at(now)


class AdminClient(Client):
    """Client of one replica's admin endpoint; a context manager. Threads may share it, and their
    calls run one at a time.

    Methods raise ConnectionFailed if the replica does not answer, and RefusedError, with the
    replica's reason, if it refuses.
    """

    def __init__(self, address: str, **options: Unpack[ClientOptions]) -> None:
        self.address = as_text(address, "address")
        self._connected: set[str] = set()
        super().__init__(CallRunner(**options, role="admin"))

    def status(self, seconds: float | None = None) -> Status:
        """Return the status of the replica. `seconds` replaces the client's timeout."""
        status: Status = self._request(GetStatus(self._next_number()), seconds)
        return status

    def read_applied(self, after: int, limit: int = 1000) -> AppliedEntries:
        """Wait until the replica has applied a log entry after the index `after`, and return up to
        `limit` of the entries that follow that index."""
        after, limit = as_integer(after, "after"), as_integer(limit, "limit")
        applied: AppliedEntries = self._request(ReadApplied(self._next_number(), after, limit))
        return applied

    def start(self, command: bytes) -> Started:
        """Ask the replica to append a command to the log, without waiting until it is committed.
        Only the leader appends it: see `Started`."""
        started: Started = self._request(Start(self._next_number(), _as_command(command)))
        return started

    def change_members(self, members: Sequence[tuple[int, str, bool]]) -> None:
        """Replace the group's member list by `members`, each given as (ID, peer endpoint, whether
        it votes)."""
        listed = as_list(members, "members", "a list of (number, peer endpoint, votes)")
        self._run_command(Reconfigure(self._next_number(), tuple(map(_as_member, listed))))

    def transfer_leadership(self, target: int = 0) -> None:
        """Transfer leadership to the member `target`, or with 0 to the most up-to-date member. The
        replica must be the leader."""
        self._run_command(RequestTransfer(self._next_number(), as_integer(target, "target")))

    def _run_command(self, request: AdminRequest) -> None:
        answer: AdminReply = self._request(request)
        if answer.reason:
            raise RefusedError(f"{self.address} refused: {answer.reason}.")

    def _request(self, request: AdminRequest, seconds: float | None = None) -> Any:
        kind = ReadAppliedCall if type(request) is ReadApplied else AdminCall
        timeout = self._runner.timeout_ns if seconds is None else to_nanos(seconds)
        return self._runner.run(kind(self.address, self._connected, request, timeout))


def leader_of(statuses: Mapping[str, Status]) -> str:
    """Return the address of the leader with the latest term. Raises ConnectionFailed if there is
    none."""
    leaders = [
        (status.term, address) for address, status in statuses.items() if status.role == "leader"
    ]
    if not leaders:
        raise ConnectionFailed("No leader. Is a majority of the voters running?")
    return max(leaders)[1]
