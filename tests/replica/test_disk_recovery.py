"""Announcements of members that may not be part of their group, and the report of a lost majority.

The replacement of members is tested on real processes, in `labs/test_diskv.py`.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from engine.raft.membership import VOTER, Configuration, Member
from engine.replica.disk_recovery import FORGET_AFTER, AnnounceMember, DiskRecovery

MEMBERS = Configuration((Member(1, "a", VOTER), Member(2, "b", VOTER), Member(3, "c", VOTER)))


def node(member: int, leader: int = 0) -> Any:
    """Return the state of the member at address "a"; any but member 1 has lost its disk."""
    current = MEMBERS if member == 1 else Configuration(())
    return SimpleNamespace(
        node_id=member, leader=leader, membership=SimpleNamespace(current=current)
    )


@pytest.mark.parametrize(
    ("raft", "expected"),
    [
        (node(1, leader=2), []),
        (node(1), [AnnounceMember(1, "a", False)] * 2),
        (node(7, leader=2), [AnnounceMember(7, "a", True)] * 2),
    ],
)
def test_new_and_leaderless_members_are_announced(raft: Any, expected: list[Any]) -> None:
    announcements = DiskRecovery("a", ("b", "c")).announcements(raft, 0)
    assert [message for _, message in announcements] == expected


@pytest.mark.parametrize(
    ("member", "second", "third", "is_lost"),
    [(1, 2, 3, False), (1, 8, 3, False), (1, 8, 9, True), (7, 2, 3, False), (7, 8, 3, True)],
)
def test_only_lost_disks_count_as_a_lost_majority(
    member: int, second: int, third: int, is_lost: bool
) -> None:
    """Members that announce themselves during an election still have their disks."""
    recovery = DiskRecovery("a", ("b", "c"))
    for other, address in ((second, "b"), (third, "c")):
        recovery.on_announced(AnnounceMember(other, address, MEMBERS.member(other) is None), 0)
    assert recovery.majority_is_lost(node(member), FORGET_AFTER) == is_lost
    assert not recovery.majority_is_lost(node(member), FORGET_AFTER + 1)
