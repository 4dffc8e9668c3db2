"""Validation of peer messages: invalid ones are dropped, and no message can break a node."""

from __future__ import annotations

import random
from typing import Any

import pytest
from support import ci_or_full

from engine.kernels.checksum import crc32c
from engine.raft.config import RaftConfig
from engine.raft.membership import encode_configuration, initial_configuration
from engine.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    Propose,
    RequestReadIndex,
    SnapshotReply,
    StoreChunk,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from engine.raft.snapshots import SnapshotMetadata
from engine.raft.validation import NUMBER_MAX, ValidatingRaft, is_valid
from engine.replica.client_messages import GetStatus
from engine.sansio import JobFinished, Received, Synced, peer
from engine.storage.entries import COMMAND, CONFIG, NOOP, Entry, RecoveredLog, SnapshotMarker

ADDRESSES = {1: "ipc://a", 2: "ipc://b", 3: "ipc://c"}
BASE = SnapshotMarker(1, 0, 0, encode_configuration(initial_configuration(ADDRESSES)))


def member(terms: tuple[int, ...] = (), term: int = 0, seed: int = 1) -> ValidatingRaft:
    """Return member 1 of three, with a log of these terms."""
    log = RecoveredLog(term, 0, BASE, list(terms), [9] * len(terms), [], None)
    return ValidatingRaft(RaftConfig(1), log, [], random.Random(seed))


def entry(term: int, kind: int = COMMAND, body: bytes = b"x") -> Entry:
    return Entry(term, kind, crc32c(body), body)


def append(*entries: Entry, term: int = 3, sender: int = 2, **fields: Any) -> AppendEntries:
    request = AppendEntries(term, sender, 1, 2, 2, 0, 0, entries)
    return request._replace(**fields)


VALID = [
    VoteRequest(3, 2, 1, 2, 2, False, False),
    VoteReply(3, 2, 1, True, True),
    append(),
    append(entry(2), entry(3), entry(3, NOOP, b""), entry(3, CONFIG, BASE.config)),
    AppendReply(3, 2, 1, 2, 0, True, 2, 0, 0, False, False),
    InstallSnapshot(3, 2, 1, 9, 3, 100, 90, b"0123456789"),
    SnapshotReply(3, 2, 1, 9, 100),
    TimeoutNow(3, 2, 1),
]


@pytest.mark.parametrize("message", VALID, ids=lambda one: type(one).__name__)
def test_valid_message_is_accepted(message: Any) -> None:
    assert is_valid(message, member((1, 2), term=2))


@pytest.mark.parametrize("message", VALID, ids=lambda one: type(one).__name__)
@pytest.mark.parametrize("number", [-1, NUMBER_MAX, 1 << 63])
def test_out_of_range_number_is_rejected(message: Any, number: int) -> None:
    for field, value in message._asdict().items():
        if type(value) is int:
            assert not is_valid(message._replace(**{field: number}), member((1, 2), term=2)), field


INVALID = {
    "another service's": GetStatus(1),
    "terms that fall": append(entry(3), entry(2)),
    "an entry before its log": append(entry(1)),
    "an entry after its term": append(entry(4)),
    "a log after its term": append(previous_term=4),
    "an unknown kind of entry": append(entry(3, 7)),
    "a flipped bit": append(entry(3)._replace(crc=1)),
    "an invalid configuration": append(entry(3, CONFIG, b"\xff")),
    "a group without voters": append(entry(3, CONFIG, b"")),
    "a chunk after the end": InstallSnapshot(3, 2, 1, 9, 3, 100, 91, b"0123456789"),
    "a snapshot without entries": InstallSnapshot(3, 2, 1, 0, 0, 10, 0, b""),
    "a snapshot after its term": InstallSnapshot(3, 2, 1, 9, 4, 10, 0, b""),
}


@pytest.mark.parametrize("what", INVALID)
def test_invalid_message_is_rejected(what: str) -> None:
    assert not is_valid(INVALID[what], member((1, 2), term=2))


def test_second_leader_of_a_term_is_rejected() -> None:
    raft = member((1, 2), term=2)
    link = peer("ipc://b")
    raft.step(0, [Received(link, append()), Received(link, append(sender=3))])
    assert (raft.leader, raft.malformed) == (2, 1)
    raft.step(0, [Received(link, InstallSnapshot(3, 3, 1, 9, 3, 10, 0, b""))])
    assert (raft.leader, raft.malformed) == (2, 2)
    raft.step(0, [Received(link, append(term=4, sender=3))])
    assert (raft.leader, raft.malformed) == (3, 2)


def test_committed_entry_is_never_replaced() -> None:
    raft = member((1, 2), term=2)
    link = peer("ipc://b")
    more = append(entry(3), entry(3), commit=3)
    other = append(entry(4), term=4, sender=3)
    raft.step(0, [Received(link, more), Received(link, other)])
    assert (raft.commit_index, raft.log.terms, raft.malformed) == (3, [1, 2, 3, 3], 1)
    raft.step(0, [Received(link, append(entry(4), term=4, sender=3, previous=3, previous_term=3))])
    assert (raft.log.terms, raft.malformed) == ([1, 2, 3, 4], 1)


