"""Corruption check: which replica is corrupt, according to the digests of all."""

from __future__ import annotations

import pytest

from engine.kv.server.corruption_check import DIGEST_INTERVAL, INDEXES_MAX, CorruptionChecker

VOTERS = (1, 2, 3, 4, 5)


def checker_with(index: int, digests: dict[int, int]) -> CorruptionChecker:
    checker = CorruptionChecker()
    for member, digest in digests.items():
        checker.record(member, index, digest)
    return checker


@pytest.mark.parametrize(
    ("digests", "broken"),
    [
        ({1: 7, 2: 7, 3: 7, 4: 7, 5: 7}, ()),
        ({1: 7, 2: 7, 3: 7, 4: 7, 5: 8}, (5,)),
        ({1: 7, 2: 7, 3: 7, 4: 8, 5: 8}, (4, 5)),
        ({1: 7, 2: 7, 3: 8}, ()),  # two of five are not a majority
        ({1: 7, 2: 7, 3: 7}, ()),
        ({1: 7, 2: 7, 3: 8, 4: 8, 5: 9}, ()),  # no digest has a majority
        ({1: 7, 2: 8, 3: 9, 4: 10, 5: 11}, ()),
    ],
)
def test_majority_identifies_corrupt_replicas(
    digests: dict[int, int], broken: tuple[int, ...]
) -> None:
    checker = checker_with(DIGEST_INTERVAL, digests)
    found = [member for member in VOTERS if checker.find_mismatch(member, VOTERS)]
    assert tuple(found) == broken
    assert all(checker.find_mismatch(member, VOTERS) == DIGEST_INTERVAL for member in found)


def test_learner_digests_do_not_count() -> None:
    """A learner can still be found corrupt itself, since it may become a voter."""
    checker = checker_with(DIGEST_INTERVAL, {1: 7, 2: 7, 8: 9, 9: 9})
    assert not checker.find_mismatch(1, (1, 2, 3))
    assert checker.find_mismatch(9, (1, 2, 3)) == DIGEST_INTERVAL


def test_digests_of_different_indexes_are_not_compared() -> None:
    checker = checker_with(DIGEST_INTERVAL, {1: 7, 2: 8})
    checker.record(3, 2 * DIGEST_INTERVAL, 8)
    assert not checker.find_mismatch(1, (1, 2, 3))
    checker.record(3, DIGEST_INTERVAL, 8)
    assert checker.find_mismatch(1, (1, 2, 3)) == DIGEST_INTERVAL


def test_replica_without_digest_is_not_corrupt() -> None:
    assert not checker_with(DIGEST_INTERVAL, {2: 7, 3: 7}).find_mismatch(1, (1, 2, 3))
    assert not CorruptionChecker().find_mismatch(1, (1,))


def test_single_replica_is_never_corrupt() -> None:
    assert not checker_with(DIGEST_INTERVAL, {1: 7}).find_mismatch(1, (1,))


def test_oldest_digests_are_dropped() -> None:
    checker = CorruptionChecker()
    for number in range(1, INDEXES_MAX + 1):
        checker.record(1, number * DIGEST_INTERVAL, 1)
    checker.record(2, DIGEST_INTERVAL, 2)
    checker.record(3, DIGEST_INTERVAL, 2)
    assert checker.find_mismatch(1, (1, 2, 3)) == DIGEST_INTERVAL
    checker.record(1, (INDEXES_MAX + 1) * DIGEST_INTERVAL, 1)
    assert not checker.find_mismatch(1, (1, 2, 3))
    checker.record(2, DIGEST_INTERVAL, 2)  # too late: the index was dropped
    assert len(checker._digests) == INDEXES_MAX
