"""Replicas die at every failpoint, and lose what they had not synced.

Several groups of three are kept running under load. One member after the other is armed with the
failpoints that its role still has to reach, dies at the first one, mostly with a power loss, and
restarts; it may die again during the restart. At the end all members agree, no acknowledged command
is lost or repeated, and the trace checker finds no violation.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from raft_group import Load, RaftGroup
from raft_partitions import checked_traces, under_load
from support import REPORT_LINES, WATCHDOG, ci_or_full, eventually

from engine.errors import ConnectionFailed, EngineError
from engine.testing.chaos.failpoints import all_points

pytestmark = pytest.mark.processes

GROUPS = ci_or_full(2, 3)
SEGMENTS = ("16384", "8192")
"""Segment sizes of alternate starts: leftover segments of another size are removed, not reused."""
POWER_SHARE = 0.9
PAUSE = ci_or_full(0.005, 0.002)
PROGRAM = str(Path(__file__).with_name("raft_small_chunks.py"))
UNSYNCED = str(Path(__file__).with_name("raft_no_fsync.py"))
ADMIN_SECONDS = 0.5
"""Timeout of admin clients; half of the replicas die before they respond."""
GRACE_SECONDS = 0.2
"""Time for the other armed members to die after the first death."""
COMMAND_BYTES = 500
"""Large enough that one snapshot makes several segments obsolete."""

STARTING = "starting"
ANY = "any"
TARGET_ROLES = (ANY, "leader", ANY, "follower", ANY, "candidate")
"""Roles of the members that lose power, in turn: all at once, or one while the others continue."""
LEADER_ONLY = (
    "received AppendReply", "received SnapshotReply", "received Submit", "received GetCount",
    "received Reconfigure", "received RequestTransfer", "sent AppendEntries",
    "sent InstallSnapshot", "sent TimeoutNow", "sent Submitted", "sent Count", "sent AdminReply",
    "confirming", "answered",
)  # fmt: skip
FOLLOWER_ONLY = (
    "received AppendEntries", "received InstallSnapshot", "received VoteRequest",
    "received TimeoutNow", "sent AppendReply", "sent VoteReply", "sent SnapshotReply", "loading",
    "loaded", "chunk stored", "snapshot received",
)  # fmt: skip
CANDIDATE_ONLY = ("sent VoteRequest", "received VoteReply")
VOTING = {"received VoteRequest", "sent VoteReply"}
CATCHING_UP = ("loading", "loaded", "chunk stored", "snapshot received", "received InstallSnapshot",
               "sent SnapshotReply")  # fmt: skip


def roles(point: str) -> tuple[str, ...]:
    """Return the roles in which a member must have died at this failpoint."""
    for points, role in (
        (LEADER_ONLY, "leader"), (FOLLOWER_ONLY, "follower"), (CANDIDATE_ONLY, "candidate"),
    ):  # fmt: skip
        if point in points:
            return (role,)
    if "member" in point:
        return ()  # these belong to `engine raft init`
    if "receiving" in point:
        return ("follower",)
    if "opening" in point or "spare remove" in point:
        return (STARTING,)
    if "taking remove" in point or "spare sync" in point:
        return (ANY,)  # reached early after a start, or rarely
    if "folder sync" in point:
        return (STARTING, "leader", "follower")
    return ("leader", "follower")


class Minimum(NamedTuple):
    """The minimum that a run must reach before it may end."""

    kills: int = ci_or_full(12, 100)
    """Number of deaths with a power loss. That of CI is enough to detect a missing fsync."""
    points: int = ci_or_full(10, 50)
    """Number of failpoints of these deaths."""
    each: int = ci_or_full(4, 20)
    """Number of failpoints at which a leader died, and at which a follower died."""


class Coverage:
    """The failpoints that were reached in each role, and those that are missing; for all
    campaigns."""

    def __init__(self, minimum: Minimum, *, needs_all: bool = False) -> None:
        self.minimum, self._needs_all = minimum, needs_all
        self._all = {(role, point) for point in all_points() for role in roles(point)}
        self._pairs = set(self._all)
        self._lock = threading.RLock()
        self._late_at = time.monotonic() + WATCHDOG
        self.kills: Counter[tuple[str, str]] = Counter()
        self.with_power: Counter[str] = Counter()
        """Number of deaths with a power loss by failpoint."""

    def points_for(self, *some: str) -> set[str]:
        """Return the missing failpoints of these roles, or all of them if the minimum is not
        reached."""
        with self._lock:
            pairs = self._pairs or (set() if self.is_enough() else self._all)
            return {point for role, point in pairs if role in (*some, ANY)}

    def record(self, role: str, point: str, power: bool) -> None:
        with self._lock:
            if (role, point) not in self.kills:  # the watchdog is for a run without progress
                self._late_at = time.monotonic() + WATCHDOG
            self.kills[role, point] += 1
            if power:
                self.with_power[point] += 1
            self._pairs -= {(role, point), (ANY, point)}

    def points_of(self, role: str) -> int:
        """Return the number of failpoints at which a member died in this role."""
        with self._lock:
            return len({point for reached_in, point in self.kills if reached_in == role})

    def is_enough(self) -> bool:
        """Return whether the minimum is reached, and all failpoints if they are needed."""
        return (
            not (self._needs_all and self._pairs)
            and self.with_power.total() >= self.minimum.kills
            and len(self.with_power) >= self.minimum.points
            and min(self.points_of("leader"), self.points_of("follower")) >= self.minimum.each
        )

    def should_continue(self) -> bool:
        with self._lock:
            return not self.is_enough() and time.monotonic() < self._late_at

    def summary(self) -> str:
        kills, points = self.kills.total(), {point for _, point in self.kills}
        return (
            f"{kills} deaths at {len(points)} points, {self.with_power.total()} at "
            f"{len(self.with_power)} with the power, {self.points_of('leader')} points as leader "
            f"and {self.points_of('follower')} as follower, {len(self._pairs)} not reached"
        )

    def __str__(self) -> str:
        return ", ".join(sorted(f"{point} as {role}" for role, point in self._pairs))


class Campaign:
    """A group with its load, and the code that kills its members."""

    def __init__(self, folder: Path, seed: int, coverage: Coverage, program: str = PROGRAM) -> None:
        self.rng = random.Random(f"crash points {seed}")
        self.coverage, self.seed = coverage, seed
        self.lost: Counter[str] = Counter()
        self.stopping = False
        self.load: Any = None
        folder.mkdir()
        self.group = RaftGroup(
            folder, 3, seed=seed, flags=("--snapshot-every", "20", "--segment-bytes", SEGMENTS[0]),
            power=True, points=True, trace=True, admin_seconds=ADMIN_SECONDS, program=program,
        )  # fmt: skip

    def run(self) -> None:
        group, how = self.group, {"pause": PAUSE, "idle_pause": 0.0, "size": COMMAND_BYTES}
        with checked_traces(group), group, under_load(group, observed=True, **how) as self.load:
            self.load.await_more(10)
            round_number = 0
            while self.coverage.should_continue():
                round_number += 1
                self.attack(TARGET_ROLES[round_number % len(TARGET_ROLES)])
            self.stop_killing()
            self.load.await_more(50)

    # --- kills -----------------------------------------------------------------------------------

    def attack(self, role: str) -> None:
        """Arm the members with this role, or all, and make them reach their failpoints."""
        self.restart_dead()
        if role != ANY and not self.coverage.points_for(role):
            return
        group = self.group
        leader = eventually(self.current_leader, "a leader")
        armed = self.choose_points(
            role, leader, [name for name in group.running() if name != leader]
        )
        for name, points in armed.items():
            group.controls[name].arm(points)
        points = set().union(*armed.values())
        deadline = time.monotonic() + 1.5
        next_try = time.monotonic() + 0.1
        alive = len(armed)
        while alive and (now := time.monotonic()) < deadline:
            if now > next_try:
                next_try = now + 0.25
                self.trigger_rare_events(leader, list(armed), points)
            time.sleep(0.005)  # polling, with the deadline above
            still = sum(group.cluster.node(name).running for name in armed)
            if still < alive:
                alive, deadline = (
                    still,
                    min(deadline, time.monotonic() + GRACE_SECONDS),
                )
        for name in armed:
            if group.cluster.node(name).running:
                group.controls[name].arm()

    def choose_points(self, role: str, leader: str, others: list[str]) -> dict[str, set[str]]:
        """Return the failpoints for each member to kill.

        Each member gets the failpoints of its role. Followers get different ones, so that they do
        not all die at the same one.
        """
        points_for, chosen = self.coverage.points_for, {}
        if role in ("leader", ANY):
            chosen[leader] = points_for("leader")
        if role == "follower" and others:
            chosen[self.rng.choice(others)] = points_for("follower")
        elif role == "candidate":
            chosen.update((name, points_for("candidate")) for name in others)
        elif role == ANY and others:
            points = sorted(points_for("follower", "candidate"))
            self.rng.shuffle(points)
            for offset, name in enumerate(others):
                chosen[name] = set(points[offset :: len(others)])
        return {name: points for name, points in chosen.items() if points}

    def current_leader(self) -> str:
        """Return the leader, if it is known; members that die during a restart are restarted
        again."""
        self.load.check()
        self.restart_dead()
        statuses = self.group.statuses()
        damaged = [name for name, status in statuses.items() if status.lost]
        assert not damaged, f"{damaged} have lost synced entries, and do not vote"
        leaders = [(s.term, name) for name, s in statuses.items() if s.role == "leader"]
        return max(leaders, default=(0, ""))[1]

    def trigger_rare_events(self, leader: str, victims: list[str], points: Iterable[str]) -> None:
        """Cause events that do not happen by themselves: leader and membership changes,
        snapshots."""
        group = self.group
        if not group.cluster.node(leader).running:
            return
        if set(points) <= VOTING:  # the new leader does not vote, so it must be another member
            victims = [name for name in group.names if name not in victims]
        names = " ".join(points)
        events = [self.force_snapshot] * ("Snapshot" in names or "receiving" in names)
        events += [self.transfer_leadership] * any(
            w in names for w in ("RequestTransfer", "TimeoutNow", "AdminReply", "Vote", "opening")
        )
        events += [self.reconfigure] * ("Reconfigure" in names)
        if events:
            self.rng.choice(events)(leader, victims)

    def transfer_leadership(self, leader: str, victims: list[str]) -> None:
        names = [name for name in self.group.running() if name != leader]
        names = [name for name in names if name in victims] or names
        target = self.rng.choice(names) if names else leader
        self.request(leader, lambda admin: admin.transfer_leadership(self.group.ids[target]))

    def reconfigure(self, leader: str, victims: list[str]) -> None:
        group = self.group
        same = [(group.ids[n], group.cluster.address(n), True) for n in group.names]
        self.request(leader, lambda admin: admin.change_members(same))

    def request(self, leader: str, request: Any) -> None:
        try:
            request(self.group.admin_client(leader))
        except EngineError:  # refused, or the leader has just been killed
            self.group.close_admin_connections(leader)

    def force_snapshot(self, leader: str, victims: list[str]) -> None:
        """Restart a follower after a while, so that it needs a snapshot."""
        names = [name for name in self.group.running() if name != leader]
        if names:
            self.group.kill(self.rng.choice(names))
            self.restart_dead()

    # --- restarts --------------------------------------------------------------------------------

    def restart_dead(self) -> None:
        """Restart all dead members, and repeat that as often as they die again."""
        for name in self.group.names:
            node = self.group.cluster.node(name)
            while not node.running:
                self.record_death(name)
                self.start(name)
                node = self.group.cluster.node(name)

    def stop_killing(self) -> None:
        """Disarm all members and restart the dead ones."""
        self.stopping = True
        for name in self.group.names:
            self.group.controls[name].arm()
        self.restart_dead()

    def record_death(self, name: str) -> None:
        group = self.group
        fired = group.controls[name].fired()
        # Unfinished files of a killed process are seen only without a power loss.
        keeps = fired is not None and any(f"{kind} " in fired[0] for kind in LEFT_BEHIND) and any(
            f"{kind} remove" in point for kind in LEFT_BEHIND for point in self.coverage.points_for(
                STARTING, "follower")
        )  # fmt: skip
        power = not keeps and self.rng.random() < POWER_SHARE
        if fired is not None:
            point, role = fired
            self.coverage.record(role or STARTING, point, power)
        for loss in group.kill(name, power=power):
            self.lost["changes"] += loss.writes_lost + loss.writes_torn + loss.names_lost
            self.lost["kills"] += 1

    def start(self, name: str) -> None:
        control = self.group.controls[name]
        points = self.coverage.points_for(STARTING) | (
            self.coverage.points_for("follower") & CATCHES
        )
        control.arm(() if self.stopping else points)
        try:
            self.group.start(name, flags=("--segment-bytes", self.rng.choice(SEGMENTS)))
        except ConnectionFailed:
            if control.fired() is None:
                raise


LEFT_BEHIND = ("opening", "taking", "receiving")
CATCHES = {p for p in all_points() if p in CATCHING_UP or "receiving" in p}


def in_threads(campaigns: list[Campaign]) -> None:
    """Run each campaign in a thread, with its processes, and raise their errors."""
    failed: list[BaseException] = []

    def run_one(campaign: Campaign) -> None:
        try:
            campaign.run()
        except BaseException as error:
            error.add_note(f"seed {campaign.seed}")
            failed.append(error)

    threads = [threading.Thread(target=run_one, args=(one,)) for one in campaigns]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failed:
        raise BaseExceptionGroup("campaigns have failed", failed)


def test_crash_points_of_a_command_end_the_process(tmp_path: Path) -> None:
    """Each class and method that a failpoint is named after is really wrapped."""
    points = ("received Submit", "applying", "applied", "answered", "sent Submitted", "turned")
    with RaftGroup(tmp_path, 1, seed=1, points=True) as group:
        (name,) = group.names
        for point in points:
            group.await_leader()
            group.controls[name].arm([point])
            with Load(group, 1):
                eventually(lambda: not group.cluster.node(name).running, f"death at {point}")
            assert group.controls[name].fired() == (point, "leader")
            group.kill(name)
            group.controls[name].arm()
            group.start(name)


@pytest.mark.parametrize("round_", range(ci_or_full(1, 2)))
def test_replicas_survive_crashes_at_failpoints(
    round_: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Replicas lose no acknowledged command when they die at failpoints, at least as many as
    `Minimum`.

    The full test covers every failpoint in every role that reaches it.
    """
    started_at = time.monotonic()
    wanted = Coverage(Minimum(), needs_all=ci_or_full(ci=False, full=True))
    campaigns = [
        Campaign(tmp_path / f"g{number}", round_ * GROUPS + number, wanted)
        for number in range(GROUPS)
    ]
    in_threads(campaigns)
    seconds = time.monotonic() - started_at
    lost = sum((campaign.lost for campaign in campaigns), Counter())
    acknowledged = sum(len(campaign.load.acknowledged) for campaign in campaigns)
    request.config.stash.setdefault(REPORT_LINES, []).append(
        f"replicas at crash points: {wanted.summary()}; {lost['changes']} changes lost, "
        f"{acknowledged} commands acknowledged, none lost, in {seconds:.0f} s"
    )
    assert wanted.is_enough(), f"{wanted.summary()}; {wanted.minimum}; missing: {wanted}"
    assert lost["changes"] > lost["kills"], "the power was never missed: this tests nothing"
    assert acknowledged > wanted.kills.total(), "hardly anything was acknowledged"


def test_missing_fsync_is_detected(tmp_path: Path) -> None:
    """Members without real syncs are detected soon by the same campaign."""
    campaign = Campaign(tmp_path / "g", 0, Coverage(Minimum(12, 1, 0)), UNSYNCED)
    # From the last check that detects it; a replica's own assertions end its process.
    with pytest.raises((AssertionError, EngineError)) as caught:
        campaign.run()
    assert caught.type is AssertionError or "exited by itself" in str(caught.value)