def test_match_beyond_leader_log_is_rejected() -> None:
    raft = member((1, 2), term=2)
    reply = AppendReply(2, 2, 1, 2, 0, True, 3, 0, 0, False, False)
    assert not is_valid(reply, raft)
    assert is_valid(reply._replace(match=2), raft)
    assert is_valid(reply._replace(term=1), raft)


# --- random messages -----------------------------------------------------------------------------

NUMBERS = (0, 1, 2, 3, 5, 17, 1 << 20, (1 << 31) - 1, 1 << 32, 1 << 53, 1 << 61, NUMBER_MAX - 1)


class RandomPeer:
    """Generator of random messages from a peer, which are often almost valid."""

    def __init__(self, raft: ValidatingRaft, rng: random.Random) -> None:
        self.raft, self.rng = raft, rng

    def number(self, *near: int) -> int:
        rng = self.rng
        if near and rng.random() < 0.6:
            return max(0, rng.choice(near) + rng.randint(-2, 2))
        return rng.choice(NUMBERS) if rng.random() < 0.8 else rng.getrandbits(62)

    def entry(self, term: int) -> Entry:
        rng = self.rng
        one = encode_configuration(initial_configuration({rng.choice((1, 2, 3)): "ipc://*"}))
        body = rng.choice((b"", rng.randbytes(9), one, b"\xff" * 8))
        crc = crc32c(body) if rng.random() < 0.9 else 5
        kind = rng.choice((NOOP, COMMAND, COMMAND, CONFIG, rng.randrange(9)))
        return Entry(self.number(term), kind, crc, body)

    def random_message(self) -> Any:
        raft, rng, log = self.raft, self.rng, self.raft.log
        term = rng.choice((raft.term, raft.term, raft.term, raft.term + 1, self.number(raft.term)))
        if term > raft.term + 2 and rng.random() < 0.95:
            term = raft.term  # a distant term would end the tests of the current one
        receiver = rng.choice((1, 1, 1, 1, 2, self.number()))
        sender = rng.choice((2, 3, 2, 3, 1, self.number()))
        index = self.number(log.last, raft.commit_index, log.base)
        flag, lost = rng.random() < 0.5, rng.random() < 0.5
        entries = [self.entry(term) for _ in range(rng.randrange(4))]
        if flag:
            lower = [entry._replace(term=min(entry.term, term)) for entry in entries]
            entries = sorted(lower, key=lambda entry: entry.term)
        index_term = log.term(index) if log.base <= index <= log.last else self.number(term)
        previous_term = max(0, rng.choice((index_term, self.number(term))))
        number = self.number
        data = rng.randbytes(rng.randrange(100))
        return rng.choice((
            VoteRequest(term, sender, receiver, number(term), index, flag, lost),
            VoteReply(term, sender, receiver, flag, lost),
            AppendEntries(term, sender, receiver, index, previous_term,
                          number(raft.commit_index, log.last), number(), tuple(entries)),
            AppendReply(term, sender, receiver, index, number(), flag, number(log.last), index,
                        number(term), lost, not flag),
            InstallSnapshot(term, sender, receiver, index, number(term), number(100),
                            rng.choice((0, number(0))), data),
            SnapshotReply(term, sender, receiver, index, number()),
            TimeoutNow(term, sender, receiver),
        ))  # fmt: skip


@pytest.mark.parametrize("seed", range(ci_or_full(20, 5000)))
def test_random_peer_messages_never_raise(seed: int) -> None:
    """`step` never raises for any message of a peer, and the invariants hold."""
    rng = random.Random(seed)
    raft = member(seed=seed)
    random_peer = RandomPeer(raft, rng)
    jobs: list[Any] = []
    now = 0
    for turn in range(300):
        now += rng.choice((0, 1_000_000, 30_000_000, 200_000_000))
        events: list[Any] = [
            Received(peer(rng.choice(["ipc://b", "ipc://c", "ipc://x"])), message)
            for message in [random_peer.random_message() for _ in range(3)]
        ]
        if raft.write_ticket > raft.synced_ticket and rng.random() < 0.7:
            events.append(Synced(raft.write_ticket))
        if rng.random() < 0.1:
            events += [Propose(turn, ((crc32c(b"x"), b"x"),)), RequestReadIndex(turn + 1_000_000)]
        for job in jobs:
            events.append(finished(job, rng))
        raft.step(now, events)
        jobs = list(raft.ready().jobs)
        raft.check()
    assert raft.malformed > 0


def finished(job: Any, rng: random.Random) -> JobFinished:
    work = job.work
    if type(work) is StoreChunk:
        return JobFinished(job.number, work.offset + len(work.data))
    if rng.random() < 0.5:
        return JobFinished(job.number, error="the snapshot is damaged")
    return JobFinished(job.number, SnapshotMetadata(work.last, work.term, BASE.config, work.size))
