"""The download of the leader's state by a follower under repair, on slow and lossy links."""

from __future__ import annotations

import random
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
from slow_link import SlowLink, on_slow_links

from engine.raft.config import LAN_TIMEOUTS
from engine.replicated.repair import StateDownload, StateOffer
from engine.sansio import SECOND

SIZE = 20_000_000


def offer_of(last: int) -> StateOffer:
    machine: Any = SimpleNamespace(export_chunks=lambda: [bytes([last]) * SIZE])
    return StateOffer(machine, last, 0)


def repair(up: SlowLink, down: SlowLink, *, changes_at: int = 0) -> tuple[StateDownload, list[int]]:
    """Return the complete download, and the times at which the leader's heartbeats arrived. The
    leader offers another state from its request number `changes_at` on."""
    download, offer, now, beat_at, beats = StateDownload(), offer_of(1), 0, 0, []
    while download.chunks is None:
        now = min(beat_at, up.next_arrival, down.next_arrival)
        assert now < 300 * SECOND
        if now == beat_at:
            down.send(now, None, 0)
            beat_at += LAN_TIMEOUTS.heartbeat
        for request in up.receive(now):
            if not (changes_at := changes_at - 1):
                offer = offer_of(2)
            part = offer.part(request.offset, now)
            down.send(now, part, len(part.data))
        for part in down.receive(now):
            if part is None:
                beats.append(now)
            else:
                download.add(part, now)
            for request in download.due_requests(now):
                up.send(now, request, 0)
    return download, beats


@on_slow_links
def test_state_is_sent_once_fills_the_link_and_lets_heartbeats_pass(mbit, round_trip):
    down = SlowLink(mbit, round_trip)
    download, beats = repair(SlowLink(mbit, round_trip), down)
    assert (download.last, download.chunks) == (1, [b"\1" * SIZE])
    assert down.sent_bytes < 1.01 * SIZE
    assert beats[-1] < 1.4 * down.time_for(SIZE)
    assert max(after - before for before, after in pairwise(beats)) < LAN_TIMEOUTS.election_min


@pytest.mark.parametrize("changes_at", [1, 2, 3, 100])
def test_download_survives_losses_and_starts_over_for_another_state(changes_at):
    up, down, rng = SlowLink(100, SECOND // 12), SlowLink(100, SECOND // 12), random.Random(0)
    up.is_lost = down.is_lost = lambda _: rng.random() < 0.1
    download, _ = repair(up, down, changes_at=changes_at)
    assert (download.last, download.chunks) == (2, [b"\2" * SIZE])
