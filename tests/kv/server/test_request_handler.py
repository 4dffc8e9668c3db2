"""Request handler: size of its messages, and rejection of watches that would get no events."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgpack
import pytest
from kv.fixed_level import FIXED_LEVEL
from kv.machine_requests import apply

from engine.kv import commands
from engine.kv.messages import CLIENT_RESPONSE, Watch
from engine.kv.server.request_handler import (
    BEHIND_WITH_FULL_DISK,
    NO_LEADER,
    NO_LEADER_TIMEOUT,
    NOTIFY_PAUSE,
    KvRequestHandler,
)
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.client_messages import Rejected
from engine.replica.request_handler import PendingProposal
from engine.sansio import NEVER, Link, ReadState
from engine.wire.envelope import BODY_MAX

ONE, OTHER = Link("client", 1), Link("client", 2)


class RaftStatus:
    node_id, term, leader = 7, 1, 7
    disk_full = False
    role = SimpleNamespace(is_blocked=False)


class FakeEnvironment:
    time = 0

    def now(self) -> int:
        return self.time


class Replica:
    """Replica that records the messages of its request handler."""

    has_backlog = False
    log = SimpleNamespace(free_disk_bytes=lambda: 1 << 40)

    def __init__(self) -> None:
        self.raft, self.environment = RaftStatus(), FakeEnvironment()
        self.sent: list[tuple[Link, bytes]] = []

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        assert kind == CLIENT_RESPONSE
        assert all(len(body) <= BODY_MAX for _, body in messages)
        self.sent += messages

    def frames(self, link: Link) -> list[bytes]:
        frames: list[bytes] = []
        for to, body in self.sent:
            if to == link:
                frames += msgpack.unpackb(body)[1]
        return frames


def _make_handler() -> tuple[Any, Replica]:
    handler: Any = KvRequestHandler(KvStateMachine(), lambda reason: None)
    handler.replica = replica = Replica()
    handler.levels, handler.deadlines.check_at = FIXED_LEVEL, NEVER
    handler.deadlines.caught_up_term = RaftStatus.term
    return handler, replica


def _frame(number: int) -> bytes:
    return bytes(msgpack.packb((number,)))


def test_answers_for_one_client_share_a_message() -> None:
    handler, replica = _make_handler()
    batch = [(ONE, _frame(1)), (OTHER, _frame(2)), (ONE, _frame(3))]
    handler._answer("write_requests", batch, [_frame(4), b"", _frame(6)])
    assert (handler.malformed, handler.outcomes["write_requests"]) == (1, 0)
    handler._answer("write_requests", batch, [b"a", b"b", b"c"])
    assert len(replica.sent) == 3
    assert replica.frames(ONE) == [_frame(4), _frame(6), b"a", b"c"]
    assert replica.frames(OTHER) == [b"b"]


def test_oversized_answers_are_split_into_messages() -> None:
    """Seventeen reads of 1 MiB each exceed the limit of the transport."""
    handler, replica = _make_handler()
    answers = [bytes([n]) * (1 << 20) for n in range(17)]
    assert sum(map(len, answers)) > BODY_MAX
    handler._answer("read_requests", [(ONE, _frame(n)) for n in range(17)], answers)
    assert replica.frames(ONE) == answers


def test_large_reads_are_answered_over_several_iterations() -> None:
    """Otherwise the leader could not send heartbeats until all values are copied."""
    handler, replica = _make_handler()
    store = handler.state_machine
    keys = [b"%d" % n for n in range(5)]
    for key in keys:
        apply(store, commands.put(key, bytes(1 << 20)))
    reads = [(ONE, commands.pack_frame(n, commands.get(key))) for n, key in enumerate(keys)]
    handler._pending_reads = reads
    (round_of_reads,) = handler.periodic_events(0)
    handler.on_read_ready(ReadState(round_of_reads.context, 5))
    answered = [len(replica.frames(ONE))]
    handler._pending_reads = reads[:1]
    while handler._read_round_active:
        assert handler.next_wakeup == 0
        assert handler.periodic_events(0) == [], "the next read-index round waits for this one"
        answered.append(len(replica.frames(ONE)))
    assert answered == [2, 4, 5]
    assert replica.frames(ONE) == [store.read(frame) for _, frame in reads]


def test_watches_are_rejected_without_a_leader() -> None:
    """A replica that has known no leader for a while, or is not a member, rejects watches."""
    handler, replica = _make_handler()
    watch = Watch(3, b"k", None, 0, 16)

    def step(at: int, leader: int, *watches: Watch) -> list[Any]:
        replica.environment.time, replica.raft.leader = at * NO_LEADER_TIMEOUT // 10, leader
        for ask in watches:
            handler.handle_request(ONE, ask)
        return [(send.link, send.message) for send in handler.take_sends()]

    away = [(ONE, Rejected(7, (3,), NO_LEADER, 0, False))]
    assert step(100, 0, watch) == []
    assert step(109, 0) == []
    assert step(111, 0) == away
    assert handler.watchers.watch_count == 0
    assert step(112, 0, watch) == away
    assert step(113, 0, watch._replace(credit=0)) == []
    assert step(114, 5) == []
    assert step(115, 5, watch) == []
    assert step(120, 0) == []
    assert handler.watchers.watch_count == 1
    assert step(126, 0) == away


@pytest.mark.parametrize(
    ("is_full", "is_behind", "is_rejected"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_watches_are_rejected_if_a_full_disk_keeps_the_replica_behind(
    is_full: bool, is_behind: bool, is_rejected: bool
) -> None:
    """If all disks are full, no replica is behind, and each still has the history to offer."""
    handler, replica = _make_handler()
    handler.handle_request(ONE, Watch(3, b"k", None, 0, 16))
    replica.raft.leader, replica.raft.disk_full = 5, is_full
    replica.raft.role = SimpleNamespace(is_blocked=False, is_behind=lambda: is_behind)
    rejection = Rejected(7, (3,), BEHIND_WITH_FULL_DISK, 0, False)
    assert [send.message for send in handler.take_sends()] == ([rejection] if is_rejected else [])
    assert handler.watchers.watch_count == (0 if is_rejected else 1)


def test_notifications_pause_while_requests_are_in_flight() -> None:
    """Other replicas need the processor for the entry in flight, while notifications can wait."""
    handler, replica = _make_handler()
    replica.environment.time = 5
    assert handler.next_wakeup is None
    handler.handle_request(ONE, Watch(3, b"k", None, 0, 16))
    assert handler.watchers.busy
    assert handler.next_wakeup == 0
    handler._pending_proposals.append(PendingProposal(1, 1, []))
    assert handler.next_wakeup == 5 + NOTIFY_PAUSE
    handler._pending_proposals.clear()
    handler._read_round_active = True
    assert handler.next_wakeup == 5 + NOTIFY_PAUSE


def test_time_continues_from_entries_that_are_applied_after_the_election() -> None:
    """A restarted replica may be elected before it knows that its log is committed."""
    handler, _ = _make_handler()
    assert handler.replicated_time(0) == 0
    handler.state_machine.apply(commands.pack_entry(1, 1000, []))
    assert [handler.replicated_time(now) for now in (10, 30)] == [1000, 1020]
