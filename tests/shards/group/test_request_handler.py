"""Request handling of replicas whose store is sharded, becomes sharded, or holds the configurations
of a sharded store."""

from __future__ import annotations

from typing import Any

import pytest
from shards.memory_groups import keys_of
from shards.simulated_store import CONTROLLER, Probe, SimulatedStore, StoreClient

from engine.kv import commands as c
from engine.kv.client import operations
from engine.kv.messages import (
    FOREIGN_STORE,
    LOCAL,
    READ,
    SHARDED_STORE,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    Configuration,
    GetConfiguration,
    GetGroups,
    GetTime,
    GetWatchStatus,
    Time,
    Watch,
    WatchEvents,
    WatchStatus,
    WrongShard,
    watch_checksum,
)
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    NO_GROUP,
    configuration_key,
    encode_sharding,
    initial_sharding,
    number_for,
)
from engine.raft.messages import NOT_LEADER as NOT_LEADER_REASON
from engine.replica.client_messages import AdminReply, Rejected
from engine.replica.config import ServerLimits
from engine.sansio import Link
from engine.shards.configurations import assign_shard, join_groups, leave_groups
from engine.shards.group.conversion import NO_CONSENT
from engine.shards.group.group_state import GroupState
from engine.shards.group.mover import ShardMover
from engine.shards.messages import (
    ABANDONED,
    NOT_LEADER,
    TAKEN_OVER,
    FetchShard,
    GetShards,
    GetTakeovers,
    GroupShards,
    RequestSharding,
    ShardPart,
    TakeoverStates,
)
from engine.wire.codec import encode

SHARDS = 2


def put_frame(number: int, key: bytes = b"k") -> bytes:
    return c.pack_frame(number, c.request(b"", 1, c.put(key, b"v")))


def in_order(answers: list[Any]) -> list[Any]:
    """Return answers in the order of their types."""
    return sorted(answers, key=lambda answer: type(answer).__name__)


def frame_count(answer: Any) -> int:
    """Return the number of frames that a message answers; those of one iteration share one."""
    return len(answer.frames if isinstance(answer, ClientResponse) else answer.numbers)


# --- requests -------------------------------------------------------------------------------------


@pytest.mark.parametrize("combined", [False, True], ids=["single", "combined"])
def test_frames_are_answered_or_refused_by_their_shard(combined: bool) -> None:
    """One batch has frames for a served shard, a moved one, one that does not exist, and none."""
    store = SimulatedStore(SHARDS, groups=2)
    store.join(2)
    (served,) = [shard for shard, group in store.served_shards().items() if group == 1]
    numbers = [number_for(1, served), number_for(2, 1 - served), number_for(3, SHARDS), 4]
    configuration = store.controller.known[-1].number
    for mode in (WRITE, READ, LOCAL):
        make = put_frame if mode == WRITE else lambda number: c.pack_frame(number, c.get(b"k"))
        requests = [ClientRequest(mode, make(number)) for number in numbers]
        if combined:
            requests = [ClientRequests(mode, tuple(request.frame for request in requests))]
        probe = Probe(store)
        probe.send(store.leader_address(1), *requests)
        store.wait_until(lambda probe=probe: sum(map(frame_count, probe.answers)) == len(numbers))
        (response, *rejected, wrong_shard) = in_order(probe.answers)
        assert isinstance(response, ClientResponse)
        ((number, _),) = map(c.unpack_answers, response.frames)
        assert number == numbers[0]
        refused = [number for message in rejected for number in message.numbers]
        assert sorted(refused) == sorted(numbers[2:])
        assert {message.reason for message in rejected} == {SHARDED_STORE}
        assert wrong_shard == WrongShard(1, (numbers[1],), 2, configuration)


def test_all_frames_of_a_message_for_another_store_are_rejected() -> None:
    store = SimulatedStore(SHARDS)
    numbers = [number_for(1, shard) for shard in range(SHARDS)]
    leader, link = store.groups[1].leader(), Link("client", 77, 0)
    assert leader is not None
    leader.handler.handle_request(link, GetGroups("another store"))
    request = ClientRequests(WRITE, tuple(map(put_frame, numbers)))
    leader.handler.add_requests([(link, encode(request)[1])])
    answers = [send.message for send in leader.handler.take_sends() if send.link == link]
    assert answers == [Rejected(1, tuple(numbers), FOREIGN_STORE, 0, False)]


