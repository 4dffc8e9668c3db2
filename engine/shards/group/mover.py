"""Shard mover: follows the configurations and copies shards between groups, without I/O.

It is active on the leader of a group only. Everything that must survive a change of leadership is
in `GroupState`, so a new leader continues from there. Its work, which never waits for other work:

* ask the controllers for the next configuration, and adopt it (`engine.shards.group.follower`)
* copy arriving shards, a few at a time, from the groups that hold them
* hand over shards to their new owners: a snapshot first, then the entries since; when the new owner
  has almost all of them, freeze the shard and send the rest
* ask the new owners of frozen shards whether they have stored them, and delete the copies here

Parts are requested as `engine.transfer` describes: several at a time, and again only if they are
known to be lost.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from engine.kv.messages import Configuration
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND, Link, Nanos, earliest, peer
from engine.shards.group.follower import POLL_INTERVAL, ControllerFollower, Send
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import (
    SNAPSHOT_CHUNK,
    AdoptConfiguration,
    DeleteShard,
    FreezeShard,
    LoadShard,
    LogCommand,
    RecordIdentities,
    ResumeShard,
    item_bytes,
)
from engine.shards.group.shard_copy import ShardCopy
from engine.shards.group.shard_fetch import PartRequest, ShardFetch
from engine.shards.messages import (
    ABANDONED,
    AHEAD_UNIT,
    ELSEWHERE,
    NOT_LEADER,
    PART,
    PARTS_AHEAD_MAX,
    PENDING,
    PROBE,
    PROBE_SINCE,
    SENDS_AHEAD,
    SUPERSEDED,
    TAKES_LARGE_PARTS,
    WAIT,
    Addressed,
    Admission,
    FetchShard,
    GetTakeovers,
    ShardPart,
    TakeoverStates,
    items_checksum,
    level_flags,
    parts_ahead,
)
from engine.transfer import Window

RETRY_INTERVAL: Nanos = SECOND // 50
"""Delay before a request about a shard move is repeated, after the other group could not answer it.
"""
RESPONSE_TIMEOUT: Nanos = SECOND // 5
"""Time without an answer about a part of a shard after which the next replica is asked."""
DOUBLINGS_MAX = 3
"""Maximal number of times that `RESPONSE_TIMEOUT` is doubled while no part arrives."""
FETCHES_MAX = 4
"""Maximal number of shards that a group fetches from other groups at the same time."""
PART_BYTES = 1 << 17
"""Target size of the parts in which a shard is sent to its new owner. Each part becomes one entry
in the new owner's log."""
LARGE_PART_FACTOR = 8
"""Factor by which a shard is sent in larger parts while neither group has client requests. Large
parts need far fewer log entries, but each would delay a client's request by several milliseconds.
"""
QUIET_AFTER: Nanos = SECOND // 5
"""Time without client requests after which a group counts as quiet, and may move shards in larger
parts."""
LOADS_MAX = 4
"""Number of received parts of a shard that may be waiting to be committed and applied. Beyond it,
the leader requests only small parts, and only as many as a long round trip needs."""
OVERRUNS_MAX = 8
"""Number of times that a shard's transfer may fall behind the clients' writes to that shard. After
that, the group stops serving the shard for the rest of the transfer, since the copy would otherwise
never catch up."""
COPY_TIMEOUT: Nanos = 10 * SECOND
"""Time after which an outgoing shard transfer is dropped if the receiver requests no further
part."""
MOVES_MAX = 1024
"""Maximum number of shard moves about which one `GetTakeovers` request asks the new owner whether
it has stored the shard."""


