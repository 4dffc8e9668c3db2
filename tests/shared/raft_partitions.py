"""Helpers for tests of real replicas: load with checks, partitions, terms, the command line."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raft_group import Load, RaftGroup
from support import CommandResult, ci_or_full, engine, eventually

LABS_TIMING = ("--timing", "labs")
"""Timeouts that are long enough to avoid elections on a busy machine."""
SNAPSHOTS = ("--snapshot-every", "20", "--segment-bytes", "16384")
PAUSES = {"pause": 0.002, "idle_pause": ci_or_full(0.05, 0.0)}


@contextmanager
def under_load(group: RaftGroup, clients: int = 2, **how: Any) -> Iterator[Load]:
    """Run commands and reads during the block, and check the results afterwards."""
    with group.load(clients, **PAUSES | how) as load:
        with group.reads(load) as reader:
            load.await_more(10)
            yield load
            seen = reader.responses
            eventually(lambda: reader.responses > seen, description="reads to go on")
        load.stop()
        group.check(load)


@contextmanager
def under_observed_load(group: RaftGroup, clients: int = 2, **how: Any) -> Iterator[Load]:
    """Do the same for a group with snapshots."""
    with group.observe() as observer, group.load(clients, **PAUSES | how) as load:
        with group.reads(load):
            load.await_more(10)
            yield load
        load.stop()
        group.check_observed(load, observer)


def term(group: RaftGroup) -> int:
    return max(status.term for status in group.statuses().values())


def cut_outgoing(group: RaftGroup, name: str, direction: str = "request") -> None:
    """Drop all messages that a replica sends, both requests and replies."""
    back = "reply" if direction == "request" else "request"
    for other in group.names:
        if other != name:
            group.proxy.cut(name, other, direction)
            group.proxy.cut(other, name, back)


def cut_incoming(group: RaftGroup, name: str) -> None:
    """Drop all messages that a replica would receive."""
    cut_outgoing(group, name, "reply")


def isolate(group: RaftGroup, name: str) -> None:
    group.proxy.cut(name, "*")
    group.proxy.cut("*", name)


def partition(group: RaftGroup, some: list[str]) -> None:
    """Separate these replicas from all others."""
    for near in some:
        for far in group.names:
            if far not in some:
                group.proxy.cut(near, far)
                group.proxy.cut(far, near)


def caught_up(group: RaftGroup, name: str, other: str) -> bool:
    """Return whether a replica has applied about as much as the other one."""
    status, other_status = group.status(name), group.status(other)
    return (
        status is not None
        and other_status is not None
        and status.applied >= other_status.applied - 20
    )


def member_roles(group: RaftGroup) -> dict[int, str]:
    """Return the members and their roles, according to the leader."""
    status = group.status(group.await_leader())
    return {member.id: member.role for member in status.seats} if status is not None else {}


def admin_addresses(group: RaftGroup) -> str:
    """Return the addresses for admin clients, for the command line."""
    return ",".join(f"{group.cluster.address(name)}.a" for name in group.names)


def change_members(group: RaftGroup, *arguments: str) -> CommandResult:
    """Run `engine raft ARGUMENTS`, and retry while another change is in progress or the leader
    changes."""

    def done() -> CommandResult | None:
        ran = engine("raft", *arguments, "--cluster", admin_addresses(group), "--json")
        if ran.code == 0:
            return ran
        why = json.loads(ran.out)["error"]
        assert any(text in why for text in TRANSIENT_ERRORS), why
        return None

    return eventually(done, description=f"engine raft {' '.join(arguments)}")


TRANSIENT_ERRORS = (
    "another membership change is in progress",
    "the leader has not committed an entry of its term yet",
    "a leadership transfer is in progress",
    "No leader",
    "this member is not the leader",
)