def test_unsharded_store_refuses_frames_that_name_a_shard() -> None:
    """A client may know that the store will be sharded before this replica does."""
    store = SimulatedStore(SHARDS, sharded=False)
    number = number_for(1, 0)
    for mode in (WRITE, READ, LOCAL):
        request = ClientRequest(mode, put_frame(number))
        answers = Probe(store).ask(store.leader_address(1), request)
        assert answers == [WrongShard(1, (number,), NO_GROUP, -1)]


def test_time_and_watches_of_shards() -> None:
    store = SimulatedStore(SHARDS, groups=2)
    store.join(2)
    (served,) = [shard for shard, group in store.served_shards().items() if group == 1]
    key, address, probe = keys_of(served, SHARDS, 1)[0], store.leader_address(1), Probe(store)
    StoreClient(store).run(operations.put(key, b"v"))
    (time,) = probe.ask(address, GetTime(number_for(0, served)))
    assert isinstance(time, Time)
    assert time.time > 0
    number, moved = number_for(1, served), number_for(1, 1 - served)
    (events,) = probe.ask(address, Watch(number, b"", b"", 0, 5))
    assert isinstance(events, WatchEvents)
    assert [event[1] for event in events.events] == [key]
    status = probe.ask(address, GetWatchStatus(number_for(2, served)))
    checksum = watch_checksum(number, events.after, 4)
    assert status == [WatchStatus(1, number_for(2, served), 1, checksum)]
    configuration = store.controller.known[-1].number
    for request in (GetTime(moved), Watch(moved, b"", b"", 0, 5), GetWatchStatus(moved)):
        assert probe.ask(address, request) == [WrongShard(1, (moved,), 2, configuration)]
    for plain in (Watch(7, b"", b"", 0, 5), GetWatchStatus(7)):
        assert probe.ask(address, plain) == [Rejected(1, (7,), SHARDED_STORE, 0, False)]


def test_watches_end_when_their_shard_moves() -> None:
    store = SimulatedStore(SHARDS, groups=2)
    probe = Probe(store)
    numbers = [number_for(1, shard) for shard in range(SHARDS)]
    probe.send(store.leader_address(1), *[Watch(number, b"", b"", 0, 5) for number in numbers])
    store.join(2)
    (moved,) = [shard for shard, group in store.served_shards().items() if group == 2]
    store.wait_until(lambda: probe.answers)
    configuration = store.controller.known[-1].number
    assert probe.answers == [WrongShard(1, (numbers[moved],), 2, configuration)]


# --- growth ---------------------------------------------------------------------------------------


def sharding_request(group: int, *, holds_all: bool) -> RequestSharding:
    return RequestSharding(7, group, SHARDS, (CONTROLLER,), holds_all)


def test_operators_turn_a_store_into_a_group() -> None:
    store = SimulatedStore(SHARDS, sharded=False)
    StoreClient(store).run(operations.put(b"k", b"v"))
    address, admin, client = store.leader_address(1), Probe(store, "admin"), Probe(store)
    watch = Watch(5, b"k", None, 0, 16)
    (events,) = client.ask(address, watch)
    assert isinstance(events, WatchEvents)
    refused = admin.ask(address, sharding_request(2, holds_all=False))
    reason = "the store has keys, so it can only be the first group of a sharded store"
    assert refused == [AdminReply(7, reason, 0)]
    assert admin.ask(address, sharding_request(1, holds_all=True)) == [AdminReply(7, NO_CONSENT, 0)]
    store.publish(initial_sharding(SHARDS, (CONTROLLER,), {1: store.groups[1].endpoints}))
    for _ in range(2):
        assert admin.ask(address, sharding_request(1, holds_all=True)) == [AdminReply(7, "", 0)]
    store.wait_until(lambda: len(client.answers) == 2)
    assert client.answers[1] == Rejected(1, (5,), SHARDED_STORE, 0, False)


