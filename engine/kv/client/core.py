"""I/O-free core of the store's clients: any number of concurrent requests, with batching, retries
and leader discovery.

All requests that are submitted before a step are sent together in one message, a *frame*. Each
pending write has a session of its own and keeps its sequence number when it is retried, so the
store carries it out once. A write without a response in time ends with `OutcomeUnknown` if it was
sent to a server, and with `ConnectionFailed`, which means not done, if it never was.

A request is repeated after a rejection, after a disconnect, or when a probe shows that its response
will not come (`engine.kv.client.probes`). If the followers name a leader that the client cannot
reach, one of them forwards the requests (`engine.replica.forwarding`).
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.bounded_input import over_limit
from engine.errors import EngineError, NoSpaceError, RefusedError
from engine.kv import commands
from engine.kv.client.pending_requests import (
    InFlightFrame,
    PendingRequest,
    all_done,
    earliest_deadline,
)
from engine.kv.client.probes import PROBE_AFTER, UNREACHABLE_AFTER, Probe, Probes
from engine.kv.client.watches.watch_registry import WATCH_MESSAGES, WatchRegistry
from engine.kv.messages import (
    FRAME_BYTES_MAX,
    LOCAL,
    READ,
    SHARDED_STORE,
    WRITE,
    ClientRequest,
    ClientResponse,
    GetTime,
    Time,
)
from engine.raft.messages import DISKS_FULL, NOT_LEADER
from engine.replica.client import LeaderCache
from engine.replica.client_messages import Forward, Rejected
from engine.sansio import (
    NEVER,
    PEER,
    SECOND,
    Event,
    Link,
    LinkChanged,
    Nanos,
    Ready,
    Received,
    Send,
    control,
)

DOUBLINGS_MAX = 5
"""Number of times that the time until a request is overdue may double, which takes it to 3.2 s. It
doubles after as many repeats as there are servers. This limits the repeats of a request that is not
answered in order, such as a slow query of a replicated class."""
FORWARD_FOR: Nanos = SECOND
"""Interval at which a client whose requests are forwarded asks who leads."""
AVOID_SERVER_FOR: Nanos = SECOND // 5
"""Time during which a server that did not respond is avoided, even if others name it as leader."""
NO_LEADER_BACKOFF: Nanos = SECOND // 50
"""Delay before the next server is tried while no leader is known."""
FORGET_RESPONSE_AFTER: Nanos = 60 * SECOND
"""Time after which the client stops waiting for a late response to requests that have timed out and
were resent."""
FRAME_BYTES = 1 << 19
FRAME_REQUESTS = 256
WINDOW_BYTES = 4 << 20
"""Maximum size of the unanswered requests at one server; further large requests wait. Sending more
would only fill the replica's memory, since it appends no more than this to its log at once."""
UNCONFIRMED_BYTES = 1 << 15
"""The same limit for the writes at a server that is not known to lead, and may reject them."""
LARGE_REQUEST_BYTES = 1 << 13
REQUEST_BYTES_MAX = FRAME_BYTES_MAX - 16
"""Maximum size of one encoded request. No message can carry more, whatever limits the store is
configured with."""
RESPONSE_FULL = commands.TOO_LARGE, "answer"
"""Answer to a read that did not fit into the response along with the other reads of its batch. The
client then resends it alone."""
EXPIRED = (commands.SESSION_EXPIRED,)


