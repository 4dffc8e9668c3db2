"""Groups of a sharded store in memory, for tests without processes, logs and disks.

A `MemoryGroup` applies entries to the production state, and its leader runs the production mover.
`MemoryNetwork` delivers their messages under a clock that the test controls.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from engine.kv import commands as c
from engine.kv.messages import Configuration, GetConfiguration
from engine.kv.sharding import (
    GroupEndpoints,
    ShardConfiguration,
    initial_sharding,
    number_for,
    shard_of,
)
from engine.sansio import SECOND, Link, Nanos, peer
from engine.shards.configurations import join_groups
from engine.shards.group.group_state import REFUSED, GroupState
from engine.shards.group.log_commands import AdoptConfiguration, LogCommand, encode_command
from engine.shards.group.mover import ShardMover
from engine.shards.messages import (
    NOT_LEADER,
    FetchShard,
    GetTakeovers,
    ShardPart,
    TakeoverStates,
)
from engine.wire.codec import decode, encode
from engine.wire.envelope import BODY_MAX

RAFT_GROUP = 1
CONTROLLER = "controller"
REPLICAS = 3
ITERATIONS_MAX = 50_000
"""Limit of loop iterations for one condition: a busy loop exceeds it."""


def keys_of(shard: int, shard_count: int, count: int) -> list[bytes]:
    """Return keys that belong to a shard."""
    found: list[bytes] = []
    number = 0
    while len(found) < count:
        key = b"key %d" % number
        if shard_of(key, shard_count) == shard:
            found.append(key)
        number += 1
    return found


def endpoints(group: int) -> GroupEndpoints:
    """Return the endpoints of a group with three replicas."""
    clients = tuple(f"client {group}.{replica}" for replica in range(REPLICAS))
    return GroupEndpoints(clients, tuple(f"{group}.{replica}" for replica in range(REPLICAS)))


def first_configurations(shard_count: int, *groups: int) -> list[ShardConfiguration]:
    """Return configuration 0, which has no groups, and one in which these groups have joined."""
    start = initial_sharding(shard_count, (CONTROLLER,))
    return [start, join_groups(start, {group: endpoints(group) for group in groups})]


def apply_command(state: GroupState, command: LogCommand) -> None:
    """Apply a command as an entry of the group's log."""
    state.apply(encode_command(command))


def adopt(state: GroupState, configurations: Iterable[ShardConfiguration]) -> None:
    """Let a group adopt configurations."""
    for configuration in configurations:
        apply_command(state, AdoptConfiguration(0, configuration))


def run_writes(
    state: GroupState,
    shard: int,
    *commands: c.Command,
    time: Nanos = 0,
    session: bytes = b"",
    sequence: int = 1,
) -> list[tuple[Any, ...]] | None:
    """Carry out writes in one frame, at a time of the group, and return the answers; None if the
    group refuses the shard."""
    requests = [c.request(session, sequence, command) for command in commands]
    frame = c.pack_frame(number_for(1, shard), *requests)
    (answers,) = state.apply(c.pack_entry(RAFT_GROUP, time, [(0, frame)]))
    return None if answers == REFUSED else c.unpack_answers(answers)[1]


def run_reads(state: GroupState, shard: int, *queries: c.Command) -> list[tuple[Any, ...]] | None:
    """Carry out reads and return the answers; None if the group refuses the shard."""
    answers = state.read(c.pack_frame(number_for(1, shard), *queries))
    return None if answers == REFUSED else c.unpack_answers(answers)[1]


def read_values(state: GroupState, shard: int) -> dict[bytes, bytes] | None:
    """Return the keys and values of a shard; None if the group refuses it."""
    answers = run_reads(state, shard, c.key_range(b"", b""))
    return None if answers is None else {row[0]: row[1] for row in answers[0][4]}