def test_clients_cannot_turn_a_store_into_a_group() -> None:
    store = SimulatedStore(SHARDS, sharded=False)
    address, probe = store.leader_address(1), Probe(store)
    refusal, answer = probe.ask(address, sharding_request(1, holds_all=True), GetShards(8))
    assert refusal.reason == "RequestSharding is accepted only at the admin endpoint"
    assert (answer.number, answer.group, answer.shards) == (8, 0, ())


def test_followers_name_the_leader() -> None:
    store = SimulatedStore(SHARDS, groups=2, replicas=3)
    leader = store.leader_address(1)
    follower = next(name for name in store.groups[1].member_ids if name != leader)
    replica = Probe(store, "replica")
    (part,) = replica.ask(follower, store.addressed(2, 1, FetchShard(3, 2, 0, 1, 0, 0, None)))
    assert part == ShardPart(3, 0, NOT_LEADER, leader=leader)
    other = SimulatedStore(SHARDS, replicas=3, sharded=False)
    leader = other.leader_address(1)
    follower = next(name for name in other.groups[1].member_ids if name != leader)
    (reply,) = Probe(other, "admin").ask(follower, sharding_request(1, holds_all=True))
    assert reply == AdminReply(7, NOT_LEADER_REASON, other.groups[1].member_ids[leader])


# --- groups ---------------------------------------------------------------------------------------


def test_all_replicas_know_which_shards_were_taken_over() -> None:
    store = SimulatedStore(SHARDS, groups=2, replicas=3)
    store.join(2)
    (moved,) = [shard for shard, group in store.served_shards().items() if group == 2]
    since = store.controller.known[-1].since[moved]
    request = store.addressed(1, 2, GetTakeovers(((moved, since), (1 - moved, since))))
    expected = [TakeoverStates(((moved, since, TAKEN_OVER), (1 - moved, since, ABANDONED)))]
    for name in store.groups[2].member_ids:
        store.wait_until(lambda name=name: Probe(store, "replica").ask(name, request) == expected)


def is_moving(store: SimulatedStore, group: int) -> bool:
    """Return whether the group has a shard that it does not serve."""
    state = store.group_state(group)
    return state is not None and bool(state.frozen or state.arriving)


def test_figures_of_the_shards_of_a_group() -> None:
    store = SimulatedStore(SHARDS, groups=2)
    client, keys = StoreClient(store), keys_of(0, SHARDS, 3)
    for key in keys:
        client.run(operations.put(key, b"v"))
    (answer,) = Probe(store).ask(store.leader_address(1), GetShards(4))
    assert isinstance(answer, GroupShards)
    assert (answer.number, answer.leads, answer.group, answer.configuration) == (4, True, 1, 1)
    rows = [(one.shard, one.state, one.group, one.keys, one.revision) for one in answer.shards]
    assert rows == [(0, "serving", 0, 3, 3), (1, "serving", 0, 0, 0)]
    first, second = store.leader_address(1), store.leader_address(2)
    store.blocked_links |= {(first, second), (second, first)}
    store.change(join_groups, {2: store.groups[2].endpoints})
    store.wait_until(lambda: is_moving(store, 2))
    (answer,) = Probe(store).ask(second, GetShards(4))
    assert [(one.state, one.group) for one in answer.shards] == [("arriving", 1)]
    store.blocked_links.clear()
    store.wait_until(lambda: is_moving(store, 1))
    (answer,) = Probe(store).ask(first, GetShards(4))
    assert sorted((one.state, one.group) for one in answer.shards) == [
        ("frozen", 2),
        ("serving", 0),
    ]


# --- configurations -------------------------------------------------------------------------------


