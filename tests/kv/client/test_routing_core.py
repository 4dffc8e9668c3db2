"""Client core of a store that may be sharded: to which group each request goes, what happens to
requests while the store grows or shards move, and how requests to all shards end."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import msgpack
import pytest
from shards.memory_groups import keys_of
from shards.simulated_store import SimulatedStore, StoreClient
from support import ci_or_full

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, UsageError
from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands as c
from engine.kv.client import operations
from engine.kv.client.core import FRAME_BYTES
from engine.kv.client.group_directory import CONFIGURATION_INTERVAL, search_number
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.routing_core import BEFORE_SHARDING, RoutingCore
from engine.kv.client.shard_core import DOUBLINGS_MAX, REFUSAL_BACKOFF, STUCK_AFTER
from engine.kv.messages import (
    READ,
    SHARDED_STORE,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    Configuration,
    GetConfiguration,
    GetTime,
    Time,
    WrongShard,
)
from engine.kv.sharding import (
    NO_GROUP,
    GroupEndpoints,
    ShardConfiguration,
    initial_sharding,
    shard_in,
    shard_of,
)
from engine.kv.state.sessions import session_birth
from engine.raft.messages import NOT_LEADER
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND, Event, LinkChanged, Nanos, Received, peer
from engine.shards.configurations import assign_shard, join_groups, leave_groups

SHARDS = 2
FIRST, SECOND_GROUP = ("a", "b"), ("c",)
OK = (c.OK, 1, 1)
MEMBERS = {"a": 1, "b": 2, "c": 1}


def two_groups() -> ShardConfiguration:
    """Return a configuration in which group 1 has shard 0, and group 2 shard 1."""
    endpoints = {1: GroupEndpoints(FIRST, ()), 2: GroupEndpoints(SECOND_GROUP, ())}
    joined = join_groups(initial_sharding(SHARDS), endpoints)
    return assign_shard(assign_shard(joined, 0, 1), 1, 2)


def is_search(request: GetTime) -> bool:
    return request.number == search_number(shard_in(request.number))


class RoutingHarness:
    """Client core whose messages the test answers. Each step checks that the core does not want to
    run again at once without anything to do."""

    def __init__(self) -> None:
        self.core = RoutingCore(FIRST, Random(1))
        self.now: Nanos = SECOND
        self.sent: list[tuple[str, Any]] = []
        """Messages of the last step: (address, message)."""
        self.wake_at: Nanos | None = None
        self.step(*[LinkChanged(peer(address), True) for address in MEMBERS])
        self.receive("a", Time(1, 0, 7))

    def step(self, *events: Event, later: Nanos = 0) -> list[tuple[str, Any]]:
        self.now += later
        self.core.step(self.now, events)
        self.core.check()
        ready = self.core.ready()
        self.wake_at = ready.wake_at
        self.sent = [(send.link.principal, send.message) for send in ready.sends]
        for address, message in self.sent:
            if isinstance(message, GetTime) and not is_search(message):
                self.answer_time(address, message)
        return self.sent

    def answer_time(self, address: str, request: GetTime) -> None:
        before = self.sent
        self.receive(address, Time(MEMBERS[address], request.number, 7))
        self.sent = [*before, *self.sent]

    def wake(self) -> list[tuple[str, Any]]:
        """Run the next step at the time that the core has asked for."""
        assert self.wake_at is not None
        assert self.wake_at > self.now, "busy loop"
        return self.step(later=self.wake_at - self.now)

    def receive(self, address: str, message: Any) -> list[tuple[str, Any]]:
        return self.step(Received(peer(address), message))

    def submit(
        self, command: c.Command, mode: int = WRITE, timeout: Nanos = 10 * SECOND
    ) -> PendingRequest:
        return self.core.submit(mode, command, timeout, self.now, deduplicate=mode == WRITE)

    def learn(self, configuration: ShardConfiguration | None = None) -> None:
        """Let the client learn that the store is sharded, and its configuration."""
        request = self.submit(c.get(b"k"), READ)
        self.step()
        ((address, number, _),) = self.frames()
        self.receive(address, Rejected(MEMBERS[address], (number,), SHARDED_STORE, 0, False))
        assert GetConfiguration(0, -1) in [message for _, message in self.sent]
        self.receive("a", Configuration(1, 0, configuration or two_groups()))
        self.answer_all((c.NOT_FOUND, 1))
        assert request.done

    def frames(self) -> list[tuple[str, int, tuple[Any, ...]]]:
        """Return the request frames of the last step: (address, number, requests)."""
        found = []
        for address, message in self.sent:
            for frame in frames_in(message):
                number, *requests = msgpack.unpackb(frame, use_list=False)
                found.append((address, number, tuple(requests)))
        return found

    def answer_all(self, answer: Any = OK) -> None:
        """Answer all request frames of the last step."""
        for address, number, requests in self.frames():
            body = msgpack.packb((number, *[answer] * len(requests)))
            self.receive(address, ClientResponse(MEMBERS[address], (body,)))

    def refuse(self, holder: int = NO_GROUP, configuration: int = 0) -> None:
        """Refuse the request frames of the last step, one after the other."""
        frames, sent = self.frames(), []
        for address, number, _ in frames:
            refusal = WrongShard(MEMBERS[address], (number,), holder, configuration)
            sent += self.receive(address, refusal)
        self.sent = sent


@pytest.fixture
def client() -> RoutingHarness:
    """Return a client that knows the configuration of `two_groups`."""
    made = RoutingHarness()
    made.learn()
    return made


def frames_in(message: Any) -> tuple[bytes, ...]:
    """Return the request frames of any message."""
    if isinstance(message, ClientRequests):
        return message.frames
    return (message.frame,) if isinstance(message, ClientRequest) else ()


def key_in(shard: int) -> bytes:
    return keys_of(shard, SHARDS, 1)[0]


def put(shard: int) -> c.Command:
    return c.put(key_in(shard), b"v")


# --- the configuration ----------------------------------------------------------------------------


def test_unanswered_requests_are_sent_to_the_groups_of_their_shards() -> None:
    """They keep their sessions, since the store may have carried them out before."""
    client = RoutingHarness()
    pending = [client.submit(put(shard)) for shard in (0, 1, 0)]
    client.step()
    ((address, number, requests),) = client.frames()
    client.receive(address, Rejected(1, (number + 1,), SHARDED_STORE, 0, False))
    client.receive("a", Configuration(1, 0, two_groups()))
    frames = {address: sent for address, _, sent in client.frames()}
    assert frames == {"a": (requests[0], requests[2]), "c": (requests[1],)}
    client.answer_all()
    assert [(request.answer, request.send_count) for request in pending] == [(OK, 2)] * 3


def test_rejected_write_gets_a_session_by_the_clock_of_its_shard() -> None:
    """The shard would take a session that was born by the clock of a group for expired."""
    client = RoutingHarness()
    client.receive("a", Time(1, 0, 1000 * SECOND))
    request = client.submit(put(1))
    client.step()
    ((address, number, ((session, *_),)),) = client.frames()
    assert session_birth(session) == 1000 * SECOND
    client.receive(address, Rejected(1, (number,), SHARDED_STORE, 0, False))
    client.receive("a", Configuration(1, 0, two_groups()))
    ((address, _, ((session, *_),)),) = client.frames()
    assert (address, session_birth(session)) == ("c", 7)
    client.answer_all()
    assert (request.answer, request.send_count) == (OK, 1)


def test_replica_without_a_configuration_is_asked_again_later() -> None:
    """A group that was just sharded does not know any configuration yet."""
    client = RoutingHarness()
    client.submit(put(0))
    client.step()
    ((address, number, _),) = client.frames()
    client.receive(address, Rejected(1, (number,), SHARDED_STORE, 0, False))
    started, requests = client.now, 1
    while requests < 6:
        client.receive("a", Configuration(1, 0, None))
        sent = client.wake()
        requests += GetConfiguration(0, -1) in [message for _, message in sent]
        for address, number, _ in client.frames():
            client.receive(address, Rejected(1, (number,), SHARDED_STORE, 0, False))
    assert client.now - started >= 5 * CONFIGURATION_INTERVAL


def test_late_response_from_before_the_change_is_ignored() -> None:
    client = RoutingHarness()
    request = client.submit(put(0))
    client.step()
    ((address, number, _),) = client.frames()
    client.receive(address, Rejected(1, (number + 1,), SHARDED_STORE, 0, False))
    client.receive("a", Configuration(1, 0, two_groups()))
    late = ClientResponse(1, (msgpack.packb((number, (c.OK, 9, 9))),))
    sent = client.sent
    client.receive(address, late)
    assert not request.done
    client.sent = sent
    client.answer_all()
    assert request.answer == OK


def test_older_configuration_is_ignored(client: RoutingHarness) -> None:
    assert client.core.configuration is not None
    client.receive("a", Configuration(1, 0, initial_sharding(SHARDS)))
    assert client.core.configuration == two_groups()


# --- the first write of a client ------------------------------------------------------------------

PROBE = (c.get_info(),)
ACROSS_SLOTS = c.txn([], [put(0), put(1)])


def learn_slowly(client: RoutingHarness) -> None:
    """Reject the first frame of a client after a disconnect has had it sent again."""
    client.step()
    ((address, _, _),) = client.frames()
    client.step(LinkChanged(peer(address), False), LinkChanged(peer(address), True))
    ((address, number, _),) = client.frames()
    client.receive(address, Rejected(MEMBERS[address], (number,), SHARDED_STORE, 0, False))
    client.receive("a", Configuration(1, 0, two_groups()))


@pytest.mark.parametrize("command", [c.delete_all(), c.lease_grant(5), c.compact(0)])
def test_first_write_reaches_all_shards_although_the_store_is_slow(command: c.Command) -> None:
    client = RoutingHarness()
    request = client.submit(command)
    learn_slowly(client)
    assert request.error is None
    parts = [number for _, number, requests in client.frames() if requests != PROBE]
    assert {shard_in(number) for number in parts} == {0, 1}


def test_first_transaction_across_slots_is_refused_although_the_store_is_slow() -> None:
    client = RoutingHarness()
    request = client.submit(ACROSS_SLOTS)
    learn_slowly(client)
    assert type(request.error) is UsageError


def test_writes_keep_their_order_behind_the_probe() -> None:
    client = RoutingHarness()
    writes = [c.delete_all(), put(0)]
    pending = [client.submit(command) for command in writes]
    client.step()
    assert [requests for *_, requests in client.frames()] == [PROBE]
    client.answer_all()
    assert [request[2:] for *_, requests in client.frames() for request in requests] == writes
    client.answer_all()
    assert [request.answer for request in pending] == [OK, OK]


@pytest.mark.parametrize("first", [put(0), c.txn([], [put(0), c.get(key_in(0))])])
def test_no_probe_precedes_a_write_to_one_shard_or_follows_a_response(first: c.Command) -> None:
    client = RoutingHarness()
    for command in (first, ACROSS_SLOTS):
        client.submit(command)
        client.step()
        assert [request[2] for *_, (request,) in client.frames()] == [command[0]]
        client.answer_all()


def test_each_write_behind_the_probe_has_its_own_timeout() -> None:
    client = RoutingHarness()
    started = client.now
    long = client.submit(ACROSS_SLOTS, timeout=60 * SECOND)
    short = client.submit(ACROSS_SLOTS, timeout=SECOND)
    client.step()
    ((address, number, _),) = client.frames()
    client.receive(address, Rejected(MEMBERS[address], (number,), NOT_LEADER, 0, False))
    error = ended(client, short)
    assert (type(error), client.now) == (ConnectionFailed, started + SECOND)
    assert str(error) == f"2 of 2 replicas reachable; {NOT_LEADER}: nothing was done."
    while not client.frames():
        client.wake()
    client.answer_all()  # the new leader is found
    client.answer_all()  # the probe
    client.answer_all()
    assert long.answer == OK


def test_write_that_is_abandoned_behind_the_probe_is_not_sent() -> None:
    client = RoutingHarness()
    client.submit(c.lease_grant(5)).done = True
    learn_slowly(client)
    assert not client.frames()


def test_write_to_all_shards_is_not_repeated_if_the_store_was_sharded_meanwhile() -> None:
    client = RoutingHarness()
    client.submit(put(0))
    client.step()
    client.answer_all()
    request = client.submit(c.delete_all())
    learn_slowly(client)
    assert (type(request.error), str(request.error)) == (OutcomeUnknown, BEFORE_SHARDING)


# --- refusals -------------------------------------------------------------------------------------


def test_refused_request_is_sent_to_the_holder_at_once(client: RoutingHarness) -> None:
    request = client.submit(put(0))
    client.step()
    ((address, number, sent),) = client.frames()
    client.refuse(holder=2)
    ((other, again, repeated),) = client.frames()
    assert (address, other, repeated) == ("a", "c", sent)
    assert number != again
    client.answer_all()
    assert (request.answer, request.send_count) == (OK, 1)
    client.submit(put(0))
    client.step()
    assert [address for address, _, _ in client.frames()] == ["c"]


@pytest.mark.parametrize("holder", [1, NO_GROUP])
def test_replica_with_a_foreign_or_empty_folder_does_not_block_its_group(
    client: RoutingHarness, holder: int
) -> None:
    request = client.submit(put(0))
    client.step()
    ((misplaced, _, _),) = client.frames()
    client.refuse(holder)
    client.wake()
    assert [address for address, _, _ in client.frames()] == [*set(FIRST) - {misplaced}]
    client.answer_all()
    assert request.answer == OK


def test_burst_of_refusals_counts_once(client: RoutingHarness) -> None:
    """Many frames are refused one after the other; none of them delays the others."""
    pending = [client.submit(put(0)), client.submit(c.get(key_in(0)), READ)]
    pending += [client.submit(c.txn([], [c.get(key_in(0))])) for _ in range(20)]
    client.step()
    assert len(client.frames()) == 22
    client.refuse(holder=2)
    assert {address for address, _, _ in client.frames()} == {"c"}
    assert sum(len(requests) for _, _, requests in client.frames()) == len(pending)
    client.answer_all()
    assert all(request.done and request.send_count == 1 for request in pending)


def test_request_waits_longer_while_its_shard_moves(client: RoutingHarness) -> None:
    """The old group names the new one, which has not taken the shard over yet."""
    request = client.submit(put(0))
    client.step()
    delays, refused_at = [], client.now
    for turn in range(10):
        client.refuse(holder=1 if turn % 2 else 2)
        while not client.frames():
            client.wake()
        delays.append(client.now - refused_at)
        refused_at = client.now
    assert delays[0] == 0
    assert delays == sorted(delays)
    assert delays[-1] == REFUSAL_BACKOFF << DOUBLINGS_MAX
    client.now += 1
    client.answer_all()
    assert request.send_count == 1
    client.submit(put(0))
    client.step()
    client.refuse(holder=2)
    assert client.frames(), "a response ends the delays"


def test_unknown_holder_is_found_in_the_next_configuration(client: RoutingHarness) -> None:
    client.now += CONFIGURATION_INTERVAL
    request = client.submit(put(0))
    client.step()
    newer = join_groups(two_groups(), {9: GroupEndpoints(("d",), ())})
    newer = assign_shard(newer, 0, 9)
    client.refuse(holder=9, configuration=newer.number)
    assert ("a", GetConfiguration(0, -1)) in client.sent
    client.step(LinkChanged(peer("d"), True))
    client.receive("a", Configuration(1, 0, newer))
    while not client.frames():
        client.wake()
    client.refuse(holder=9, configuration=newer.number)
    MEMBERS["d"] = 1
    while not client.frames():
        client.wake()
    assert [address for address, _, _ in client.frames()] == ["d"]
    client.answer_all()
    assert request.done


def test_refusal_of_an_earlier_group_does_not_lead_back(client: RoutingHarness) -> None:
    client.submit(put(0))
    client.submit(c.get(key_in(0)), READ)
    client.step()
    (_, first, _), (_, second, _) = client.frames()
    client.receive("a", WrongShard(1, (first,), 2, 0))
    client.receive("a", WrongShard(1, (second,), 1, 0))
    assert [address for address, _, _ in client.frames()] == ["c"]


# --- errors ---------------------------------------------------------------------------------------


def ended(client: RoutingHarness, request: PendingRequest) -> EngineError:
    """Return the error of a request to which no response arrives."""
    while not request.done:
        client.wake()
    assert request.error is not None
    return request.error


def test_requests_without_responses_time_out(client: RoutingHarness) -> None:
    read = client.submit(c.get(key_in(0)), READ, SECOND)
    write = client.submit(put(1), WRITE, SECOND)
    client.step()
    client.step(LinkChanged(peer("b"), False))
    assert str(ended(client, read)) == (
        "The read was not answered within 1 s: 1 of 2 replicas reachable in group 1, for shard 0."
    )
    error = ended(client, write)
    assert type(error) is OutcomeUnknown
    assert str(error) == (
        "The write was not answered within 1 s: 1 of 1 replicas reachable in group 2, for shard "
        "1. It may have been carried out, or may still be."
    )


def test_request_to_all_shards_fails_if_one_does_not_answer(client: RoutingHarness) -> None:
    read = client.submit(c.key_range(b"", b""), READ, SECOND)
    write = client.submit(c.lease_grant(1000), WRITE, SECOND)
    client.step()
    for address, number, requests in client.frames():
        if shard_in(number) == 0:
            is_read = requests[0][0] == c.RANGE
            answer = (c.OK, 1, False, 0, ()) if is_read else (c.OK, 1, 5, 1000)
            body = msgpack.packb((number, answer))
            client.receive(address, ClientResponse(1, (body,)))
    assert type(ended(client, read)) is ConnectionFailed
    error = ended(client, write)
    assert type(error) is OutcomeUnknown
    assert str(error).startswith("The write was not answered within 1 s: 1 of 1 replicas reachable")
    assert str(error).endswith("It was applied in 1 of 2 shards: repeat it when all answer.")


def test_write_to_all_shards_is_applied_in_part_while_a_group_is_down(
    client: RoutingHarness,
) -> None:
    client.step(LinkChanged(peer("c"), False))
    write = client.submit(c.lease_grant(1000), WRITE, SECOND)
    client.step()
    client.answer_all((c.OK, 1, 5, 1000))
    error = ended(client, write)
    assert type(error) is OutcomeUnknown
    assert str(error) == (
        "The write was applied in part, in 1 of 2 shards (0 of 1 replicas reachable in group 2, "
        "for shard 1): repeat it when the group is back."
    )


def test_abandoned_request_is_not_sent_again(client: RoutingHarness) -> None:
    request = client.submit(c.key_range(b"", b""), READ)
    client.step()
    assert len(client.frames()) == SHARDS
    request.done = True
    client.step()
    for _ in range(5):
        client.step(later=SECOND)
        assert not client.frames()


def test_configuration_is_read_again_without_responses(client: RoutingHarness) -> None:
    """The group may have lost the shard, and may not be up any more."""
    request = client.submit(put(1), timeout=60 * SECOND)
    client.step()
    started = client.now
    while GetConfiguration(0, -1) not in [message for _, message in client.sent]:
        client.wake()
    assert client.now - started > STUCK_AFTER
    client.receive("a", Configuration(1, 0, assign_shard(two_groups(), 1, 1)))
    while not (probes := [frame for frame in client.frames() if frame[0] == "a"]):
        client.wake()
    client.receive("a", ClientResponse(MEMBERS["a"], (msgpack.packb((probes[0][1], OK)),)))
    assert [address for address, _, _ in client.frames()] == ["a"]
    client.answer_all()
    assert request.done


# --- a whole store --------------------------------------------------------------------------------


def append_all(client: StoreClient, keys: list[bytes], value: bytes) -> list[PendingRequest]:
    return [client.submit(operations.append(key, value)) for key in keys]


def check_appended_once(client: StoreClient, keys: list[bytes], expected: bytes) -> None:
    for key in keys:
        found = client.run(operations.get(key))
        assert (found.value, found.version) == (expected, len(expected)), key


@pytest.mark.parametrize("microseconds", range(0, 1200, ci_or_full(100, 5)))
def test_pending_requests_continue_while_the_store_grows(microseconds: int) -> None:
    """Requests are sent shortly before the store is sharded, and at the same time."""
    store = SimulatedStore(4, sharded=False)
    client, keys = StoreClient(store), [b"%d" % number for number in range(12)]
    for key in keys:
        client.run(operations.put(key, b"a"))
    pending = append_all(client, keys, b"b")
    plan = operations.page(b"", b"")
    page = client.submit(plan)
    store.queue.run_until(store.queue.now + 1000 * microseconds)
    store.grow()
    pending += append_all(client, keys, b"c")
    store.wait_until(lambda: all(request.done for request in pending))
    assert {request.answer[0] for request in pending} == {c.OK}
    assert client.result(plan, page).total == len(keys)
    store.settle()
    for key in keys:
        found = client.run(operations.get(key))
        assert sorted(found.value) == sorted(b"abc")
    assert client.core.configuration is not None


def test_pending_requests_follow_moving_shards() -> None:
    store = SimulatedStore(4, groups=3)
    client, keys = StoreClient(store), [b"%d" % number for number in range(20)]
    changes: list[Callable[[], None]] = [
        lambda: store.change(join_groups, {2: store.groups[2].endpoints}),
        lambda: store.change(join_groups, {3: store.groups[3].endpoints}),
        lambda: store.change(leave_groups, [1]),
        lambda: store.change(leave_groups, [2]),
    ]
    count = 0
    for change in changes:
        change()
        owners = dict(enumerate(store.controller.known[-1].owners))
        while store.served_shards() != owners:
            pending = append_all(client, keys, b"x")
            store.wait_until(lambda sent=pending: all(request.done for request in sent))
            assert {request.answer[0] for request in pending} == {c.OK}
            count += 1
            store.queue.run_until(store.queue.now + SECOND // 50)
    assert count > len(changes)
    check_appended_once(client, keys, b"x" * count)


def test_transactions_of_a_sharded_store() -> None:
    store = SimulatedStore(4)
    client = StoreClient(store)
    tagged = [c.put(b"{user}.name", b"n"), c.put(b"{user}.age", b"1")]
    assert client.run(operations.txn([], tagged)).succeeded
    one, other = key_in(0), key_in(1)
    with pytest.raises(UsageError, match="must be in the same slot"):
        client.run(operations.txn([], [c.put(one, b"v"), c.put(other, b"v")]))
    with pytest.raises(UsageError, match="cannot use a range of keys"):
        client.run(operations.txn([], [c.key_range(b"a", b"b")]))
    assert client.run(operations.page(b"", b"")).total == 2


def test_range_is_deleted_in_all_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(c, "ROWS_MAX", 6)
    store = SimulatedStore(2)
    client = StoreClient(store)
    for shard in range(2):
        for key in keys_of(shard, 2, 3 + 4 * shard):
            client.run(operations.put(key, b"v"))
    with pytest.raises(EngineError, match="at most 6 keys"):
        client.run(operations.delete_all())
    assert client.run(operations.page(b"", b"", flags=c.COUNT_ONLY)).total == 10
    client.run(operations.delete(keys_of(1, 2, 1)[0]))
    assert client.run(operations.delete_all()) == 9
    assert client.run(operations.page(b"", b"", flags=c.COUNT_ONLY)).total == 0


def test_leases_of_one_and_of_all_shards() -> None:
    store = SimulatedStore(4, groups=2)
    client, keys = StoreClient(store), [keys_of(shard, 4, 1)[0] for shard in range(4)]
    lease, ttl = client.run(operations.lease_grant(2))
    assert ttl == 2
    for key in keys:
        client.run(operations.put(key, b"v", lease))
    local, _ = client.run(operations.in_shard_of(keys[2], operations.lease_grant(100)))
    client.run(operations.put(keys[2] + b"{", b"v"))
    with pytest.raises(EngineError, match="holds only keys of that key's shard"):
        client.run(operations.put(keys[1], b"w", local))
    client.run(operations.put(keys[2], b"w", local))
    store.join(2)
    assert client.run(operations.lease_keep_alive(lease)) == 2
    assert client.run(operations.lease_time_to_live(lease))[2] == 3
    expires_at = store.queue.now + 2 * SECOND
    store.wait_until(lambda: client.run(operations.get(keys[0])) is None)
    assert store.queue.now >= expires_at
    store.wait_until(lambda: client.run(operations.page(b"", b"")).total == 2)
    assert client.run(operations.lease_revoke(local)) == 1
    assert client.run(operations.get(keys[2])) is None


def test_requests_name_their_shard(client: RoutingHarness) -> None:
    """Replicas find the shard in the number of a frame, without decoding the requests."""
    for shard in range(SHARDS):
        client.submit(put(shard))
        client.submit(c.get(key_in(shard)), READ)
    client.step()
    frames = [frame for _, message in client.sent for frame in frames_in(message)]
    assert len(frames) == 2 * SHARDS
    for frame in frames:
        _, request = msgpack.unpackb(frame, use_list=False)
        key = request[3] if len(request) > 2 else request[1]
        assert shard_of_frame(frame) == shard_of(key, SHARDS)


def client_of_one_group() -> RoutingHarness:
    """Return a client whose shards belong to one group, and have a session each."""
    client = RoutingHarness()
    client.learn(leave_groups(two_groups(), [2]))
    for shard in range(SHARDS):
        client.submit(put(shard))
    client.step()
    client.answer_all()
    return client


def test_frames_for_one_group_share_a_message() -> None:
    client = client_of_one_group()
    pending = [client.submit(put(shard)) for shard in range(SHARDS)]
    pending += [client.submit(c.get(key_in(shard)), READ) for shard in range(SHARDS)]
    sent = [(address, message.mode, len(message.frames)) for address, message in client.step()]
    assert sent == [("a", WRITE, SHARDS), ("a", READ, SHARDS)]
    client.answer_all()
    assert all(request.done for request in pending)


def test_large_frames_are_sent_singly_and_in_order() -> None:
    client = client_of_one_group()
    values = [(0, b"first"), (1, b"second"), (1, bytes(FRAME_BYTES)), (1, b"last")]
    for shard, value in values:
        client.submit(c.put(key_in(shard), value))
    assert [len(frames_in(message)) for _, message in client.step()] == [2, 1, 1]
    assert [request[4] for *_, (request,) in client.frames()] == [value for _, value in values]


# --- waves ----------------------------------------------------------------------------------------


def half_answered_wave(size):
    """Return a client whose first group has answered after 2 ms, and the frame at the other."""
    client = RoutingHarness()
    client.learn()
    for wave in range(2):  # the first wave gets the sessions
        for number in range(size):
            client.submit(put(number % 2))
        client.step()
        first, second = [
            (address, ClientResponse(1, (msgpack.packb((number, *[OK] * len(requests))),)))
            for address, number, requests in client.frames()
        ]
        client.now += SECOND // 500
        client.receive(*first)
        if not wave:
            client.receive(*second)
    for number in range(size // 2):
        client.submit(put(number % 2))
    client.step()
    return client, second


def test_requests_wait_for_the_rest_of_a_large_wave():
    client, second = half_answered_wave(64)
    assert not client.frames()
    assert not client.core.pending
    client.receive(*second)
    assert not client.frames()
    for number in range(32):
        client.submit(put(number % 2))
    client.step()
    assert [len(requests) for _, _, requests in client.frames()] == [32, 32]


def test_silent_group_delays_others_as_long_as_the_first_response_took():
    client, _ = half_answered_wave(64)
    assert client.wake_at == client.now + SECOND // 500
    client.wake()
    assert [len(requests) for _, _, requests in client.frames()] == [16, 16]


def test_few_requests_never_wait():
    client, _ = half_answered_wave(8)
    assert len(client.frames()) == 2