class ShardMover:
    """Moves shards to and from other groups, on the leader of a group.

    Call `step` in each iteration of the event loop, `on_message` for each message from another
    group, and `on_applied` for each applied command.

    `identity` becomes the group's identity if it has none yet. `count_requests` returns the number
    of client requests that the group has answered. It lets an idle group move shards in larger
    parts; without it, all parts are small.
    """

    def __init__(
        self,
        state: GroupState,
        term: int,
        send: Send,
        part_bytes: int = PART_BYTES,
        identity: str = "",
        count_requests: Callable[[], int] | None = None,
    ) -> None:
        self._state, self._term, self._send = state, term, send
        self._part_bytes, self._count_requests = part_bytes, count_requests
        self.has_room: Callable[[int], bool] = lambda size: True
        """Returns whether the group can store this many more bytes without reaching the share of
        its quota at which it stops receiving shards."""
        self.admits_part: Callable[[int], bool] = lambda shard: True
        """Returns whether the quota leaves room for a further part of this shard's snapshot."""
        self._requests = -1
        self._quiet_at: Nanos = 0
        self._now: Nanos = 0
        self._commands: list[LogCommand] = []
        self._in_flight: set[tuple[type, int]] = set()
        """(Command class, shard) of each log command that has been proposed but not applied yet."""
        self.follower = ControllerFollower(state, identity, send, self._propose)
        self._fetches: dict[int, ShardFetch] = {}
        self._active: set[int] = set()
        self._windows: defaultdict[int, Window] = defaultdict(Window)
        """Number of parts to keep between request and application, for each sending group."""
        self._number = 0
        self._copies: dict[int, ShardCopy] = {}
        self._copy_number = 0
        self._check_at: Nanos = 0
        self._check_server = 0
        self.next_wakeup: Nanos | None = 0
        """Time at which `step` must be called next, even if no message arrives."""

    def step(self, now: Nanos) -> list[LogCommand]:
        """Poll the controller and advance the shard moves, as far as that is due. Return the
        commands to append to the log; the caller must fill in their `time`."""
        self._now = now
        if self.next_wakeup is not None and now >= self.next_wakeup:
            self.follower.poll(now)
            self._fetch_shards()
            self._check_takeovers()
            self._drop_unused_copies()
            self._schedule()
        commands, self._commands = self._commands, []
        return commands

    def stop(self) -> None:
        """Abort all outgoing shard transfers, since this replica no longer leads the group."""
        for shard in list(self._copies):
            self._drop_copy(shard)

    def _schedule(self) -> None:
        active = [self._fetches[shard] for shard in self._active]
        times = [self.follower.poll_at, *[one.next_at for one in active if not _must_wait(one)]]
        if self._state.frozen:
            times.append(self._check_at)
        self.next_wakeup = earliest(*times)

    def _wake_now(self) -> None:
        self.next_wakeup = self._now

    def _is_quiet(self) -> bool:
        """Return whether the group has had no client requests for `QUIET_AFTER`. Requests are
        noticed only when this method is called, so the time counts from the call that last noticed
        one."""
        if self._count_requests is None:
            return False
        if (requests := self._count_requests()) != self._requests:
            self._requests, self._quiet_at = requests, self._now + QUIET_AFTER
        return self._now >= self._quiet_at

    # --- commands ---------------------------------------------------------------------------------

    def _propose(self, command: LogCommand) -> None:
        """Queue a sharding command for the group's log, unless one of the same class for the same
        shard has been proposed and not applied yet."""
        key = _command_key(command)
        if key not in self._in_flight:
            self._in_flight.add(key)
            self._commands.append(command)

    def on_refused(self, command: LogCommand) -> None:
        """Handle a command that Raft has refused to append. It is proposed again later."""
        self._in_flight.discard(_command_key(command))
        if isinstance(command, LoadShard):
            self._end_load(command, RETRY_INTERVAL)
            self._wake_now()

    def _end_load(self, command: LoadShard, pause: Nanos) -> None:
        """Record that `command`, which loads one received part of a shard, was applied or refused.
        If the part was not added to this group's copy of the shard, the parts fetched after it are
        useless too. Fetching then resumes after `pause`, from the end of what has been stored."""
        fetch, arriving = self._fetches.get(command.shard), self._state.arriving.get(command.shard)
        if fetch is None or fetch.since != command.since or not fetch.loads:
            return
        request = fetch.loads.pop(0)
        end = command.copy, command.position + len(command.items)
        if arriving is None or (arriving.copy, arriving.position) != end or not arriving.position:
            fetch.ahead, fetch.awaited, fetch.next_at = None, "", self._now + pause
            fetch.requests.clear()
        else:
            self._windows[request.group].on_answer(self._now - request.asked_at, request.in_flight)

    def on_applied(self, command: LogCommand) -> None:
        """Continue the shard moves, or the polling of the controller, that were waiting for this
        log command to be applied."""
        self._in_flight.discard(_command_key(command))
        if isinstance(command, AdoptConfiguration | RecordIdentities):
            self.follower.poll_at = 0
        elif isinstance(command, LoadShard):
            self._end_load(command, POLL_INTERVAL)
        elif isinstance(command, FreezeShard):
            copy = self._copies.get(command.shard)
            if copy is not None:
                waiting, copy.waiting = copy.waiting, []
                for link, request in waiting:
                    self._on_fetch(link, request)
            self._check_at = self._now + RETRY_INTERVAL
        elif isinstance(command, DeleteShard | ResumeShard):
            self._drop_copy(command.shard)
        self._wake_now()

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        """Handle a message of a controller or of another group."""
        self._now = now
        if isinstance(message, FetchShard):
            self._on_fetch(link, message)
        elif isinstance(message, ShardPart):
            self._on_part(message)
        elif isinstance(message, TakeoverStates):
            self._on_takeover_states(message)
        elif isinstance(message, Admission | Configuration):
            self.follower.on_message(message)

    def on_connect(self, now: Nanos, address: str) -> None:
        """Resend the pending requests to the replica at `address`, which has just been connected.
        Requests that were sent before the connection was open are lost."""
        self._now = now
        for fetch in self._fetches.values():
            if fetch.awaited == address:
                fetch.next_at = now
            fetch.forget(address)
        if address in self.follower.controllers:
            self.follower.poll_at = now
        self._check_at = now
        self._wake_now()

    # --- other groups -----------------------------------------------------------------------------

    def _ask(self, group: int, server: str, request: FetchShard | GetTakeovers) -> None:
        """Send a request to a replica of another group. If that group's identity is known, address
        the request to it, so that a different group at the same endpoint ignores it."""
        state = self._state
        receiver = state.identity_of(group)
        addressed = Addressed(receiver, state.group, state.identity, request)
        self._send(peer(server), addressed if receiver else request)

    # --- arriving shards --------------------------------------------------------------------------

    def _fetch_shards(self) -> None:
        """Choose up to `FETCHES_MAX` arriving shards to copy at a time, and request the next part
        of each one that is due."""
        arriving = self._state.arriving
        for shard, fetch in list(self._fetches.items()):
            if shard not in arriving or arriving[shard].since != fetch.since:
                del self._fetches[shard]
                self._active.discard(shard)
        if not arriving:
            self._windows.clear()
        if len(self._active) < min(len(arriving), FETCHES_MAX):
            for shard in arriving.keys() - self._fetches.keys():
                self._fetches[shard] = ShardFetch(arriving[shard].since)
            idle = sorted(
                self._fetches.keys() - self._active,
                key=lambda shard: (self._fetches[shard].next_at, shard),
            )
            self._active.update(idle[: FETCHES_MAX - len(self._active)])
        for shard in sorted(self._active):
            fetch = self._fetches[shard]
            if not _must_wait(fetch) and self._now >= fetch.next_at:
                self._ask_next(shard, fetch)
            while self._may_request_ahead(fetch):
                if not fetch.requests:
                    fetch.awaited, fetch.next_at = fetch.leader, self._now + RESPONSE_TIMEOUT
                self._request_part(shard, fetch, fetch.leader)
                fetch.promised = max(fetch.promised, len(fetch.requests) - 1)

    def _ask_next(self, shard: int, fetch: ShardFetch) -> None:
        """Choose a replica, and request a part from it. If it already has a request, or the part
        would not fit the quota, send it a probe instead."""
        state = self._state
        if fetch.awaited:
            fetch.try_next_server()
            fetch.timeouts += 1
            self._yield_turn(shard)
        candidates = [group for group in state.owner_history[shard] if group != state.group]
        fetch.next_at = self._now + (RESPONSE_TIMEOUT << min(fetch.timeouts, DOUBLINGS_MAX))
        if not candidates:
            return  # the only copy is frozen here, until it is clear that it is the latest
        fetch.lacks_room = fetch.lacks_room and not self.admits_part(shard)
        if fetch.lacks_room:
            self._probe(shard, fetch.group, fetch.leader, 0)  # so that the sender keeps its copy
            self._yield_turn(shard)
            return
        if fetch.failures and fetch.failures >= len(state.endpoints[fetch.group].peers):
            fetch.try_next_group()  # one that is down may never have held the shard
        fetch.group = candidates[fetch.candidate % len(candidates)]
        endpoints = state.endpoints[fetch.group].peers
        if not (fetch.leader or endpoints):
            fetch.try_next_server()
            return
        server = fetch.awaited = fetch.leader or endpoints[fetch.server % len(endpoints)]
        if numbers := fetch.numbers_at(server):
            self._probe(shard, fetch.group, server, numbers[-1])
        else:
            self._request_part(shard, fetch, server)

    def _probe(self, shard: int, group: int, server: str, after: int) -> None:
        """Send a probe that follows the request with the number `after`."""
        probe = FetchShard(after | PROBE, self._state.group, shard, PROBE_SINCE, 0, 0, None)
        self._ask(group, server, probe)

    def _may_request_ahead(self, fetch: ShardFetch) -> bool:
        """Return whether to request a further part from the replica that sent the last one."""
        if fetch.ahead is None or not fetch.ahead[0] & SENDS_AHEAD or not fetch.is_confirmed:
            return False
        if not fetch.leader or len(fetch.numbers_at(fetch.leader)) < len(fetch.requests):
            return False
        if self._in_flight_from(fetch.group) >= self._windows[fetch.group].size:
            return False
        limit = LOADS_MAX if self._takes_large_parts(fetch) else PARTS_AHEAD_MAX
        return 0 < fetch.in_flight < limit and self._has_ample_room()

    def _in_flight_from(self, group: int) -> int:
        active = [self._fetches[shard] for shard in self._active]
        return sum([fetch.in_flight for fetch in active if fetch.group == group])

    def _has_ample_room(self) -> bool:
        """Return whether the group has room for the most bytes that can be in flight."""
        return self.has_room(FETCHES_MAX * LOADS_MAX * LARGE_PART_FACTOR * self._part_bytes)

    def _takes_large_parts(self, fetch: ShardFetch) -> bool:
        return self._is_quiet() and fetch.is_fast and self._has_ample_room()

    def _request_part(self, shard: int, fetch: ShardFetch, server: str) -> None:
        state, arriving = self._state, self._state.arriving[shard]
        self._number += 1
        skipped = len(fetch.numbers_at(server))
        number = self._number | level_flags(state.format_level) | skipped * AHEAD_UNIT
        if self._takes_large_parts(fetch):
            number |= TAKES_LARGE_PARTS
        is_loaded = arriving.loader.complete and not fetch.loads and not skipped
        digest = arriving.machine.digest if is_loaded else None
        position = (
            fetch.ahead if fetch.loads and fetch.ahead else (arriving.copy, arriving.position)
        )
        count = self._in_flight_from(fetch.group) + 1
        fetch.requests[number] = PartRequest(server, fetch.group, fetch.candidate, self._now, count)
        request = FetchShard(number, state.group, shard, fetch.since, *position, digest)
        self._ask(fetch.group, server, request)

    def source_of(self, shard: int) -> int:
        """Return the group from which a shard was last requested, or 0."""
        return self._fetches[shard].group if shard in self._fetches else 0

    def _yield_turn(self, shard: int) -> None:
        """Pause the fetching of a shard that makes no progress, if other shards are waiting for
        their turn. A part that may be under way gets more time, or a slow link would soon carry
        parts of all shards at once."""
        fetch = self._fetches[shard]
        is_slow = fetch.requests and fetch.timeouts <= (DOUBLINGS_MAX if fetch.is_confirmed else 1)
        if len(self._state.arriving) > FETCHES_MAX and not is_slow:
            self._active.discard(shard)

    def _on_part(self, part: ShardPart) -> None:
        fetch, number = self._fetches.get(part.shard), part.number & ~PROBE
        if fetch is None or number not in fetch.requests or part.shard not in self._state.arriving:
            return
        if part.checksum != items_checksum(part.items):
            return  # it is requested again, like a lost one
        request = fetch.requests[number]
        self._wake_now()
        if part.status == PART and number == fetch.numbers_at(request.address)[0]:
            del fetch.requests[number]
            self._load(fetch, request, part)
            return
        is_awaited = fetch.awaited in (request.address, "")
        fetch.forget(request.address)
        if part.status == PART or (part.status == WAIT and part.number & PROBE):
            self._continue_with(fetch, request)  # an earlier request, or its answer, was lost
        elif is_awaited or not fetch.requests:
            self._on_refusal(fetch, request, part)

    def _continue_with(self, fetch: ShardFetch, request: PartRequest) -> None:
        """End the search for the shard at the replica that has answered `request`."""
        fetch.requests = {n: fetch.requests[n] for n in fetch.numbers_at(request.address)}
        fetch.leader, fetch.group = request.address, request.group
        fetch.candidate, fetch.failures = request.candidate, 0
        fetch.awaited = request.address if fetch.requests else ""
        fetch.next_at = self._now + (RESPONSE_TIMEOUT if fetch.requests else 0)

    def _load(self, fetch: ShardFetch, request: PartRequest, part: ShardPart) -> None:
        """Propose a received part to the log, unless the quota forbids that. The last part and the
        entries after the snapshot are always accepted: the shard may be frozen by then."""
        has_snapshot = any(time == SNAPSHOT_CHUNK for time, _ in part.items)
        may_drop = has_snapshot and part.digest is None and not fetch.promised
        fetch.lacks_room = may_drop and not self.admits_part(part.shard)
        if fetch.lacks_room or part.digest is not None:
            fetch.requests.clear()
        self._continue_with(fetch, request)
        if fetch.lacks_room:
            return
        fetch.loads.append(request)
        fetch.timeouts, fetch.is_confirmed, fetch.promised = 0, True, max(0, fetch.promised - 1)
        for other in [self._fetches[shard] for shard in self._active]:
            if other.numbers_at(request.address):  # its parts have waited behind this one
                other.timeouts = 0
        size, took = sum(map(item_bytes, part.items)), self._now - request.asked_at
        fetch.is_fast |= took * LARGE_PART_FACTOR * self._part_bytes < size * RESPONSE_TIMEOUT
        end = part.copy, part.position + len(part.items)
        fetch.ahead = end if part.digest is None else None
        content = part.copy, part.position, part.items, part.digest
        self._commands.append(LoadShard(0, part.shard, fetch.since, *content))

    def _on_refusal(self, fetch: ShardFetch, request: PartRequest, part: ShardPart) -> None:
        fetch.awaited, fetch.next_at = "", self._now + RETRY_INTERVAL
        fetch.is_confirmed = False
        if part.status == NOT_LEADER and part.leader not in ("", request.address):
            fetch.leader, fetch.next_at = part.leader, self._now
            fetch.is_confirmed = bool(fetch.numbers_at(part.leader))
        elif part.status in (NOT_LEADER, WAIT):
            fetch.try_next_server()
        elif part.status == ELSEWHERE:
            fetch.try_next_group()
            if fetch.candidate % len(self._state.owner_history[part.shard]):
                fetch.next_at = self._now  # all others are asked before the first one again
        if part.status != NOT_LEADER:
            self._yield_turn(part.shard)

    # --- shards that other groups take over -------------------------------------------------------

    def _on_fetch(self, link: Link, request: FetchShard) -> None:
        """Answer another group's request for the next part of a shard, or refuse it, for example if
        this group does not hold the shard. The last part is sent only once this group has stopped
        serving the shard."""
        state, shard = self._state, request.shard
        receiver = request.group, request.since
        frozen, served = state.frozen.get(shard), state.serving.get(shard)
        if not 0 <= shard < state.shard_count:
            return
        if request.number & PROBE:
            self._on_probe(link, request)
        elif request.since > state.configuration.number:
            self._refuse(link, request, WAIT)
        elif frozen is not None and (frozen.group, frozen.since) == receiver:
            # The shard's format level rose just before it was frozen.
            if not _can_load(request, frozen.machine):
                self._refuse(link, request, WAIT)
            elif request.digest == frozen.machine.digest:  # the copy is complete already
                content = request.copy, request.position, (), request.digest
                self._send(link, ShardPart(request.number, shard, PART, *content))
            else:
                self._send_part(link, request, frozen.machine)
        elif served is None:
            self._refuse(link, request, ELSEWHERE)
        elif (state.configuration.owners[shard], state.configuration.since[shard]) != receiver:
            self._refuse(link, request, SUPERSEDED)
        elif not _can_load(request, served.machine):
            # The receiver's format level is too low to load the shard. Freezing it now would leave
            # it served by no group.
            self._refuse(link, request, WAIT)
        else:
            self._send_part(link, request, served.machine)

    def _refuse(self, link: Link, request: FetchShard, status: int) -> None:
        self._send(link, ShardPart(request.number, request.shard, status))

    def _on_probe(self, link: Link, probe: FetchShard) -> None:
        """Answer a probe, unless it would overtake requests that wait for the shard to freeze."""
        copy = self._copies.get(probe.shard)
        if copy is not None and copy.receiver[0] == probe.group:
            copy.used_at = self._now
            if copy.waiting:
                self._freeze(probe.shard, copy)
                return
        self._refuse(link, probe, WAIT)

    def _freeze(self, shard: int, copy: ShardCopy) -> None:
        group, since = copy.receiver
        self._propose(FreezeShard(0, shard, since, group))

    def _send_part(self, link: Link, request: FetchShard, machine: KvStateMachine) -> None:
        """Send the requested part of a shard to its new owner. A request for a position that the
        copy has not kept restarts the transfer from the beginning.

        If only the last part is left, or the transfer cannot catch up with the clients' writes,
        first propose to stop serving the shard, and answer once that is applied.
        """
        shard, is_ahead = request.shard, parts_ahead(request) > 0
        copy = self._copies.get(shard)
        if (
            copy is None
            or copy.machine is not machine
            or copy.receiver != (request.group, request.since)
            or (index := copy.index_for(request)) is None
        ):
            if is_ahead:
                self._refuse(link, request, WAIT)
                return
            copy, index = self._start_copy(request, machine), 0
        copy.used_at = self._now
        if not is_ahead:
            copy.waiting.clear()  # the receiver has given up its earlier requests
        if index in copy.kept:
            self._send(link, copy.kept[index]._replace(number=request.number))
            return
        if copy.is_complete and is_ahead:
            return
        is_frozen = shard in self._state.frozen
        must_freeze = not is_frozen and (copy.overruns >= OVERRUNS_MAX or bool(copy.waiting))
        is_large = self._is_quiet() and request.number & TAKES_LARGE_PARTS
        size = self._part_bytes * (LARGE_PART_FACTOR if is_large else 1)
        is_complete = not must_freeze and copy.read(size)
        if must_freeze or (is_complete and not is_frozen):
            copy.waiting = [*copy.waiting[:PARTS_AHEAD_MAX], (link, request)]
            self._freeze(shard, copy)
            return
        part = copy.add_part(shard, machine.digest if is_complete else None)
        self._send(link, part._replace(number=request.number))

    def _start_copy(self, request: FetchShard, machine: KvStateMachine) -> ShardCopy:
        """Start a new transfer of a shard to its new owner. The transfer's number contains the Raft
        term, so it is greater than any number that an earlier leader has used."""
        self._drop_copy(request.shard)
        self._copy_number += 1
        copy = ShardCopy(self._term << 32 | SENDS_AHEAD | self._copy_number, request, machine)
        self._copies[request.shard] = copy
        served = self._state.serving.get(request.shard)
        if served is not None:
            served.tap = copy.tap
        return copy

    def _drop_copy(self, shard: int) -> None:
        copy = self._copies.pop(shard, None)
        if copy is not None:
            copy.close()
            served = self._state.serving.get(shard)
            if served is not None and served.tap is copy.tap:
                served.tap = None

    def _drop_unused_copies(self) -> None:
        for shard, copy in list(self._copies.items()):
            if self._now - copy.used_at > COPY_TIMEOUT:
                self._drop_copy(shard)

    # --- frozen shards ----------------------------------------------------------------------------

    def _check_takeovers(self) -> None:
        """For each shard that this group has stopped serving for a handover, ask the new owner
        whether it has stored the shard, so that the copy here can be deleted."""
        if not self._state.frozen or self._now < self._check_at:
            return
        self._check_at = self._now + POLL_INTERVAL
        self._check_server += 1
        moves: dict[int, list[tuple[int, int]]] = {}
        for shard, frozen in self._state.frozen.items():
            moves.setdefault(frozen.group, []).append((shard, frozen.since))
        for group, rows in moves.items():
            servers = self._state.endpoints[group].peers
            if servers:
                server = servers[self._check_server % len(servers)]
                self._ask(group, server, GetTakeovers(tuple(rows[:MOVES_MAX])))

    def _on_takeover_states(self, message: TakeoverStates) -> None:
        for shard, since, takeover in message.moves:
            frozen = self._state.frozen.get(shard)
            if frozen is None or frozen.since != since or takeover == PENDING:
                continue
            command = ResumeShard if takeover == ABANDONED else DeleteShard
            self._propose(command(0, shard, since))


def _must_wait(fetch: ShardFetch) -> bool:
    """Return whether no request can be sent until an earlier part has been applied."""
    return not fetch.requests and len(fetch.loads) >= (1 if fetch.ahead is None else LOADS_MAX)


def _can_load(request: FetchShard, machine: KvStateMachine) -> bool:
    return not level_flags(machine.format_level) & ~request.number


def _command_key(command: LogCommand) -> tuple[type, int]:
    return type(command), getattr(command, "shard", -1)
