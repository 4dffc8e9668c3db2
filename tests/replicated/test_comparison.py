"""Comparison of the followers' digests at the leader."""

from collections import deque
from types import SimpleNamespace

import pytest

from engine.kv.messages import StateDigest
from engine.raft.membership import Membership, initial_configuration
from engine.replicated.comparison import DigestComparison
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
            comparison.follower(member).is_upgraded = True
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
        "repair": GetClassDigest(True) in dict(comparison.requests(MACHINE)).values(),
        "step down": comparison.successor(2),
        "halt": comparison.hopeless_difference(MACHINE),
    }
    found["wait"] = comparison.is_disputed and not any(found.values())
    assert " ".join(name for name in found if found[name]) == expected


def test_agreement_before_the_difference_confirms_nothing():
    comparison = compared("b-")
    comparison.on_digest(MACHINE, 3, 1, 7)
    assert comparison.is_disputed


def test_silent_follower_of_release_0_3_is_made_to_answer_only_in_a_dispute():
    for digests, is_own in (("a-", True), ("b-", False)):
        sent = [one for to, one in compared(digests).requests(MACHINE) if to == 3]
        assert [one.digest == MACHINE.digest for one in sent if type(one) is StateDigest] == [
            is_own
        ]


def test_halt_ends_only_with_a_majority_and_without_release_0_3():
    assert [compared(one).may_resume(2) for one in ("ab", "a-", "bc")] == [True, False, False]
