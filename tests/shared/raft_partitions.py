"""Helpers for tests of real replicas: load with checks, partitions, terms, the command line."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from raft_group import Load, Observer, RaftGroup, Reader
from support import WATCHDOG, CommandResult, ci_or_full, engine, eventually

from engine.verify.trace_checker import check_traces

LABS_TIMING = ("--timing", "labs")
"""Timeouts with which elections are rare on a busy machine; `FIXED_TIMING` rules them out."""
SNAPSHOTS = ("--snapshot-every", "20", "--segment-bytes", "16384")
PAUSES = {"pause": 0.002, "idle_pause": ci_or_full(0.05, 0.0)}


@contextmanager
def under_load(
    group: RaftGroup, clients: int = 2, *, observed: bool = False, **how: Any
) -> Iterator[Load]:
    """Run commands and reads during the block. Then check the history, even if the block
    fails; a group with snapshots must be `observed` for that."""
    with Observer(group) if observed else nullcontext() as observer:
        load, has_failed = Load(group, clients, **PAUSES | how), True
        load.watchers += [observer] if observer else []
        try:
            with load, Reader(load) as reader:
                try:
                    load.await_more(10)
                    yield load
                    load.await_read()
                    has_failed = False
                finally:
                    load.watchers.remove(reader)
                    if has_failed:
                        group.heal()
        finally:
            if not isinstance(sys.exception(), KeyboardInterrupt):
                # After a failure some members may never catch up.
                agreed = group.await_agreement(load, of_all=not has_failed)
                if observer:
                    group.check_observed(load, observer, agreed)
                else:
                    group.check(load, agreed)


@contextmanager
def checked_traces(group: RaftGroup) -> Iterator[None]:
    """Check the traces of a group that ends within the block, even if the block fails."""
    try:
        yield
    finally:
        violations = check_traces(filter(os.path.exists, group.traces.values())).violations
        assert not violations, violations[:5]


def term(group: RaftGroup) -> int:
    return max(group.await_status(name).term for name in group.running())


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


def await_catch_up(group: RaftGroup, name: str, load: Load) -> None:
    """Wait until a replica has applied all commands that were acknowledged so far."""
    last = max(load.acknowledged.copy().values())
    eventually(lambda: group.await_status(name).commands >= last, f"{name} to catch up")


def member_roles(group: RaftGroup) -> dict[int, str]:
    """Return the members and their roles, according to the leader."""
    status = group.status(group.await_leader())
    return {member.id: member.role for member in status.seats} if status is not None else {}


def admin_command(group: RaftGroup, *arguments: str) -> CommandResult:
    """Run `engine raft ARGUMENTS` for the running members."""
    addresses = ",".join(map(group.admin_address, group.running()))
    return engine("raft", *arguments, "--cluster", addresses, "--timeout", WATCHDOG)


def change_members(group: RaftGroup, *arguments: str) -> CommandResult:
    """Run `engine raft ARGUMENTS`, and retry while another change is in progress or the leader
    changes."""

    def done() -> CommandResult | None:
        ran = admin_command(group, *arguments, "--json")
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
