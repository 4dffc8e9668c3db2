"""Checks that a store with full disks answers reads, unless no member can."""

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
    """Read a key. Return False if the store refuses that because of full disks, and `statuses`
    confirm that the logs are tied. Raises the last EngineError after `timeout` seconds."""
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
    """Return whether exactly half of a group have full disks and lack the leader's last entry. No
    majority can store it then, and none would elect a member without it."""
    full = {status.member for status in statuses if status.full}
    for leader in statuses:
        if leader.role == "leader":
            followers = [seat for seat in leader.seats if seat.id != leader.member]
            behind = sum(seat.id in full and seat.match < leader.last for seat in followers)
            if 2 * behind == len(leader.seats):
                return True
    return False