class ClientCore:
    """Protocol logic of a client of one Raft group, without I/O. The caller submits requests with
    `submit`, passes input to `step`, and sends what `ready` returns."""

    def __init__(self, servers: Sequence[str], rng: random.Random) -> None:
        self.leader_cache = LeaderCache(servers)
        self.now: Nanos = 0
        self.contacted: set[str] = set()
        self._rng, self._packer = rng, msgpack.Packer(buf_size=LARGE_REQUEST_BYTES)
        self._replicated_time: Nanos | None = None
        """The store's time as last reported by a replica, or None. The id of a new session begins
        with it."""
        self.idle_sessions: list[list[Any]] = []
        """Sessions that no pending write uses, each as [session id, last sequence number]."""
        self.watch_registry = WatchRegistry(self.new_number)
        self._probes = Probes(self.new_number)
        self._avoided_until: dict[str, Nanos] = {}
        self._unsent: list[PendingRequest] = []
        self._in_flight: dict[int, InFlightFrame] = {}
        self._info_reads: list[PendingRequest] = []
        """Unanswered INFO requests, which read the store's revision. Writes submitted later are
        held back until these are answered, so that a watch which starts at such a revision sees
        those writes."""
        self._leader_search: PendingRequest | None = None
        self._sends: list[Send] = []
        self._backoff_until: Nanos = 0
        """Time before which nothing is sent, because no leader is known."""
        self._time_requested_at: Nanos | None = None
        self._reconnect_at: Nanos = 0
        self._next_wakeup: Nanos = NEVER
        """Time at which `step` must be called again if no input arrives."""
        self.store_is_sharded = False
        """Set when the store rejects requests because it is sharded."""
        self.responded_at: Nanos = 0
        """Time of the last response to a request."""
        self.serves_watches = False
        """Set once a server has sent the events or the status of a watch."""
        self._time_request = GetTime(0)
        self.window_sharers: Iterable[ClientCore] = ()
        """In a sharded store, the `ClientCore` of every shard. Together they may have at most
        `WINDOW_BYTES` of unanswered requests at one server."""

    @property
    def pending(self) -> bool:
        """Return whether the caller must run another step without waiting for input: there are
        messages to send, or the watches are due earlier than the wake-up time that `ready`
        returned."""
        return bool(self._sends) or self.watch_registry.due_at < self._next_wakeup

    def new_number(self) -> int:
        """Return an unused number that identifies a batch of requests or a watch."""
        self.leader_cache.number += 1
        return self.leader_cache.number

    def submit(
        self,
        mode: int,
        command: tuple[Any, ...],
        timeout: Nanos | None,
        now: Nanos,
        deduplicate: bool,
    ) -> PendingRequest:
        """Submit a command of `engine.kv.commands`. With `deduplicate` the store carries it out
        only once."""
        request = PendingRequest(mode, command, now, timeout, deduplicate)
        self.add_request(request)
        return request

    def add_request(self, request: PendingRequest) -> None:
        """Queue a request, to be sent with the next batch."""
        if request.command[0] == commands.INFO:
            self._info_reads.append(request)
        self._unsent.append(request)

    def take_requests(self) -> list[PendingRequest]:
        """Remove and return all unfinished requests, so that the cores of the shards can send them
        once the store turns out to be sharded."""
        waiting, self._unsent, self._in_flight = self._waiting_requests(), [], {}
        return waiting

    # --- input ------------------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        self.now = now
        for event in events:
            if type(event) is Received:
                self._handle(event.link, event.message)
            elif type(event) is LinkChanged:
                self._on_link_change(event.link, event.up)
        self._check_timeouts(now)

    def _handle(self, link: Link, message: Any) -> None:
        kind = type(message)
        self._probes.heard_at[link.principal] = self.now
        if kind is ClientResponse:
            self.leader_cache.addresses[message.sender] = link.principal
            for frame in message.frames:
                self._on_response(frame)
        elif kind is Rejected:
            self.leader_cache.addresses[message.sender] = link.principal
            self._on_rejected(link.principal, message)
            if self.watch_registry.on_refused(link.principal, message.numbers, self.now):
                self._avoid(link.principal)  # that replica receives no new events
        elif kind is Time:
            self._replicated_time = max(self._replicated_time or 0, message.time)
            self.leader_cache.unreachable.discard(link.principal)
            self.watch_registry.on_sign_of_life(link.principal)
        elif kind in WATCH_MESSAGES:
            self.watch_registry.on_message(link.principal, message)
            self.serves_watches = True

    def _on_response(self, body: bytes) -> None:
        try:
            number, *answers = msgpack.unpackb(body, use_list=False)
        except ValueError, TypeError:
            return  # an incompatible version sent this
        if type(number) is not int:
            return
        if (frame := self._in_flight.pop(number, None)) is None:
            self._on_probe_reply(number, None)
        elif len(answers) == len(frame.requests):
            self.responded_at = self.now
            cache = self.leader_cache
            if frame.address != cache.confirmed and frame.is_for_leader:
                cache.confirmed, cache.forwards_until = frame.address, 0
            for request, answer in zip(frame.requests, answers, strict=True):
                if request.done:
                    continue
                if answer == RESPONSE_FULL and not request.own_frame:
                    request.own_frame = True
                    self._unsent.append(request)
                elif answer == RESPONSE_FULL and len(answers) > 1:
                    continue  # a late answer: the request has been sent alone since
                elif answer == EXPIRED:
                    self._on_session_expired(request, answer)
                else:
                    request.answer = answer
                    self._finish(request)

    def _on_probe_reply(self, number: int, rejection: Rejected | None) -> None:
        """Handle the reply to a probe, if `number` is that of one. Repeat the requests that it
        shows to be lost, or to be at the wrong server."""
        cache, probe = self.leader_cache, self._probes.pending.pop(number, None)
        if probe is None:
            return
        for earlier, frame in self._in_flight.items():
            if earlier < number and not frame.stale and self._is_lost(frame, probe, rejection):
                for request in frame.requests:
                    request.timeouts += 1
                self._retry(frame, maybe_executed=True)
                frame.stale = True
                if frame.address != probe.address:
                    self._avoid(frame.address)
                    if frame.address == cache.confirmed:
                        cache.forget_leader()
        if rejection is not None:
            if cache.forwards_until and rejection.leader and cache.may_reach(rejection.leader):
                cache.forget_leader()
            return
        is_news = not cache.forwards_until if probe.is_forwarded else probe.mode != LOCAL
        if is_news and probe.address in cache.servers:
            cache.confirmed = probe.address
            cache.forwards_until = self.now + FORWARD_FOR if probe.is_forwarded else 0
            cache.current, self._backoff_until = cache.servers.index(probe.address), 0

    def _is_lost(self, frame: InFlightFrame, probe: Probe, rejection: Rejected | None) -> bool:
        """Return whether the reply to a later probe shows that `frame` has to be repeated."""
        cache, mode = self.leader_cache, frame.requests[0].mode
        if frame.address == probe.address:
            return probe == (frame.address, mode, frame.is_forwarded)
        if self._probes.silence(frame, self.now) >= UNREACHABLE_AFTER:
            cache.unreachable.add(frame.address)
            return True
        if rejection is not None:  # only the leader is known to be alive
            return mode == LOCAL and cache.addresses.get(rejection.leader) != frame.address
        return not probe.is_forwarded  # its replica leads

    def _on_session_expired(self, request: PendingRequest, answer: tuple[Any, ...]) -> None:
        """Handle the `answer` that the session of `request` has expired, which happens after a long
        silence or a restore.

        If the request was sent only once, it was not carried out, so send it again in a new
        session. Otherwise an earlier attempt may have succeeded, so end it with that answer. Drop
        all idle sessions too, since they are just as old.
        """
        self.idle_sessions.clear()
        self._replicated_time = self._time_requested_at = None
        if request.send_count > 1:
            request.answer, request.session_key = answer, None
            self._finish(request)
            return
        request.session_key, request.send_count = [b"", 0], 0
        self._unsent.append(request)

    def _finish(self, request: PendingRequest) -> None:
        request.done = True
        if request.session_key is not None and request.session_key[0]:
            self.idle_sessions.append(request.session_key)
            request.session_key = None

    def _on_rejected(self, server: str, message: Rejected) -> None:
        """Retry the requests that a server has rejected.

        This is safe because each of them either was not executed or can be repeated without harm.
        """
        self.store_is_sharded = self.store_is_sharded or message.reason == SHARDED_STORE
        if not message.numbers:  # nothing is rejected: the server says why reads wait
            for request in self._waiting_requests():
                if request.mode != WRITE:
                    request.rejection = message.reason
        frames = [self._in_flight.pop(n) for n in message.numbers if n in self._in_flight]
        for number in message.numbers if self._probes.pending else ():
            self._on_probe_reply(number, message)
        if message.reason == DISKS_FULL:
            frames = [frame for frame in frames if not self._refuse_writes(frame)]
        # A frame that was sent before the forwarding began says nothing against it.
        is_direct = not self.leader_cache.forwards_until
        if any(not frame.stale and (is_direct or frame.is_forwarded) for frame in frames):
            self._follow_redirect(server, message)
        for frame in frames:
            for request in frame.requests:
                # Keep the leader's reason, which is more useful than a follower's "not the leader".
                if message.reason != NOT_LEADER or not request.rejection:
                    request.rejection = message.reason
            self._retry(frame, maybe_executed=message.unknown)

    def _refuse_writes(self, frame: InFlightFrame) -> bool:
        """Fail the writes in `frame`, a batch of requests, with NoSpaceError after the store has
        reported full disks. Lease renewals, and writes of which an earlier attempt may have
        succeeded, stay pending. Return whether all requests of the frame are now done."""
        for request in frame.requests:
            if request.command[0] == commands.LEASE_KEEP_ALIVE:
                continue  # a lock survives if there is space again before its lease ends
            if not request.done and request.mode == WRITE and request.send_count == 1:
                request.send_count, request.error = 0, NoSpaceError()
                self._finish(request)
        return all_done(frame.requests)

    def _follow_redirect(self, server: str, message: Rejected) -> None:
        """Switch to the leader that a rejection names, or to the next server if it names none. Only
        a rejection from the current server moves on to the next, so that several rejections from
        one server do not skip servers."""
        cache = self.leader_cache
        leader = cache.addresses.get(message.leader, "")
        if server == cache.confirmed and leader != server:
            cache.forget_leader()
        if message.leader and not cache.may_reach(message.leader):
            self._probe_leader(Probe(server, LOCAL, is_forwarded=True))  # needs no heartbeats
        is_avoided = leader in cache.unreachable or self._avoided_until.get(leader, 0) > self.now
        if leader in cache.servers and not is_avoided:
            cache.switch_to(message.leader)
            if leader not in cache.connected:  # the others would redirect us again at once
                self._backoff_until = self.now + NO_LEADER_BACKOFF
        else:
            self._backoff_until = self.now + NO_LEADER_BACKOFF
            if server == cache.server:
                self._try_next_server()

    def _probe_leader(self, probe: Probe) -> None:
        """Send a probe to a follower, and find out whether the silent replicas are back."""
        self._sends.append(self._probes.send(probe))
        for server in sorted(self.leader_cache.unreachable.intersection(self.leader_cache.servers)):
            self._sends.append(Send(control(server), self._time_request))

    def _avoid(self, server: str) -> None:
        """Stop using a server for `AVOID_SERVER_FOR`, and switch to another if it is the current
        one."""
        self._avoided_until[server] = self.now + AVOID_SERVER_FOR
        if server == self.leader_cache.server:
            self._try_next_server()

    def _try_next_server(self) -> None:
        """Switch to the next server that is not being avoided, or to the next one if all are."""
        cache = self.leader_cache
        for _ in cache.servers:
            cache.switch_to(0)
            is_avoided = self._avoided_until.get(cache.server, 0) > self.now
            if not is_avoided and cache.server not in cache.unreachable:
                return
        cache.switch_to(0)

    def _retry(self, frame: InFlightFrame, *, maybe_executed: bool) -> None:
        """Queue the unfinished requests of the batch `frame` for sending again, unless its timeout
        has already queued them. If `maybe_executed` is False, the failed attempt does not count as
        one that may have taken effect."""
        for request in frame.requests:
            if not request.done:
                if not maybe_executed:
                    request.send_count -= 1
                if not frame.stale:
                    self._unsent.append(request)

    def _on_link_change(self, link: Link, connected: bool) -> None:
        address = link.principal
        self.watch_registry.on_link_change(address, connected)
        self.leader_cache.unreachable.discard(address)
        if connected:
            self.leader_cache.connected.add(address)
            self._probes.cancel_forwarding()  # this may be the leader
            if self.leader_cache.forwards_until:
                self.leader_cache.forget_leader()
            if address == self.leader_cache.server:
                self._backoff_until = 0
            return
        self.leader_cache.connected.discard(address)
        for number in [n for n, frame in self._in_flight.items() if frame.address == address]:
            self._retry(self._in_flight.pop(number), maybe_executed=True)

    def _check_timeouts(self, now: Nanos) -> None:
        if not self._in_flight and not self._unsent:  # the usual case after a response
            self._probes.pending.clear()
            return
        overdue = []
        for number, frame in list(self._in_flight.items()):
            if all_done(frame.requests) or (
                frame.stale and now >= frame.sent_at + FORGET_RESPONSE_AFTER
            ):
                del self._in_flight[number]
            elif not frame.stale and now >= frame.overdue_at:
                overdue.append(frame)
        if overdue and now >= self._probes.due_at:
            servers = self.leader_cache.servers
            self.contacted.update(servers)
            self._sends += self._probes.send_due(now, overdue, servers, self._time_request)
        if now >= self._earliest_deadline():
            for request in self._waiting_requests():
                if now >= request.deadline:
                    request.error = self.timeout_error(request)
                    self._finish(request)
            self._unsent = [request for request in self._unsent if not request.done]

    def _earliest_deadline(self) -> Nanos:
        """Return the first deadline of the requests that are not done."""
        first = earliest_deadline(self._unsent, NEVER)
        for frame in self._in_flight.values():
            if not frame.stale:
                first = earliest_deadline(frame.requests, first)
        return first

    def _waiting_requests(self) -> list[PendingRequest]:
        """Return the requests that are not done."""
        requests = [*self._unsent]
        for frame in self._in_flight.values():
            if not frame.stale:
                requests += frame.requests
        return [request for request in requests if not request.done]

    def timeout_error(self, request: PendingRequest) -> EngineError:
        """Return the error of a request whose deadline has passed."""
        reachable = len(self.leader_cache.connected & set(self.leader_cache.servers))
        return request.timeout_error(
            f"{reachable} of {len(self.leader_cache.servers)} replicas reachable", self.now
        )

    # --- output -----------------------------------------------------------------------------------

    def ready(self) -> Ready:
        if self._unsent and self.now >= self._backoff_until:
            search = self._leader_search
            self._flush()
            if self._leader_search is not search:
                self._flush()
        if self.now >= self.watch_registry.due_at:
            self._serve_watches()
        sends, self._sends = self._sends, []
        self._next_wakeup = self._next_deadline()
        wake_at = None if self._next_wakeup == NEVER else self._next_wakeup
        return Ready((), tuple(sends), (), (), wake_at, (), (), ())

    def _serve_watches(self) -> None:
        """Send the watch requests that are due, and ask the servers for the status of this client's
        watches. Avoid servers that have stopped answering."""
        registry, cache = self.watch_registry, self.leader_cache
        for server in registry.check(self.now, cache.server, cache.connected):
            self._avoid(server)
        for server in registry.silent_servers(self.now):
            self._sends.append(Send(control(server), self._time_request))
        registry.send_watches(self.now, self._choose_server)
        for server, message in registry.take_sends(self.now):
            self._send(server, message)

    def _choose_server(self) -> str:
        """Return the server for the next request. If none is connected, start connecting to all of
        them, and return ""."""
        cache = self.leader_cache
        if (current := cache.server) in cache.connected:
            return current
        if self.now >= self._reconnect_at:
            self._reconnect_at = self.now + NO_LEADER_BACKOFF
            for server in cache.disconnected():
                self._send(server, self._time_request)  # only dials: this message is dropped
        return cache.choose_server()

    def _send(self, server: str, message: Any) -> None:
        self.contacted.add(server)
        self._sends.append(Send(Link(PEER, 0, 0, server), message))

    def _flush(self) -> None:
        server = self._choose_server()
        if not server:  # abandoned requests would pile up during an outage
            self._unsent = [request for request in self._unsent if not request.done]
            return
        if 0 < self.leader_cache.forwards_until <= self.now:
            self.leader_cache.forwards_until = self.now + FORWARD_FOR
            self._probe_leader(Probe(server, READ, is_forwarded=False))
        if self._replicated_time is None:
            for request in self._unsent:
                if request.needs_session() and not request.done:
                    self._request_time(server)
                    return
        requests, self._unsent = self._unsent, []
        if self._info_reads:
            requests = self._hold_back_writes([one for one in requests if not one.done])
        by_mode: dict[int, list[PendingRequest]] = {}
        for request in requests:
            if not request.done:
                by_mode.setdefault(request.mode, []).append(request)
        for requests in by_mode.values():
            self._send_frames(server, requests)

    def _request_time(self, server: str) -> None:
        """Request the store's time, which new sessions need, from `server`. If an earlier request
        went unanswered, ask all servers."""
        asked_at = self._time_requested_at
        if asked_at is None or self.now >= asked_at + PROBE_AFTER:
            self._time_requested_at = self.now
            addresses = (server,) if asked_at is None else self.leader_cache.servers
            for address in addresses:
                self._send(address, self._time_request)

    def _hold_back_writes(self, requests: list[PendingRequest]) -> list[PendingRequest]:
        """Return those of `requests` that may be sent now. A write goes back into the queue if an
        earlier read of the store's revision (INFO) is still unanswered. A watch may start at that
        revision, and must see the write."""
        reads = self._info_reads = [read for read in self._info_reads if not read.done]
        since = min([read.submitted_at for read in reads], default=NEVER)
        self._unsent += [one for one in requests if one.mode == WRITE and one.submitted_at >= since]
        return [one for one in requests if one.mode != WRITE or one.submitted_at < since]

    def _send_frames(self, server: str, requests: list[PendingRequest]) -> None:
        packed: list[bytes] = []
        batch: list[PendingRequest] = []
        size = 0
        is_limited = server != self.leader_cache.confirmed and requests[0].mode == WRITE
        room = UNCONFIRMED_BYTES - self._bytes_at(server) if is_limited else 0
        for request in requests:
            body = self._pack_request(request)
            if is_limited and len(body) <= REQUEST_BYTES_MAX and (room := room - len(body)) < 0:
                self._unsent += requests[requests.index(request) :]
                self._ask_for_leader(request)
                break
            if len(body) > LARGE_REQUEST_BYTES and self._must_wait(server, size, len(body)):
                self._unsent += requests[requests.index(request) :]
                break
            if len(body) > REQUEST_BYTES_MAX:
                figures = over_limit("it", len(body), REQUEST_BYTES_MAX)
                request.error = RefusedError(
                    f"Nothing was done: the request is too large for any store ({figures})."
                )
                self._finish(request)
                continue
            full = size + len(body) > FRAME_BYTES or len(batch) >= FRAME_REQUESTS
            if batch and (full or not self._can_share_frame(batch[-1], request)):
                self._send_frame(server, batch, packed)
                packed, batch, size = [], [], 0
            packed.append(body)
            batch.append(request)
            size += len(body)
        if batch:
            self._send_frame(server, batch, packed)

    def _ask_for_leader(self, waiting: PendingRequest) -> None:
        """Find the leader with a small request, for which the request `waiting` waits."""
        if self._leader_search is None or self._leader_search.done:
            self._leader_search = PendingRequest(READ, commands.READ_PROBE, self.now, None)
            self._leader_search.deadline = waiting.deadline
            self._unsent.insert(0, self._leader_search)
        waiting.rejection = self._leader_search.rejection

    def _must_wait(self, server: str, unsent: int, size: int) -> bool:
        """Return whether a request of `size` bytes must wait, because the data in flight to
        `server` would exceed `WINDOW_BYTES`. It never waits if this core has nothing in flight
        there."""
        own = unsent + self._bytes_at(server)
        others = [
            core._bytes_at(server) for core in self.window_sharers if own and core is not self
        ]
        return own > 0 and own + sum(others) + size > WINDOW_BYTES

    def _bytes_at(self, server: str) -> int:
        """Return the bytes of unanswered requests that `server` may still hold in memory, including
        recent ones that were repeated."""
        since = self.now - (PROBE_AFTER << DOUBLINGS_MAX)
        frames = [frame for frame in self._in_flight.values() if frame.address == server]
        return sum([frame.size for frame in frames if not frame.stale or frame.sent_at > since])

    def _can_share_frame(self, first: PendingRequest, second: PendingRequest) -> bool:
        """Return whether two requests may be sent in one batch: neither has to be sent alone, and
        both have the same retry timeout."""
        if first.own_frame or second.own_frame:
            return False
        if first.timeouts == second.timeouts:
            return True
        return self._retry_timeout(first) == self._retry_timeout(second)

    def _pack_request(self, request: PendingRequest) -> bytes:
        command = request.command
        if request.mode == WRITE and request.session_key is None:
            command = (b"", 1) + command  # noqa: RUF005  # faster than unpacking
        elif request.mode == WRITE and request.session_key is not None:
            if request.needs_session():
                idle = request.idle_sessions = self.idle_sessions
                request.session_key = idle.pop() if idle else [self.new_session(), 0]
                request.session_key[1] += 1
            command = tuple(request.session_key) + command
        packed: bytes = self._packer.pack(command)
        return packed

    def new_session(self) -> bytes:
        """Return a new session id. It begins with the store's time, so call this only after that
        time is known, as it is once a write has been answered."""
        return (self._replicated_time or 0).to_bytes(8, "big") + self._rng.randbytes(8)

    def _send_frame(self, server: str, requests: list[PendingRequest], packed: list[bytes]) -> None:
        number = self.new_number()
        head = self._packer.pack_array_header(1 + len(packed))
        for request in requests:
            request.send_count += 1
        timeout = self._retry_timeout(requests[0])
        body = head + self._packer.pack(number) + b"".join(packed)
        frame = InFlightFrame(server, self.now, timeout, requests, len(body))
        self._in_flight[number] = frame
        message, cache = ClientRequest(requests[0].mode, body), self.leader_cache
        if cache.forwards_until and server == cache.confirmed and message.mode != LOCAL:
            frame.is_forwarded = True
        self._send(server, Forward(message) if frame.is_forwarded else message)

    def _retry_timeout(self, request: PendingRequest) -> Nanos:
        """Return the time after which a request without a response is overdue."""
        if not request.timeouts:
            return PROBE_AFTER
        return PROBE_AFTER << min(request.timeouts // len(self.leader_cache.servers), DOUBLINGS_MAX)

    def _next_deadline(self) -> Nanos:
        first = min(self.watch_registry.due_at, self._earliest_deadline())
        for frame in self._in_flight.values():
            if not frame.stale:
                first = min(first, max(frame.overdue_at, self._probes.due_at))
        if not all_done(self._unsent):
            first = min(first, max(self._backoff_until, self.now + NO_LEADER_BACKOFF))
        return first

    def check(self) -> None:
        """Do nothing: the `Core` interface requires this check of invariants, but this core has
        none."""
