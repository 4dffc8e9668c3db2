"""Leader lookup by admin clients."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from engine.errors import ConnectionFailed
from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints
from engine.replica.client_messages import Status
from engine_cmd.kv.admin import _group_status

STATUS = Status(
    number=1, member=1, pid=1, clients="", group=1, role="follower", term=3, leader=0, commit=9,
    applied=9, last=9, durable=9, base=0, snapshot=0, commands=5, digest=1, seats=(), joint=False,
    lost=False, full=False, log_bytes=0, disk_bytes=0, up_ms=0, counters=(),
)  # fmt: skip


def scripted(*looks: str) -> ClusterEndpoints:
    """Return a cluster whose replicas report scripted roles, one string for each call; the last one
    repeats. Each character is the first letter of a role, or a dash for a replica that does not
    answer."""
    script, names = list(looks), {"l": "leader", "f": "follower", "c": "candidate"}

    class ScriptedCluster(ClusterEndpoints):
        def statuses(self, seconds: float = 1.0) -> dict[int, Status]:
            roles = script.pop(0) if len(script) > 1 else script[0]
            return {
                number: STATUS._replace(member=number, role=names[role], term=3 + number)
                for number, role in enumerate(roles, 1)
                if role != "-"
            }

    numbers = range(1, len(looks[0]) + 1)
    replicas = tuple([AdminEndpoint(number, f"tcp://h{number}:1") for number in numbers])
    return ScriptedCluster(replicas, "", {})


def test_leader_lookup_waits_for_election() -> None:
    endpoints = scripted("ff-", "cf-", "fc-", "fl-")
    replica, status = endpoints.wait_for_leader(60)
    assert (replica.id, status.member, status.role) == (2, 2, "leader")


def test_leader_lookup_asks_a_silent_majority_again() -> None:
    assert scripted("---", "flf").wait_for_leader()[0].id == 2


def test_status_waits_for_an_election_while_a_majority_answers() -> None:
    assert _group_status(scripted("ff-", "lc-", "fl-"), None).json["leader"] == 2
    for looks in (("f--", "ffl"), ("fc-",)):
        assert _group_status(scripted(*looks), 0.1).json["leader"] is None


def test_leader_of_latest_term_is_returned() -> None:
    assert scripted("llf").wait_for_leader()[0].id == 2


@pytest.mark.parametrize("few", ["---", "-f-", "ff--", "f"])
def test_leader_lookup_fails_without_majority(few: str) -> None:
    """A single follower of a one-member cluster can still be elected; the other cases have no
    majority."""
    looks = scripted(few, few, few.replace("f", "l"))
    if few == "f":
        assert looks.wait_for_leader(60)[0].id == 1
    else:
        with pytest.raises(ConnectionFailed, match=f": {few.count('f')} of {len(few)} replicas"):
            looks.wait_for_leader(60)


def test_leader_lookup_waits_for_a_slow_replica_of_this_machine(tmp_path: Path) -> None:
    replicas = (AdminEndpoint(1, f"ipc://{tmp_path}/a"),)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{tmp_path}/a")
        listener.listen()
        assert scripted("-", "-", "l")._replace(replicas=replicas).wait_for_leader(60)[0].id == 1
    with pytest.raises(ConnectionFailed, match="0 of 1 replicas"):
        scripted("-", "-", "l")._replace(replicas=replicas).wait_for_leader(60)


def test_leader_lookup_times_out() -> None:
    with pytest.raises(ConnectionFailed, match=r"No leader, .*: 2 of 3 replicas reachable"):
        scripted("fc-").wait_for_leader(0)
