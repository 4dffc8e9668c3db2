"""Flow control of a snapshot's chunks, and the evidence on which one is sent again."""

from __future__ import annotations

from engine.raft.snapshot_transfer import CHUNKS_IN_FLIGHT, SnapshotTransfer
from engine.sansio import SECOND

HEARTBEAT = SECOND // 25


def send_due(transfer: SnapshotTransfer, next_round: int = 1) -> list[int]:
    """Send the chunks of one byte that are due, and return their offsets."""
    offsets = []
    while transfer.may_send(1):
        offsets.append(transfer.sent)
        transfer.on_chunk_sent(1, next_round)
    return offsets


def under_way() -> SnapshotTransfer:
    """Return a transfer with the chunks 10 to 13 in flight, in round 1."""
    transfer = SnapshotTransfer(7, 100)
    for offset in range(1, 11):
        send_due(transfer)
        transfer.on_reply(offset, 0)
    send_due(transfer)
    assert (transfer.stored, transfer.sent) == (10, 10 + CHUNKS_IN_FLIGHT)
    return transfer


def test_time_alone_repeats_nothing() -> None:
    transfer = under_way()
    for second in range(100):
        assert not transfer.must_ask(0, second * SECOND, HEARTBEAT)
        assert send_due(transfer) == []


def test_old_offset_proves_a_loss_only_after_a_later_heartbeat() -> None:
    transfer = under_way()
    transfer.on_reply(10, 0)
    assert send_due(transfer) == []
    assert not transfer.must_ask(1, 0, HEARTBEAT)
    assert transfer.must_ask(1, HEARTBEAT, HEARTBEAT)
    assert send_due(transfer) == [], "the follower may be storing it"
    transfer.on_reply(10, 1)
    assert send_due(transfer, 2) == [10]


def test_chunk_that_is_lost_again_and_again_is_repeated_less_often() -> None:
    transfer, waits = under_way(), []
    for number in range(1, 8):
        transfer.must_ask(number, 0, HEARTBEAT)
        waits.append(transfer.ask_at // HEARTBEAT)
        transfer.on_reply(10, number)
        send_due(transfer, number + 1)
    assert waits == [1, 2, 4, 8, 16, 16, 16]


def test_follower_that_has_a_part_of_the_file_gets_only_the_rest() -> None:
    transfer = SnapshotTransfer(7, 100)
    assert send_due(transfer) == [0]
    transfer.on_reply(99, 0)
    assert send_due(transfer) == [99]
