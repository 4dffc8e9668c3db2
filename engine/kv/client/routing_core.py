"""I/O-free core of `Store` and `AsyncStore`: one `ClientCore`, or one for each shard.

A client does not know at first whether the store is sharded. It sends its requests as to any store;
if the store rejects them because it is sharded, the client asks for the shard configuration and
sends them again to the groups that hold their shards. A request keeps its session and sequence
number on the way from group to group, so it is carried out once. A write that would span shards
cannot keep its session, so it waits until a response has shown whether the store is sharded.

A group that does not hold a shard refuses its requests and names another group. The configuration
is read again whenever a group follows a newer one, and while requests get no responses. In the
latter case, all other groups are also asked whether they serve the shard: the group that last held
it keeps serving it while its new owner is down.

Many tasks that each wait for one request send a *wave* to all groups. If the tasks that the first
group answers sent their next requests at once, every wave would break into smaller ones, each with
a log entry in every group. So new requests wait a moment for the rest of a large wave.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, UsageError
from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands
from engine.kv.client.core import FRAME_BYTES, ClientCore
from engine.kv.client.group_directory import (
    CONFIGURATION_INTERVAL,
    GroupDirectory,
    KnownStore,
    search_number,
)
from engine.kv.client.pending_requests import NOTHING_DONE, PendingRequest
from engine.kv.client.shard_core import ShardCore
from engine.kv.client.shard_operations import (
    at_shard_revisions,
    divide,
    find_shard,
    has_packed_revision,
    merge,
    spans_shards,
)
from engine.kv.client.watches.watch_registry import WATCH_MESSAGES
from engine.kv.messages import (
    READ,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    Configuration,
    Groups,
    Time,
    WrongShard,
)
from engine.kv.sharding import ShardConfiguration, ShardedEndpoints, shard_in, shard_of
from engine.replica.client_messages import Rejected
from engine.sansio import (
    SECOND,
    Event,
    Link,
    LinkChanged,
    Nanos,
    Ready,
    Received,
    Send,
    earliest,
    only_sends,
)

BEFORE_SHARDING = "The write may have been carried out before the store was sharded."
NOT_SHARDED = "This revision is that of a sharded store, which this one is not."
WAVE_REQUESTS = 16
"""Minimum number of requests, sent together to a sharded store, for which the client waits for all
groups to answer before it sends new ones. That keeps the next batches large."""
HOLD_MAX: Nanos = SECOND // 125
"""Longest time for which new requests wait for the remaining groups to answer a large batch. Below
this cap, the wait lasts as long as the first group took to answer."""


def _combine_requests(sends: list[Send]) -> list[Send]:
    """Return `sends` with the requests for the same server and of the same mode (write, read, …)
    merged into one message, so that the server puts the writes into one log entry. Requests beyond
    a total of `FRAME_BYTES` stay in messages of their own, after the merged ones."""
    frames: dict[tuple[Link, int], list[bytes]] = {}
    combined, rest, size = [], [], 0
    for send in sends:
        link, message = send
        if type(message) is ClientRequest and (size := size + len(message.frame)) <= FRAME_BYTES:
            frames.setdefault((link, message.mode), []).append(message.frame)
        else:
            rest.append(send)
    for (link, mode), batch in frames.items():
        message = ClientRequests(mode, tuple(batch)) if batch[1:] else ClientRequest(mode, batch[0])
        combined.append(Send(link, message))
    return combined + rest


def _partial_write_error(parts: Sequence[PendingRequest], first: EngineError) -> EngineError:
    """Return the OutcomeUnknown for a write that was sent to all shards and failed in some. `first`
    is the error of the first shard that failed."""
    done = sum([part.error is None and part.answer[0] == commands.OK for part in parts])
    if isinstance(first, OutcomeUnknown):
        advice = f" It was applied in {done} of {len(parts)} shards: repeat it when all answer."
        return OutcomeUnknown(f"{first}{advice}") if done else first
    outcome = "may have been applied in part"
    if done:
        outcome = f"was applied in part, in {done} of {len(parts)} shards"
    reason = str(first).removesuffix(NOTHING_DONE)
    return OutcomeUnknown(f"The write {outcome} ({reason}): repeat it when the group is back.")


class WaitingCore(ClientCore):
    """`ClientCore` that only queues requests until the first shard configuration arrives, for a
    store that is known to be sharded. It sends none of them, since a replica that has lost its data
    would answer as an empty, unsharded store."""

    def __init__(self, servers: Sequence[str], rng: Random) -> None:
        super().__init__(servers, rng)
        self.store_is_sharded = True
        self.connected: set[str] = set()

    def _on_link_change(self, link: Link, connected: bool) -> None:
        if connected:
            self.connected.add(link.principal)
        else:
            self.connected.discard(link.principal)

    def timeout_error(self, request: PendingRequest) -> EngineError:
        reachable = f"{len(self.connected)} of {len(self.leader_cache.servers)} replicas reachable"
        reason = ", and none belongs to a group of the sharded store" if self.connected else ""
        return request.timeout_error(reachable + reason, self.now)


class FanOut:
    """A `request` that concerns all shards, together with its `parts`: one request for each
    shard."""

    __slots__ = ("parts", "request")

    def __init__(self, request: PendingRequest, parts: list[PendingRequest]) -> None:
        self.request, self.parts = request, parts


class Wave:
    """Tracks a large batch of requests that was sent to several shards. While some shards have not
    answered, new requests are held back briefly, so that they form one large batch again."""

    def __init__(self) -> None:
        self.submitted = 0
        """Number of requests that were submitted since the last batch was sent."""
        self.held: set[int] = set()
        """Shards whose new requests are held back until the current batch is answered."""
        self.hold_until: Nanos = 0
        self._awaited: set[int] = set()
        self._sent_at: Nanos = 0

    def begin(self, shards: list[int], now: Nanos) -> None:
        """Record that the submitted requests were sent to `shards`. If there were at least
        `WAVE_REQUESTS`, start waiting for those shards to answer."""
        if self.submitted >= WAVE_REQUESTS:
            self._awaited, self._sent_at, self.hold_until = set(shards), now, 0
        self.submitted = 0

    def holds(self, answered: dict[int, list[Event]], now: Nanos) -> bool:
        """Record that the shards in `answered` have responded, and return whether new requests must
        still be held back. They are held to form one large batch. The result may be True even when
        the last shard has just answered, since the tasks that waited for it have not submitted
        their next requests yet."""
        if not self._awaited:
            return False
        if not self.hold_until and not self._awaited.isdisjoint(answered):
            self.hold_until = now + min(now - self._sent_at, HOLD_MAX)
        self._awaited.difference_update(answered)
        if 0 < self.hold_until <= now:
            self._awaited.clear()
        return now < self.hold_until


class RoutingCore:
    """Client core that works for sharded and unsharded stores. It has the interface of
    `ClientCore`, and passes each request to the core of its shard, or to a single core if the store
    is not sharded."""

    def __init__(
        self, servers: Sequence[str], rng: Random, store: KnownStore | None = None
    ) -> None:
        core_class = WaitingCore if isinstance(servers, ShardedEndpoints) else ClientCore
        self.plain = core_class(servers, rng)
        """Core for a store that is not sharded."""
        self.configuration: ShardConfiguration | None = None
        """Newest known configuration of a sharded store."""
        self.now: Nanos = 0
        self.contacted = self.plain.contacted
        self._rng = rng
        plain = self.plain
        if isinstance(plain, WaitingCore):
            connected = plain.connected
        else:
            connected = plain.leader_cache.connected
        self._directory = GroupDirectory(servers, connected, self.contacted, store or KnownStore())
        self._first_groups: dict[Link, Groups] = {}
        """`Groups` responses that arrived before the first shard configuration, by connection. One
        is used when the configuration arrives on the same connection."""
        self._cores: dict[int, ShardCore] = {}
        self._touched: set[int] = set()
        """Shards whose `ShardCore` has new input or requests, and so must run in the next call of
        `step`."""
        self._wake_at: dict[int, Nanos] = {}
        self._wave = Wave()
        self._fan_outs: list[FanOut] = []
        self._probe: PendingRequest | None = None
        """Pending INFO request that was sent only to find out whether the store is sharded, or
        None."""
        self._undecided: list[PendingRequest] = []
        """Requests that cannot be sent until it is known whether the store is sharded."""
        self.unrouted_watches: set[Callable[[RoutingCore], None]] = set()
        """Callbacks of the watches that began before a shard configuration was known. They are
        called when the store turns out to be unsharded, and when the first configuration arrives.
        """

    # --- requests ---------------------------------------------------------------------------------

    @property
    def pending(self) -> bool:
        """Return whether the next step has something to do without new input."""
        if self.configuration is None:
            return self.plain.pending
        return bool(self._touched or self._directory.sends)

    def submit(
        self,
        mode: int,
        command: commands.Command,
        timeout: Nanos | None,
        now: Nanos,
        deduplicate: bool,
        key: bytes | None = None,
    ) -> PendingRequest:
        """Submit a command: see `ClientCore.submit`. In a sharded store, `key` selects the shard
        for a command that names no key itself."""
        request = PendingRequest(mode, command, now, timeout, deduplicate)
        request.routing_key = key
        if self.configuration is not None:
            self._wave.submitted += 1
            self._route(request)
        elif self._needs_probe(request):
            self._undecided.append(request)
            self.now = now  # the probe is submitted at `self.now`, which may be stale
            self.find_out_whether_sharded()
        else:
            self.plain.add_request(request)
        return request

    def _needs_probe(self, request: PendingRequest) -> bool:
        """Return whether a request has to wait until it is known if the store is sharded. That
        applies to a request that names the revisions of several shards, to a write that would span
        shards, and to a write behind one that waits."""
        if has_packed_revision(request.command):
            return True
        if request.mode != WRITE:
            return False
        if self._undecided:
            return True  # writes are sent in the order in which they were submitted
        if self.plain.responded_at or request.routing_key is not None:
            return False
        return spans_shards(request.command)

    @property
    def knows_store(self) -> bool:
        """Return whether a response has already shown that the store is sharded, or that it is
        not."""
        return self.configuration is not None or self.plain.responded_at > 0

    def shard_count(self) -> int:
        """Return the number of shards. It is 1 if the store is not sharded, or not yet known to
        be."""
        return 1 if self.configuration is None else len(self.configuration.owners)

    def find_out_whether_sharded(self) -> None:
        """Send an INFO request as a probe, unless one is pending. An unsharded store answers it,
        and a sharded one rejects it."""
        if self._probe is None or self._probe.done:
            info = commands.get_info()
            self._probe = self.plain.submit(READ, info, None, self.now, deduplicate=False)

    def _check_undecided(self, probe: PendingRequest) -> None:
        """Handle the requests that are held back until the client knows whether the store is
        sharded, and fail those whose deadline has passed.

        Only an unsharded store answers the request `probe`. So once it has, send the held requests,
        or refuse them if they name a revision of a sharded store.
        """
        undecided, self._undecided = self._undecided, []
        for request in undecided:
            if request.done:  # the caller has given up
                continue
            if self.now >= request.deadline:
                request.rejection = probe.rejection
                request.error, request.done = self.plain.timeout_error(request), True
            elif not probe.done:
                self._undecided.append(request)
            elif has_packed_revision(request.command):
                request.error, request.done = UsageError(NOT_SHARDED), True
            else:
                self.plain.add_request(request)
        if probe.done:
            self._probe = None
            self._route_watches()

    def _route(self, request: PendingRequest) -> None:
        """Pass a request to the core of its shard, or send it to all shards if it concerns all of
        them."""
        assert self.configuration is not None
        shard_count = len(self.configuration.owners)
        try:
            if request.routing_key is not None:
                shard: int | None = shard_of(request.routing_key, shard_count)
            else:
                shard = find_shard(request.command, shard_count)
            if shard is None:
                self._fan_out(request, shard_count)
            else:
                if request.command[0] == commands.RANGE and has_packed_revision(request.command):
                    request.command = at_shard_revisions(request.command, shard_count)[shard]
                self.shard_core(shard).add_request(request)
                self._touched.add(shard)
        except UsageError as error:
            request.error, request.done = error, True
            if request.send_count and request.mode == WRITE:
                request.error = OutcomeUnknown(BEFORE_SHARDING)

    def _fan_out(self, request: PendingRequest, shard_count: int) -> None:
        """Send a request to all shards. Before a range is deleted, its keys are counted in every
        shard. A range that is too large for one shard is then usually refused before any other has
        deleted its keys."""
        if request.send_count and request.mode == WRITE:
            request.done = True
            request.error = OutcomeUnknown(BEFORE_SHARDING)
            return
        mode, command = request.mode, request.command
        if command[0] == commands.DELETE_RANGE:
            _, start, end = command
            mode, command = READ, commands.key_range(start, end, 0, commands.COUNT_ONLY)
        parts = divide(command, shard_count, self._rng)
        self._fan_outs.append(FanOut(request, self._submit_parts(request, mode, parts)))

    def _submit_parts(
        self, request: PendingRequest, mode: int, parts: list[commands.Command]
    ) -> list[PendingRequest]:
        requests = []
        for shard, command in enumerate(parts):
            part = PendingRequest(
                mode, command, request.submitted_at, None, deduplicate=mode == WRITE
            )
            part.deadline = request.deadline
            self.shard_core(shard).add_request(part)
            self._touched.add(shard)
            requests.append(part)
        return requests

    def _collect_fan_outs(self) -> None:
        """Complete each request to all shards once every shard has answered or failed."""
        waiting = []
        for fan_out in self._fan_outs:
            request, parts = fan_out.request, fan_out.parts
            if request.done:  # the caller has given up
                for part in parts:
                    part.abandon()
                continue
            changing = [part for part in parts if part.mode == request.mode]
            request.send_count = max([part.send_count for part in changing], default=0)
            if all(part.done for part in parts) and not self._start_deletion(fan_out):
                self._complete(request, parts)
            else:
                waiting.append(fan_out)
        self._fan_outs = waiting

    def _start_deletion(self, fan_out: FanOut) -> bool:
        """Continue a DELETE_RANGE in a sharded store: once every shard has counted its keys in the
        range, send the deletion to all shards and return True.

        Return False if `fan_out` is another request or already the deletion itself, or if a count
        has failed. If a shard has too many keys, answer the request with TOO_MANY and return False.
        """
        request, parts = fan_out.request, fan_out.parts
        if request.command[0] != commands.DELETE_RANGE or parts[0].command[0] != commands.RANGE:
            return False
        if any(part.error is not None or part.answer[0] != commands.OK for part in parts):
            return False
        if (count := max([part.answer[3] for part in parts], default=0)) > commands.ROWS_MAX:
            request.answer = commands.TOO_MANY, "range", count, commands.ROWS_MAX
            request.done = True
            return False
        fan_out.parts = self._submit_parts(request, WRITE, [request.command] * len(parts))
        return True

    def _complete(self, request: PendingRequest, parts: list[PendingRequest]) -> None:
        if request.done:
            return
        request.done = True
        errors: list[EngineError] = [part.error for part in parts if part.error is not None]
        if not errors:
            try:
                request.answer = merge(request.command, [part.answer for part in parts])
            except OutcomeUnknown as error:
                request.error = error
            return
        request.error = errors[0]
        maybe_executed = any(part.mode == WRITE and part.send_count for part in parts)
        if maybe_executed and isinstance(errors[0], ConnectionFailed | OutcomeUnknown):
            request.error = _partial_write_error(parts, errors[0])

    # --- shards -----------------------------------------------------------------------------------

    def shard_core(self, shard: int) -> ShardCore:
        """Return the `ShardCore` that sends the requests of `shard`, and create it at the first
        call."""
        core = self._cores.get(shard)
        if core is None:
            assert self.configuration is not None
            owner = self.configuration.owners[shard]
            group = self._directory.groups.get(owner) or self._directory.seeds
            core = self._cores[shard] = ShardCore(shard, group, self._rng, self.contacted)
            core.now, core.window_sharers = self.now, self._cores.values()
        return core

    def touch(self, shard: int) -> None:
        """Note that `shard` has new requests or watches, so that the next call of `step` runs its
        `ShardCore`."""
        self._touched.add(shard)

    def _route_watches(self) -> None:
        for route in self.unrouted_watches:
            route(self)

    def adopt(self, configuration: ShardConfiguration) -> None:
        """Switch to a shard configuration if it is newer than the current one. Shards that are
        idle, or whose requests get no responses, are pointed at the groups that it names."""
        was_plain = self.configuration is None
        if not self._directory.adopt(configuration):
            return
        self.configuration = configuration
        if was_plain:
            if self._probe is not None:
                self._probe.done = True  # it has served its purpose
            undecided, self._undecided = self._undecided, []
            for request in (*self.plain.take_requests(), *undecided):
                request.rejection = ""
                if request.session_key is not None and not request.send_count:
                    # Drop its session, whose id has the group's time; the shard's time may be very
                    # different.
                    request.session_key = [b"", 0]
                self._route(request)
            self._route_watches()
            self.unrouted_watches.clear()
        for shard, core in self._cores.items():
            owner = self._directory.groups.get(configuration.owners[shard])
            if owner is not None and (core.is_idle or core.is_stuck):
                core.use_group(owner)
                self._touched.add(shard)

    # --- members: see `engine.kv.client.member_follower` ------------------------------------------

    def use_servers(self, servers: tuple[str, ...]) -> list[str]:
        """Replace the addresses of an unsharded store's replicas by `servers`, and return the old
        addresses that are no longer used."""
        unused = [server for server in self.plain.leader_cache.servers if server not in servers]
        for cache in (self.plain.leader_cache, self._directory.seeds):
            cache.current = servers.index(cache.server) if cache.server in servers else 0
            cache.servers = servers
        self.contacted.difference_update(unused)
        return unused

    def group_servers(self, count: int | None = None) -> list[str]:
        """Return the client endpoints of the first `count` groups of a sharded store, by default of
        all groups."""
        groups = [] if self.configuration is None else [*self.configuration.groups.values()]
        return [server for group in groups[:count] for server in group.clients]

    def on_configuration_number(self, server: str, number: int) -> None:
        """Handle the news that `server` has shard configuration `number`: request it if it is newer
        than the known one. If none is known, check whether the store has just become sharded."""
        if self.configuration is None:
            if self.plain.responded_at and not self.plain.store_is_sharded:
                self.find_out_whether_sharded()
        elif number > self.configuration.number:
            self._directory.request_configuration(server)

    # --- steps ------------------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        self.now = now
        if self.configuration is None:
            self.plain.step(now, events)
            if self._probe is not None:
                self._check_undecided(self._probe)
            if self.plain.store_is_sharded:
                self._learn_configuration(events)
            return
        routed: dict[int, list[Event]] = {}
        for event in events:
            if isinstance(event, Received):
                self._route_message(event.link, event.message, routed)
            elif isinstance(event, LinkChanged):
                self._on_link_change(event, routed)
        self._touched.update([shard for shard, at in self._wake_at.items() if at <= now])
        self._touched.update(routed)
        wave = self._wave
        holds = wave.holds(routed, now) and wave.submitted > 0
        if not holds:
            self._touched |= wave.held
            wave.held.clear()
        for shard in sorted(self._touched):
            self._cores[shard].step(now, routed.get(shard, ()))
        if holds:
            wave.held |= self._touched
            self._touched.clear()
        if self._fan_outs:
            self._collect_fan_outs()

    def _learn_configuration(self, events: Sequence[Event]) -> None:
        """Request the first shard configuration from the connected replicas, and adopt it if it is
        among `events`. This runs once the store has turned out to be sharded."""
        for event in events:
            if isinstance(event, LinkChanged) and event.up:
                self._directory.request_configuration(event.link.principal)
            elif not isinstance(event, Received):
                continue
            elif isinstance(event.message, Groups):
                self._first_groups[event.link] = event.message
            elif isinstance(event.message, Configuration) and event.message.configuration:
                if event.link in self._first_groups:
                    self._directory.on_groups(self._first_groups[event.link])
                self.adopt(event.message.configuration)
                return
        self._directory.refresh(self.now)

    def _on_link_change(self, event: LinkChanged, routed: dict[int, list[Event]]) -> None:
        if event.up:
            self._directory.connected.add(event.link.principal)
            self._directory.greet(event.link.principal)
        else:
            self._directory.connected.discard(event.link.principal)
        for shard in self._cores:
            routed.setdefault(shard, []).append(event)

    def _route_message(self, link: Link, message: Any, routed: dict[int, list[Event]]) -> None:
        """Distribute a server's `message` to the shards that it concerns, by adding events to
        `routed`. A response for several shards is split. Messages about groups, configurations,
        watches and moved shards are handled at once instead."""
        kind = type(message)
        if kind is ClientResponse:
            frames: dict[int, list[bytes]] = {}
            for frame in message.frames:
                frames.setdefault(shard_of_frame(frame), []).append(frame)
            for shard, part in frames.items():
                response = ClientResponse(message.sender, tuple(part))
                routed.setdefault(shard, []).append(Received(link, response))
        elif kind in (Rejected, WrongShard):
            numbers: dict[int, list[int]] = {}
            for number in message.numbers:
                numbers.setdefault(shard_in(number), []).append(number)
            for shard, refused in numbers.items():
                if kind is WrongShard and shard in self._cores:
                    self._on_wrong_shard(link.principal, shard, refused, message)
                else:
                    event = Received(link, message._replace(numbers=tuple(refused)))
                    routed.setdefault(shard, []).append(event)
        elif kind is Groups:
            self._directory.on_groups(message)
        elif kind is Time and message.number == search_number(shard_in(message.number)):
            self._on_shard_found(link.principal, shard_in(message.number))
        elif kind in WATCH_MESSAGES and (shard := shard_in(message.number)) in self._cores:
            # Handle it at once, as `WrongShard` is, so that a group's last progress report is seen
            # before its refusal.
            self._cores[shard].watch_registry.on_message(link.principal, message)
            self._touched.add(shard)
        elif kind is Time:
            routed.setdefault(shard_in(message.number), []).append(Received(link, message))
        elif kind is Configuration and message.configuration is not None:
            self.adopt(message.configuration)
        for shard in routed.keys() - self._cores.keys():
            del routed[shard]  # a late response to a request from before the store was sharded

    def _on_wrong_shard(
        self, server: str, shard: int, numbers: Sequence[int], message: WrongShard
    ) -> None:
        assert self.configuration is not None
        core = self._cores[shard]
        core.now = self.now
        self._directory.add_former_group(message.holder, message.endpoints)
        if search_number(shard) in numbers:
            return
        holder = self._directory.groups.get(message.holder)
        if holder is core.leader_cache:
            holder = None
        core.on_refused(server, numbers, holder)
        self._touched.add(shard)
        if message.configuration > self.configuration.number:
            self._directory.refresh(self.now, [server])

    def ready(self) -> Ready:
        if self.configuration is None:
            ready = self.plain.ready()
            if self._directory.sends:
                ready = ready._replace(sends=self._after_directory(ready.sends))
            if self.plain.store_is_sharded:
                ready = ready._replace(wake_at=earliest(ready.wake_at, self._directory.refresh_at))
            if self._undecided:
                deadline = min(request.deadline for request in self._undecided)
                ready = ready._replace(wake_at=earliest(ready.wake_at, deadline))
            return ready
        touched, self._touched = sorted(self._touched), set()
        sends: list[Send] = []
        for shard in touched:
            core = self._cores[shard]
            ready = core.ready()
            sends += ready.sends
            self._wake_at.pop(shard, None)
            if ready.wake_at is not None:
                self._wake_at[shard] = ready.wake_at
                if core.is_stuck:
                    self._search(core)
        if self._fan_outs:
            self._collect_fan_outs()  # a part may be refused before it is sent
        wake_at = self.now if self._touched else min(self._wake_at.values(), default=None)
        if self._wave.held:
            wake_at = self._wave.hold_until
        elif sends:
            self._wave.begin(touched, self.now)
        if len(touched) > 1:
            sends = _combine_requests(sends)
        return only_sends(self._after_directory(sends), wake_at)

    def _search(self, core: ShardCore) -> None:
        """Look for the group that serves a shard whose requests get no responses."""
        self._directory.refresh(self.now)
        if self.now >= core.search_at:
            core.search_at = self.now + CONFIGURATION_INTERVAL
            self._directory.search(core.shard, core.leader_cache)

    def _on_shard_found(self, server: str, shard: int) -> None:
        core, group = self._cores.get(shard), self._directory.group_at(server)
        if core is not None and group is not None and core.is_stuck:
            core.use_group(group)
            self._touched.add(shard)

    def _after_directory(self, sends: Sequence[Send]) -> tuple[Send, ...]:
        """Return `sends` with the pending messages of the `GroupDirectory` put in front, since
        those must be sent first."""
        first, self._directory.sends = self._directory.sends, []
        return (*first, *sends)

    def check(self) -> None:
        """Do nothing: the `Core` interface requires this check of invariants, but this core has
        none."""