def test_store_of_the_controller_serves_all_configurations() -> None:
    known = SimulatedStore(SHARDS, groups=2)
    known.join(2)
    configurations = known.controller.known
    store = SimulatedStore(SHARDS, sharded=False)
    client, probe, address = StoreClient(store), Probe(store, "replica"), store.leader_address(1)
    assert probe.ask(address, GetConfiguration(5, -1)) == [Configuration(1, 5, None)]
    for configuration in configurations:
        body = encode_sharding(configuration)
        client.run(operations.put(configuration_key(configuration.number), body))
        client.run(operations.put(NEWEST_CONFIGURATION, body))
    for wanted, expected in enumerate((*configurations, None)):
        assert probe.ask(address, GetConfiguration(5, wanted)) == [Configuration(1, 5, expected)]
    assert probe.ask(address, GetConfiguration(5, -1)) == [Configuration(1, 5, configurations[-1])]
    client.run(operations.put(NEWEST_CONFIGURATION, b"something else"))
    assert probe.ask(address, GetConfiguration(5, -1)) == [Configuration(1, 5, None)]


def test_groups_serve_their_current_configuration() -> None:
    store = SimulatedStore(SHARDS)
    newest, address, probe = store.controller.known[-1], store.leader_address(1), Probe(store)
    for wanted in (-1, newest.number):
        assert probe.ask(address, GetConfiguration(5, wanted)) == [Configuration(1, 5, newest)]
    for wanted in (0, newest.number + 1):
        assert probe.ask(address, GetConfiguration(5, wanted)) == [Configuration(1, 5, None)]


# --- restarts -------------------------------------------------------------------------------------


def test_snapshot_of_a_replica_contains_shards_that_move() -> None:
    store = SimulatedStore(SHARDS, groups=2)
    store.change(join_groups, {2: store.groups[2].endpoints})
    store.wait_until(lambda: is_moving(store, 1))
    leader = store.groups[1].shard_leader()
    assert leader is not None
    state = leader.handler.read_snapshot(filter(None, leader.handler.snapshot_chunks()))
    assert isinstance(state, GroupState)
    assert (len(state.serving), len(state.frozen)) == (1, 1)


@pytest.mark.parametrize("snapshot_every", [0, 3])
def test_groups_continue_after_a_power_failure(snapshot_every: int) -> None:
    """All replicas restart from their logs and snapshots while shards move."""
    store = SimulatedStore(4, groups=2, replicas=3, snapshot_every=snapshot_every)
    client, keys = StoreClient(store), [b"%d" % number for number in range(12)]
    for turn in range(6):
        pending = [client.submit(operations.append(key, b"x"), None) for key in keys]
        store.change(assign_shard, turn % 4, 1)
        if turn == 2:
            store.join(2)
        for group in store.groups.values():
            for node in group.nodes():
                group.stop_node(node, power=True)
        store.wait_until(lambda sent=pending: all(request.done for request in sent))
        assert {request.answer[0] for request in pending} == {c.OK}
    store.settle()
    for key in keys:
        assert client.run(operations.get(key)).value == b"x" * 6


def test_new_client_reaches_a_group_that_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """The group serves its shards until they are copied, which never ends here."""
    store = SimulatedStore(SHARDS, groups=2)
    store.join(2)
    (shard,) = [shard for shard, group in store.served_shards().items() if group == 2]
    monkeypatch.setattr(ShardMover, "_on_fetch", lambda *_: None)
    left = leave_groups(store.controller.known[-1], [2])
    store.publish(left)
    probe, address = Probe(store), store.leader_address(1)
    while probe.ask(address, GetConfiguration(5, -1)) != [Configuration(1, 5, left)]:
        pass
    assert StoreClient(store).run(operations.put(keys_of(shard, SHARDS, 1)[0], b"v")) == 1
    assert store.served_shards()[shard] == 2


def test_shard_that_arrives_causes_no_snapshot_until_it_is_dropped() -> None:
    store = SimulatedStore(1, groups=2)
    store.join(2)
    store.change(assign_shard, 0, 1)
    store.settle()
    client = StoreClient(store)
    client.run(operations.put(b"large", bytes(100_000)))
    client.run(operations.compact(1))
    leader = store.groups[2].shard_leader()
    assert leader is not None
    replica = leader.handler.replica
    replica.taker._limits = ServerLimits(0, 50_000, snapshot_bytes_max=1 << 40)
    for owner in (2, 1):
        store.change(assign_shard, 0, owner)
        store.settle()
        store.idle()
        assert bool(replica.raft.snapshots.retained) == (owner == 1)
