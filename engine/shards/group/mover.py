"""Shard mover: follows the configurations and copies shards between groups, without I/O.

It is active on the leader of a group only. Everything that must survive a change of leadership is
in `GroupState`, so a new leader continues from there. Its work, which never waits for other work:

* ask the controllers for the next configuration, and adopt it (`engine.shards.group.follower`)
* copy arriving shards, a few at a time, from the groups that hold them
* hand over shards to their new owners: a snapshot first, then the entries since; when the new owner
  has almost all of them, freeze the shard and send the rest
* ask the new owners of frozen shards whether they have stored them, and delete the copies here
"""

from __future__ import annotations

from collections.abc import Callable

from engine.kv.messages import Configuration
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND, Link, Nanos, earliest, peer
from engine.shards.group.follower import POLL_INTERVAL, ControllerFollower, Send
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import (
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
from engine.shards.messages import (
    ABANDONED,
    ELSEWHERE,
    NOT_LEADER,
    PART,
    PENDING,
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
)

RETRY_INTERVAL: Nanos = SECOND // 50
"""Delay before a request about a shard move is repeated, after the other group could not answer it.
"""
RESPONSE_TIMEOUT: Nanos = SECOND // 5
DOUBLINGS_MAX = 3
"""Maximal number of times that the timeout for fetching a part of a shard from another group
(`RESPONSE_TIMEOUT`) is doubled after unanswered requests."""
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
"""Maximal number of received parts of a shard that may be waiting to be committed and applied. At
this number, the leader stops requesting further parts."""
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


class ShardFetch:
    """Progress of this leader in fetching one shard from another group: which group and replica to
    ask next, and when. `number` identifies the pending request to the replica at `address`, and is
    0 if there is none."""

    __slots__ = (
        "address",
        "ahead",
        "asked_at",
        "candidate",
        "failures",
        "group",
        "is_fast",
        "leader",
        "loads",
        "next_at",
        "number",
        "server",
        "since",
        "timeouts",
    )

    def __init__(self, since: int) -> None:
        self.since = since
        self.candidate = self.server = self.timeouts = self.number = self.group = 0
        self.failures = 0
        """Number of requests in a row that `group` could not answer."""
        self.address = self.leader = ""
        self.next_at: Nanos = 0
        self.asked_at: Nanos = 0
        self.is_fast = False
        """True if the last part of the shard arrived so quickly that a large part would arrive
        within the timeout too."""
        self.loads = 0
        """Number of parts of the shard that have been received, but not yet committed and
        applied."""
        self.ahead: tuple[int, int] | None = None
        """(Transfer ID, number of items received) with which to request the next part of the shard,
        before the parts already received have been applied. None if the next request must wait
        until they are."""

    @property
    def must_wait(self) -> bool:
        """Return whether the next part of the shard cannot be requested until an earlier part has
        been applied."""
        return self.loads >= (1 if self.ahead is None else LOADS_MAX)

    def try_next_server(self) -> None:
        self.server, self.failures, self.leader = self.server + 1, self.failures + 1, ""
        self.is_fast = False

    def try_next_group(self) -> None:
        self.candidate, self.failures, self.leader = self.candidate + 1, 0, ""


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
        self._requests = -1
        self._quiet_at: Nanos = 0
        self._now: Nanos = 0
        self._commands: list[LogCommand] = []
        self._in_flight: set[tuple[type, int]] = set()
        """(Command class, shard) of each log command that has been proposed but not applied yet."""
        self.follower = ControllerFollower(state, identity, send, self._propose)
        self._fetches: dict[int, ShardFetch] = {}
        self._active: set[int] = set()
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
        times = [self.follower.poll_at, *[fetch.next_at for fetch in active if not fetch.must_wait]]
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
        fetch.loads -= 1
        end = command.copy, command.position + len(command.items)
        if arriving is None or (arriving.copy, arriving.position) != end or not arriving.position:
            fetch.ahead, fetch.number, fetch.next_at = None, 0, self._now + pause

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
            if copy is not None and copy.waiting is not None:
                waiting, copy.waiting = copy.waiting, None
                self._on_fetch(*waiting)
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
            if fetch.number and fetch.address == address:
                fetch.number, fetch.next_at = 0, now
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
            if not fetch.must_wait and self._now >= fetch.next_at:
                self._request_part(shard, fetch)

    def _request_part(self, shard: int, fetch: ShardFetch) -> None:
        state = self._state
        arriving = state.arriving[shard]
        if fetch.number:  # the last request had no response
            fetch.try_next_server()
            fetch.timeouts += 1
            self._yield_turn(shard)
        candidates = [group for group in state.owner_history[shard] if group != state.group]
        fetch.next_at = self._now + (RESPONSE_TIMEOUT << min(fetch.timeouts, DOUBLINGS_MAX))
        if not candidates:
            return  # the only copy is frozen here, until it is clear that it is the latest
        if fetch.failures and fetch.failures >= len(state.endpoints[fetch.group].peers):
            fetch.try_next_group()  # one that is down may never have held the shard
        fetch.group = candidates[fetch.candidate % len(candidates)]
        endpoints = state.endpoints[fetch.group].peers
        server = fetch.leader or (endpoints[fetch.server % len(endpoints)] if endpoints else "")
        self._number += 1
        fetch.number = self._number | level_flags(state.format_level)
        large_bytes = FETCHES_MAX * LOADS_MAX * LARGE_PART_FACTOR * self._part_bytes
        if self._is_quiet() and fetch.is_fast and self.has_room(large_bytes):
            fetch.number |= TAKES_LARGE_PARTS
        digest = arriving.machine.digest if arriving.loader.complete and not fetch.loads else None
        position = (
            fetch.ahead if fetch.loads and fetch.ahead else (arriving.copy, arriving.position)
        )
        request = FetchShard(fetch.number, state.group, shard, fetch.since, *position, digest)
        fetch.address, fetch.asked_at = server, self._now
        if server:
            self._ask(fetch.group, server, request)

    def source_of(self, shard: int) -> int:
        """Return the group from which a shard was last requested, or 0."""
        return self._fetches[shard].group if shard in self._fetches else 0

    def _yield_turn(self, shard: int) -> None:
        """Pause the fetching of a shard that makes no progress, if other shards are waiting for
        their turn."""
        if len(self._state.arriving) > FETCHES_MAX:
            self._active.discard(shard)

    def _on_part(self, part: ShardPart) -> None:
        fetch, arriving = self._fetches.get(part.shard), self._state.arriving.get(part.shard)
        if fetch is None or arriving is None or part.number != fetch.number:
            return
        if part.checksum != items_checksum(part.items):
            return  # it is requested again, like a lost one
        fetch.number, fetch.next_at = 0, self._now + RETRY_INTERVAL
        if part.status == PART:
            fetch.loads += 1
            fetch.next_at, fetch.timeouts, fetch.failures = self._now, 0, 0
            size, took = sum(map(item_bytes, part.items)), self._now - fetch.asked_at
            fetch.is_fast = took * LARGE_PART_FACTOR * self._part_bytes < size * RESPONSE_TIMEOUT
            end = part.copy, part.position + len(part.items)
            fetch.ahead = end if part.digest is None else None
            content = part.copy, part.position, part.items, part.digest
            self._commands.append(LoadShard(0, part.shard, fetch.since, *content))
            self._wake_now()
            return
        if part.status == NOT_LEADER and part.leader not in ("", fetch.address):
            fetch.leader, fetch.next_at = part.leader, self._now
        elif part.status in (NOT_LEADER, WAIT):
            fetch.try_next_server()
        elif part.status == ELSEWHERE:
            fetch.try_next_group()
            if fetch.candidate % len(self._state.owner_history[part.shard]):
                fetch.next_at = self._now  # all others are asked before the first one again
        if part.status != NOT_LEADER:
            self._yield_turn(part.shard)
        self._wake_now()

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
        if request.since > state.configuration.number:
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

    def _send_part(self, link: Link, request: FetchShard, machine: KvStateMachine) -> None:
        """Send the next part of a shard to its new owner. A repeated request gets the previous part
        again. A request for any other position restarts the transfer from the beginning.

        If only the last part is left, or the transfer cannot catch up with the clients' writes,
        first propose to stop serving the shard, and answer once that is applied.
        """
        shard, position = request.shard, (request.copy, request.position)
        copy = self._copies.get(shard)
        if (
            copy is None
            or copy.machine is not machine
            or copy.receiver != (request.group, request.since)
            or position not in (copy.last_request, copy.next_request)
        ):
            copy = self._start_copy(request, machine)
        copy.used_at = self._now
        if copy.last_part is not None and position == copy.last_request:
            self._send(link, copy.last_part._replace(number=request.number))
            return
        is_frozen = shard in self._state.frozen
        cannot_catch_up = not is_frozen and copy.overruns >= OVERRUNS_MAX
        is_large = self._is_quiet() and request.number & TAKES_LARGE_PARTS
        size = self._part_bytes * (LARGE_PART_FACTOR if is_large else 1)
        is_complete = not cannot_catch_up and copy.read(size)
        if cannot_catch_up or (is_complete and not is_frozen):
            copy.waiting = link, request
            self._propose(FreezeShard(0, shard, request.since, request.group))
            return
        digest = machine.digest if is_complete else None
        items = copy.take_items()
        content = copy.number, copy.position, items, digest
        part = ShardPart(request.number, shard, PART, *content, checksum=items_checksum(items))
        copy.position += len(part.items)
        copy.last_part, copy.last_request = part, position
        copy.next_request = copy.number, copy.position
        self._send(link, part)

    def _start_copy(self, request: FetchShard, machine: KvStateMachine) -> ShardCopy:
        """Start a new transfer of a shard to its new owner. The transfer's number contains the Raft
        term, so it is greater than any number that an earlier leader has used."""
        self._drop_copy(request.shard)
        self._copy_number += 1
        copy = ShardCopy(self._term << 32 | self._copy_number, request, machine)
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


def _can_load(request: FetchShard, machine: KvStateMachine) -> bool:
    return not level_flags(machine.format_level) & ~request.number


def _command_key(command: LogCommand) -> tuple[type, int]:
    return type(command), getattr(command, "shard", -1)
