"""Replication progress of a follower, step by step."""

from __future__ import annotations

import random

import pytest
from support import ci_or_full

from engine.raft.progress import PROBE, STREAM, Progress

MS = 1_000_000


def streaming(*sent: tuple[int, int]) -> Progress:
    """Return progress after entry 10 with messages in flight: (last index, time sent in ms)."""
    progress = Progress(10, 0)
    progress.state = STREAM
    progress.advance_match(10, 0)
    for last, when in sent:
        progress.in_flight.append((last, when * MS))
        progress.next = last + 1
    return progress


def test_new_progress_probes_after_last_entry() -> None:
    progress = Progress(10, 5)
    assert (progress.state, progress.match, progress.next) == (PROBE, 0, 11)
    assert progress.last_response_at == 5
    assert not progress.paused


def test_reply_acknowledges_all_earlier_messages() -> None:
    progress = streaming((12, 0), (15, 1), (20, 2))
    progress.advance_match(15, 9 * MS)
    assert [last for last, _ in progress.in_flight] == [20]
    assert (progress.match, progress.next) == (15, 21)


def test_stale_reply_does_not_move_match_back() -> None:
    progress = streaming((12, 0), (15, 1))
    progress.advance_match(15, 2 * MS)
    progress.advance_match(12, 3 * MS)
    assert (progress.match, progress.next) == (15, 16)


def test_match_beyond_next_moves_next() -> None:
    progress = Progress(3, 0)
    progress.advance_match(9, 0)
    assert (progress.match, progress.next) == (9, 10)


def test_probe_starts_after_match() -> None:
    progress = streaming((15, 0))
    progress.paused = True
    progress.probe(3)
    assert (progress.state, progress.next, progress.paused) == (PROBE, 11, False)
    assert not progress.in_flight
    progress.probe(14)
    assert progress.next == 14


@pytest.mark.parametrize("seed", range(ci_or_full(50, 2000)))
def test_next_is_always_behind_match(seed: int) -> None:
    rng = random.Random(seed)
    progress, match = Progress(rng.randint(0, 9), 0), 0
    for now in range(50):
        if rng.random() < 0.5:
            index = rng.randint(0, 20)
            progress.advance_match(index, now)
            match = max(match, index)
        else:
            progress.probe(rng.randint(0, 20))
        assert progress.match == match < progress.next


def test_round_trip_is_smoothed() -> None:
    progress = streaming((11, 0))
    progress.advance_match(11, 8 * MS)
    assert progress.round_trip == 2 * MS
    for _ in range(60):
        progress.in_flight.append((progress.next, 0))
        progress.advance_match(progress.next, 8 * MS)
    assert 7.9 * MS < progress.round_trip <= 8 * MS


def test_short_round_trip_allows_one_message_in_flight() -> None:
    progress = streaming()
    assert progress.inflight_limit(sync_time=0, limit=8) == 1
    progress.round_trip = MS // 2
    assert progress.inflight_limit(sync_time=2 * MS, limit=8) == 1


def test_long_round_trip_allows_more_messages_up_to_limit() -> None:
    progress = streaming()
    progress.round_trip = 100 * MS
    assert progress.inflight_limit(sync_time=5 * MS, limit=8) == 4
    assert progress.inflight_limit(sync_time=0, limit=8) == 8
    assert progress.inflight_limit(sync_time=1000 * MS, limit=8) == 1
