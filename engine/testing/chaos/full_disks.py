"""Checks that a store still answers reads while its disks are full, except in the one case where
Raft cannot make progress."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from engine.errors import EngineError
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.raft.messages import DISKS_FULL
from engine.replica.client_messages import Status
from engine.waiting import Deadline

FIRST_READ_SECONDS = 1.0


def read_unless_tied(
    store: Store, key: str, statuses: Callable[[], Mapping[str, Status]], timeout: float
) -> bool:
    """Read a key with retries, and return True once the store answers.

    Return False if the store refuses because of full disks and `statuses` show that this is
    unavoidable (`are_logs_tied`). Raises the last EngineError after `timeout` seconds.
    """
    deadline, seconds = Deadline(timeout), FIRST_READ_SECONDS
    while True:
        try:
            store.run(operations.get(key), seconds)
            return True
        except EngineError as error:
            if DISKS_FULL in str(error) and are_logs_tied(statuses().values()):
                return False
            if not deadline.wait():
                raise
            seconds = min(2 * seconds, timeout / 2)


def are_logs_tied(statuses: Collection[Status]) -> bool:
    """Return whether exactly half of a group's members have full disks and lack the leader's last
    entry.

    The group is then stuck: no majority can store that entry, and no majority would elect a member
    that lacks it.
    """
    full = {status.member for status in statuses if status.full}
    for leader in statuses:
        if leader.role == "leader":
            followers = [seat for seat in leader.seats if seat.id != leader.member]
            behind = sum(seat.id in full and seat.match < leader.last for seat in followers)
            if 2 * behind == len(leader.seats):
                return True
    return False