class MemoryGroup:
    """Group whose replicas share one state. Only the leader runs a mover."""

    def __init__(self, number: int, shard_count: int) -> None:
        self.number = number
        self.state = GroupState(RAFT_GROUP, number, shard_count, (CONTROLLER,))
        self.leader, self.term = 0, 1
        self.mover: ShardMover | None = None
        self.is_down = False
        self.count_requests: Callable[[], int] | None = None
        self.clock_offset: Nanos = 0
        """Replicated time of this group minus the time of the network."""
        self.proposed: list[LogCommand] = []
        """Commands of the leader that are not committed yet."""

    @property
    def leader_address(self) -> str:
        return endpoints(self.number).peers[self.leader % REPLICAS]

    def elect(self, leader: int, *, commits: bool = False) -> None:
        """Elect another leader. It has the commands that the last one had proposed if `commits` is
        set; otherwise they are lost."""
        if self.mover is not None:
            self.mover.stop()
        for command in self.proposed if commits else ():
            apply_command(self.state, command)
        self.leader, self.mover, self.proposed = leader, None, []
        self.term += 1


class Message(NamedTuple):
    """Message on its way from one address to another."""

    source: str
    target: str
    content: Any


class MemoryNetwork:
    """Groups and a controller that exchange messages in order."""

    def __init__(self, shard_count: int, group_count: int, part_bytes: int = 100) -> None:
        """Create the network. Shards are copied in parts of `part_bytes`."""
        self.part_bytes = part_bytes
        self.now: Nanos = SECOND
        self.shard_count = shard_count
        self.groups = {n: MemoryGroup(n, shard_count) for n in range(1, group_count + 1)}
        self.configurations = [initial_sharding(shard_count, (CONTROLLER,))]
        self.messages: deque[Message] = deque()
        self.is_lost: Callable[[Message], bool] = lambda message: False
        """Decides which messages are lost."""
        self.is_refused: Callable[[LogCommand], bool] = lambda command: False
        """Decides which commands are not appended to the log."""
        self.on_delivery: Callable[[Message], None] = lambda message: None
        """Called before each message that is delivered."""
        self.delivered: list[tuple[Nanos, Message]] = []
        """Delivered messages, each with its time."""

    # --- configurations ---------------------------------------------------------------------------

    def join(self, *groups: int) -> None:
        """Let groups join."""
        self.change(join_groups, {group: endpoints(group) for group in groups})

    def change(self, change: Callable[..., ShardConfiguration], *arguments: Any) -> None:
        """Publish the configuration that a function of `engine.shards.configurations` returns."""
        newest = self.configurations[-1]
        following = change(newest, *arguments)
        if following is not newest:
            self.configurations.append(following)

    # --- event loop -------------------------------------------------------------------------------

    def send_from(self, group: MemoryGroup) -> Callable[[Link, Any], None]:
        """Return the function by which the leader of a group sends. Messages are encoded and
        decoded, as on a real connection."""
        source = group.leader_address

        def send(link: Link, message: Any) -> None:
            kind, body = encode(message)
            assert len(body) <= BODY_MAX, f"{type(message).__name__} has {len(body):,} bytes"
            self.messages.append(Message(source, link.principal, decode(kind, body)))

        return send

    def step(self) -> bool:
        """Run one loop iteration of each leader; return whether there was anything to do."""
        is_busy = False
        for group in self.groups.values():
            if group.is_down:
                continue
            if group.mover is None:
                send = self.send_from(group)
                group.mover = ShardMover(
                    group.state, group.term, send, self.part_bytes, "", group.count_requests
                )
            proposed, group.proposed = group.proposed, group.mover.step(self.now)
            for command in proposed:
                is_busy = True
                self._apply(group, command)
            is_busy = is_busy or bool(group.proposed)
        for _ in range(len(self.messages)):
            is_busy = True
            self._deliver(self.messages.popleft())
        return is_busy

    def _apply(self, group: MemoryGroup, command: LogCommand) -> None:
        assert group.mover is not None
        if self.is_refused(command):
            group.mover.on_refused(command)
            return
        apply_command(group.state, command._replace(time=self.now + group.clock_offset))
        group.mover.on_applied(command)

    def _deliver(self, message: Message) -> None:
        if self.is_lost(message):
            return
        self.on_delivery(message)
        self.delivered.append((self.now, message))
        link = peer(message.source)
        if message.target == CONTROLLER:
            self._answer_configuration(message)
            return
        group = self.groups[int(message.target.split(".")[0])]
        if group.is_down:
            return
        if isinstance(message.content, GetTakeovers):
            rows = [(*move, group.state.takeover_state(*move)) for move in message.content.moves]
            self.messages.append(message._replace(
                source=message.target, target=message.source, content=TakeoverStates(tuple(rows))
            ))  # fmt: skip
        elif message.target == group.leader_address and group.mover is not None:
            group.mover.on_message(self.now, link, message.content)
        elif isinstance(message.content, FetchShard):
            request = message.content
            part = ShardPart(request.number, request.shard, NOT_LEADER, leader=group.leader_address)
            self.messages.append(Message(message.target, message.source, part))

    def _answer_configuration(self, message: Message) -> None:
        request = message.content
        if not isinstance(request, GetConfiguration):
            return  # like a controller of a release without identities
        is_known = request.wanted < len(self.configurations)
        found = self.configurations[request.wanted] if is_known else None
        answer = Configuration(1, request.number, found)
        self.messages.append(Message(CONTROLLER, message.source, answer))

    def run_until(self, condition: Callable[[], bool], seconds: float = 60.0) -> None:
        """Run until a condition holds, and advance the clock whenever there is nothing to do."""
        deadline = self.now + int(seconds * SECOND)
        for _ in range(ITERATIONS_MAX):
            if condition():
                return
            if not self.step():
                self.advance()
            assert self.now <= deadline, f"not settled after {seconds} s"
        raise AssertionError("busy loop")

    def advance(self) -> None:
        """Advance the clock to the next wake-up, which must be later than now."""
        wakeups = [
            group.mover.next_wakeup
            for group in self.groups.values()
            if group.mover is not None and not group.is_down
        ]
        times = [time for time in wakeups if time is not None]
        assert all(time > self.now for time in times), f"busy loop: {times} at {self.now}"
        self.now = min(times)

    # --- results ----------------------------------------------------------------------------------

    def holders(self) -> dict[int, int]:
        """Return the group that serves each shard; no two groups may serve the same one."""
        found: dict[int, int] = {}
        for number, group in self.groups.items():
            for shard in group.state.serving:
                assert shard not in found, f"{found[shard]} and {number} both serve shard {shard}"
                found[shard] = number
        return found

    def is_settled(self) -> bool:
        """Return whether each group serves the shards of the last configuration, and keeps no
        others."""
        newest = self.configurations[-1]
        states = [group.state for group in self.groups.values() if not group.is_down]
        return (
            all(state.configuration.number == newest.number for state in states)
            and self.holders() == dict(enumerate(newest.owners))
            and not any(state.frozen or state.arriving for state in states)
        )

    def settle(self, seconds: float = 60.0) -> None:
        """Run until all moves are complete."""
        self.run_until(self.is_settled, seconds)

    def write(self, key: bytes, value: bytes) -> None:
        """Write a key in the group that serves it, which must exist."""
        shard = shard_of(key, self.shard_count)
        group = self.groups[self.holders()[shard]]
        time = self.now + group.clock_offset
        answers = run_writes(group.state, shard, c.put(key, value), time=time)
        assert answers is not None
        assert answers[0][0] == c.OK

    def values(self) -> Mapping[bytes, bytes]:
        """Return all keys and values."""
        found: dict[bytes, bytes] = {}
        for shard, group in self.holders().items():
            found |= read_values(self.groups[group].state, shard) or {}
        return found
