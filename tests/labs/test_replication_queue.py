"""Replication to a backup over a network that loses, repeats and reorders messages."""

from __future__ import annotations

from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support import ci_or_full

from engine.labs.replication_queue import BATCH_BYTES, ReplicationQueue
from engine.record import Record
from engine.sansio import Link

RETRY = 50


class Operation(Record):
    """An operation as the queue needs it: its client and its size."""

    client: int
    number: int
    size: int = 1


def operation_size(operation: Operation) -> int:
    return operation.size


def link(number: int) -> Link:
    return Link("client", number)


def new_queue(*operations: Operation) -> ReplicationQueue:
    made = ReplicationQueue(RETRY, operation_size)
    for operation in operations:
        made.add(operation, link(operation.client))
    return made


OPERATIONS = [Operation(client, client) for client in range(5)]


class Delivery(RuleBasedStateMachine):
    """A replication queue, a backup that applies operations in order, and the messages between
    them.

    The backup acknowledges how many operations it has; the primary knows how many have left the
    queue.
    """

    def __init__(self) -> None:
        super().__init__()
        self.relay = new_queue()
        self.now = 0
        self.added: list[Operation] = []
        self.waiting: dict[int, Link] = {}
        self.applied: list[Operation] = []
        self.left: list[Operation] = []
        self.on_the_way: list[tuple[int, tuple[Operation, ...]]] = []
        self.acknowledgements: list[int] = []

    # --- steps -----------------------------------------------------------------------------------

    @rule(client=st.integers(0, 9), size=st.sampled_from((1, BATCH_BYTES // 2, BATCH_BYTES + 1)))
    def client_request(self, client: int, size: int) -> None:
        """A client sends or repeats a request, maybe over another link: it is queued once, and
        answered on the latest link."""
        operation = Operation(client, len(self.added), size)
        over = link(100 * self.now + client)
        self.relay.add(operation, over)
        if client not in self.waiting:
            self.added.append(operation)
        self.waiting[client] = over

    @rule(later=st.integers(0, 2 * RETRY))
    def send_batches(self, later: int) -> None:
        self.now += later
        for before, operations in self.relay.batches_to_send(self.now):
            assert operations
            assert sum(map(operation_size, operations[:-1])) < BATCH_BYTES, (
                "a part that is full is sent"
            )
            first = len(self.left) + before
            assert list(operations) == self.added[first : first + len(operations)]
            self.on_the_way.append((first, operations))
        if self.waiting:
            assert self.relay.retry_at is not None
            assert self.now < self.relay.retry_at <= self.now + RETRY, "it would be busy, or late"
        assert self.relay.batches_to_send(self.now) == [], "sent batches are not sent again at once"

    @rule()
    def switch_backup(self) -> None:
        self.relay.resend_all()

    @precondition(lambda self: self.on_the_way)
    @rule(which=st.integers(0, 1 << 16), stays=st.booleans())
    def deliver_batch(self, which: int, stays: bool) -> None:
        """Deliver any message in transit; a copy may arrive again later."""
        index = which % len(self.on_the_way)
        first, operations = self.on_the_way[index] if stays else self.on_the_way.pop(index)
        known = len(self.applied) - first
        if known >= 0:
            self.applied += operations[known:]
        self.acknowledgements.append(len(self.applied))

    @precondition(lambda self: self.on_the_way)
    @rule(which=st.integers(0, 1 << 16))
    def lose_batch(self, which: int) -> None:
        self.on_the_way.pop(which % len(self.on_the_way))

    @precondition(lambda self: self.acknowledgements)
    @rule(which=st.integers(0, 1 << 16), lost=st.booleans())
    def acknowledge(self, which: int, lost: bool) -> None:
        number = self.acknowledgements.pop(which % len(self.acknowledgements))
        if not lost:
            self.drop_head(max(0, number - len(self.left)))

    def drop_head(self, count: int) -> None:
        for operation, over in self.relay.pop_acknowledged(count):
            assert over == self.waiting.pop(operation.client), "its last link"
            self.left.append(operation)

    # --- invariants ------------------------------------------------------------------------------

    @invariant()
    def each_once_and_in_order(self) -> None:
        self.relay.check()
        assert self.applied == self.added[: len(self.applied)]
        assert self.left == self.applied[: len(self.left)], (
            "operations leave only once the backup has them"
        )
        assert len(self.relay) == len(self.waiting) == len(self.added) - len(self.left)
        if not self.waiting:
            assert self.relay.retry_at is None

    def teardown(self) -> None:
        """On a healthy network one retry is enough."""
        self.now = max(self.now, self.relay.retry_at or 0)
        self.send_batches(0)
        while self.on_the_way:
            self.deliver_batch(0, False)
        self.drop_head(len(self.applied) - len(self.left))
        assert self.left == self.added
        assert not self.waiting


TestDelivery = Delivery.TestCase
TestDelivery.settings = settings(max_examples=ci_or_full(75, 5000), stateful_step_count=50)


def test_only_new_operations_are_sent_before_retry_time() -> None:
    it = new_queue(*OPERATIONS[:2])
    assert it.batches_to_send(0) == [(0, tuple(OPERATIONS[:2]))]
    it.add(OPERATIONS[2], link(2))
    assert it.batches_to_send(RETRY - 1) == [(2, (OPERATIONS[2],))]
    assert it.retry_at == 2 * RETRY - 1
    assert it.batches_to_send(2 * RETRY - 2) == []
    assert it.batches_to_send(2 * RETRY - 1) == [(0, tuple(OPERATIONS[:3]))]


def test_acknowledged_operations_are_not_resent() -> None:
    it = new_queue(*OPERATIONS)
    it.batches_to_send(0)
    assert it.pop_acknowledged(2) == [(o, link(o.client)) for o in OPERATIONS[:2]]
    it.resend_all()
    assert it.batches_to_send(1) == [(0, tuple(OPERATIONS[2:]))]
    assert len(it.pop_acknowledged(99)) == 3
    assert it.retry_at is None
    assert it.batches_to_send(99 * RETRY) == []
    assert it.pop_acknowledged(1) == []


def test_removing_unsent_operations_keeps_rest_unsent() -> None:
    it = new_queue(*OPERATIONS[:2])
    it.batches_to_send(0)
    for operation in OPERATIONS[2:]:
        it.add(operation, link(operation.client))
    it.pop_acknowledged(4)
    it.check()
    assert it.batches_to_send(1) == [(0, (OPERATIONS[4],))]


def test_client_can_send_next_operation_after_acknowledgement() -> None:
    it = new_queue(OPERATIONS[0])
    it.pop_acknowledged(1)
    it.add(Operation(0, 9), link(8))
    assert it.batches_to_send(0) == [(0, (Operation(0, 9),))]
    assert it.pop_acknowledged(1) == [(Operation(0, 9), link(8))]


@pytest.mark.parametrize(
    ("sizes", "parts"),
    [
        ([BATCH_BYTES, 1], [1, 1]),
        ([BATCH_BYTES - 1, 1, 1], [2, 1]),
        ([3 * BATCH_BYTES, 3 * BATCH_BYTES], [1, 1]),
        ([BATCH_BYTES // 4] * 9, [4, 4, 1]),
        ([1] * 1000, [1000]),
    ],
)
def test_batches_are_filled_up_to_limit(sizes: list[int], parts: list[int]) -> None:
    operations = [Operation(n, n, size) for n, size in enumerate(sizes)]
    batches: list[Any] = new_queue(*operations).batches_to_send(0)
    assert [len(part) for _, part in batches] == parts
    assert [before for before, _ in batches] == [sum(parts[:n]) for n in range(len(parts))]


@pytest.mark.parametrize("damage", [{"_sent_count": -1}, {"_sent_count": 3}, {"_reply_links": {}}])
def test_check_detects_broken_invariant(damage: dict[str, Any]) -> None:
    it = new_queue(*OPERATIONS[:2])
    it.check()
    for name, value in damage.items():
        setattr(it, name, value)
    with pytest.raises(AssertionError):
        it.check()
