"""Comparison of the followers' digests at the leader."""

from collections import deque
from types import SimpleNamespace

import pytest

from engine.kv.messages import StateDigest
from engine.raft.membership import Membership, initial_configuration
from engine.replicated.comparison import TRAIL_REPORTS, DigestComparison
from engine.replicated.messages import CommandTrail, GetClassDigest


def trail(digest):
    return (7, "__init__", -1, 0, 0), (digest, "add", -1, digest, -1)


MACHINE = SimpleNamespace(revision=2, digest=ord("a"), trail=deque(trail(ord("a"))))


def compared(digests):
    """Return the comparison of a leader with the digest "a"; a follower with "-" is down."""
    members = {number: f"ipc://{number}" for number in range(1, len(digests) + 2)}
    comparison = DigestComparison(1, Membership(1, initial_configuration(members)))
    for member, digest in enumerate(digests, 2):
        if digest != "-":
            comparison.on_trail(MACHINE, member, CommandTrail(2, trail(ord(digest))))
    return comparison


@pytest.mark.parametrize(
    ("digests", "expected"),
    [
        *[("aa", ""), ("a-", ""), ("ab", "repair"), ("aabc", "repair")],
        *[("bb", "step down"), ("bbba", "step down"), ("b-", "wait"), ("abb-", "wait")],
        *[("bc", "halt"), ("b", "halt"), ("abbc", "halt"), ("bcd-", "halt")],
    ],
)
def test_majority_decides(digests, expected):
    comparison = compared(digests)
    found = {
        "repair": GetClassDigest(True) in [one for _, one in comparison.requests(MACHINE)],
        "step down": comparison.successor(2),
        "halt": comparison.hopeless_difference(MACHINE),
    }
    found["wait"] = comparison.is_disputed and not any(found.values())
    assert " ".join(name for name in found if found[name]) == expected


def test_agreement_before_the_difference_confirms_nothing():
    comparison = compared("b-")
    comparison.on_digest(MACHINE, 3, 1, 7)
    assert comparison.is_disputed


def test_leader_requests_every_digest_and_the_trail_of_a_follower_that_differs():
    comparison = compared("--")
    comparison.on_digest(MACHINE, 3, 2, ord("b"))
    assert list(comparison.requests(MACHINE)) == [
        (2, GetClassDigest(False)),
        (3, GetClassDigest(False)),
        (3, StateDigest(1, 2, MACHINE.digest)),
    ]


def test_trail_is_requested_again_only_after_later_digests_have_arrived_without_it():
    comparison, request = compared("--"), (3, StateDigest(1, 2, MACHINE.digest))
    comparison.on_digest(MACHINE, 3, 2, ord("b"))
    assert [request in [*comparison.requests(MACHINE)] for _ in range(50)] == [True] + [False] * 49
    for _ in range(TRAIL_REPORTS):
        comparison.on_digest(MACHINE, 3, 2, ord("b"))
    assert request in comparison.requests(MACHINE)


def test_only_a_majority_confirms_the_state():
    assert [compared(one).is_confirmed(2) for one in ("ab", "a-", "bc")] == [True, True, False]
