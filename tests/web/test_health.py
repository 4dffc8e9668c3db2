"""Health level and sentences for all problems of a cluster."""

from __future__ import annotations

import pytest
from web.sample_statuses import cluster_status, group, healthy_statuses, status

from engine.replica.client_messages import Status
from engine.web.health import CRITICAL, LAG_ENTRIES, OK, WARNING, check_health, group_members
from engine.web.status_poller import ClusterStatus

LAST = "If one more stops, nothing can be written."
FOUR = group("voter", "voter", "voter", "learner")


def healthy_except(number: int, **others: object) -> tuple[Status, ...]:
    """Return healthy statuses, with changes to this replica."""
    return tuple(
        s._replace(**others) if s.member == 100 + number else s for s in healthy_statuses()
    )


@pytest.mark.parametrize(
    ("seen", "level", "text"),
    [
        (
            cluster_status(*healthy_statuses()),
            OK,
            "All 3 voters reachable; replica 1 leads term 4.",
        ),
        (
            cluster_status(*healthy_statuses()[:2]),
            WARNING,
            f"2 of 3 voters reachable; replica 3 does not answer; replica 1 leads term 4. {LAST}",
        ),
        (
            cluster_status(status(2), status(3)),
            CRITICAL,
            "No leader: 2 of 3 voters reachable; replica 1 does not answer.",
        ),
        (
            cluster_status(status(2)),
            CRITICAL,
            "Nothing can be written: 1 of 3 voters reachable, 2 needed; replicas 1 and 3 do not "
            "answer.",
        ),
        (cluster_status(), CRITICAL, "No replica answers."),
        (cluster_status(problem="store has no store."), CRITICAL, "store has no store."),
        (
            cluster_status(*healthy_except(2, full=True)),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4. The disk is full on replica 2 (new "
            "entries are refused): free some space, enlarge the disk, or delete data.",
        ),
        (
            cluster_status(*healthy_except(3, lost=True, applied=50 - LAG_ENTRIES)),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4. Replica 3 repairs its log, and does "
            "not vote before.",
        ),
        (
            cluster_status(
                *(s._replace(commit=LAG_ENTRIES + 61) for s in healthy_except(3, applied=60))
            ),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4. Replica 1 is 10,011 entries behind. "
            "Replica 2 is 10,011 entries behind. Replica 3 is 10,001 entries behind.",
        ),
        (
            cluster_status(*healthy_statuses(seats=FOUR), status(4, seats=FOUR), seats=4),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4. Replica 4 learns and does not vote "
            "yet.",
        ),
        (
            cluster_status(*healthy_statuses(), status(4, role="candidate", seats=()), seats=4),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4. Replica 4 is no member of the group.",
        ),
        (
            cluster_status(*healthy_statuses(joint=True)),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4. The members are being changed.",
        ),
        (
            cluster_status(*healthy_statuses(), seats=4),
            WARNING,
            "All 3 voters reachable; replica 1 leads term 4; replica 4 does not answer.",
        ),
        (
            cluster_status(status(1, "leader", seats=group("voter")), seats=1),
            OK,
            "The only voter reachable; replica 1 leads term 4.",
        ),
        (
            cluster_status(*healthy_statuses(seats=group(*["voter"] * 5)), seats=5),
            WARNING,
            "3 of 5 voters reachable; replicas 4 and 5 do not answer; replica 1 leads term 4. "
            f"{LAST}",
        ),
        (
            cluster_status(*healthy_statuses(seats=group(*["voter"] * 5)), status(4), seats=5),
            WARNING,
            "4 of 5 voters reachable; replica 5 does not answer; replica 1 leads term 4.",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_health_level_and_sentences(seen: ClusterStatus, level: str, text: str) -> None:
    health = check_health(seen)
    assert (" ".join(health.sentences), health.level) == (text, level)


def test_deposed_leader_is_ignored() -> None:
    """A partitioned leader reports its old term until it receives a newer one."""
    deposed = status(3, "leader", term=3)
    health = check_health(cluster_status(status(1, "leader"), status(2), deposed))
    assert health.sentences == ("All 3 voters reachable; replica 1 leads term 4.",)


def test_member_outside_the_cluster_folder_counts_as_voter() -> None:
    """A member may have been added without `engine kv member`."""
    members = group_members(cluster_status(*healthy_statuses(seats=group(*["voter"] * 4))))
    assert (members.voters, members.votes) == ((1, 2, 3), 4)


def test_members_without_leader_come_from_latest_commit() -> None:
    """The replica with the highest commit index has the latest configuration."""
    new, old = group("voter", "voter", "learner"), group("voter")
    statuses = (status(1, seats=old, commit=3), status(2, seats=new, commit=4))
    assert group_members(cluster_status(*statuses)).learners == (3,)
    assert group_members(cluster_status(*statuses)).votes == 2
