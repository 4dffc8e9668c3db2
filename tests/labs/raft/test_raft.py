"""Tests of the Raft labs (2A to 2D), by name, in the simulator.

`raft_cases` has the test cases. Time is virtual, so a test of a minute takes a second, and a seed
determines all events; see `raft_lab`.

`MUTANTS` lists a bug for every test that it must detect, which is verified.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from labs.raft import raft_cases as scenes
from labs.raft.raft_cases import Make
from labs.raft.raft_lab import RaftLab
from labs.raft.raft_mutants import CORE_BUGS
from support import ci_or_full

from engine.record import Record
from engine.testing.simulator.mutation import apply_patches

lab_2a: pytest.MarkDecorator = getattr(pytest.mark, "2A")
lab_2b: pytest.MarkDecorator = getattr(pytest.mark, "2B")
lab_2c: pytest.MarkDecorator = getattr(pytest.mark, "2C")
lab_2d: pytest.MarkDecorator = getattr(pytest.mark, "2D")
SNAPSHOT_ROUNDS = ci_or_full(12, 30)


def seeds(ci: int, full: int) -> pytest.MarkDecorator:
    """Run a test with so many seeds of its own."""
    return pytest.mark.parametrize("number", range(ci_or_full(ci, full)))


batches = pytest.mark.parametrize("entries_max", [1, 1024], ids=["single", "batched"])
"""Entries per message: single, so that more events come between them, and the default."""


def sized(make: Make, entries_max: int) -> Make:
    """Return a `make` with this number of entries per message."""
    return partial(make, entries_max=entries_max)


def seed_of(name: str, number: int) -> int:
    return zlib.crc32(f"{name} {number}".encode())


@pytest.fixture
def make(request: pytest.FixtureRequest, number: int) -> Iterator[Make]:
    """Create the group of this test and seed, and run the final checks afterwards."""
    if request.config.getoption("--impl"):
        pytest.skip("this is our simulator: --impl is for test_raft_processes")
    made: list[RaftLab] = []

    def build(servers: int, **how: Any) -> RaftLab:
        made.append(RaftLab(seed_of(request.function.__name__, number), servers, **how))
        return made[-1]

    yield build
    for lab in made:
        lab.finish()


# --- 2A: elections -------------------------------------------------------------------------------


@lab_2a
@seeds(3, 300)
def test_initial_election(make: Make) -> None:
    scenes.initial_election(make)


@lab_2a
@seeds(3, 300)
def test_re_election(make: Make) -> None:
    scenes.re_election(make)


@lab_2a
@seeds(2, 200)
def test_many_elections(make: Make) -> None:
    scenes.many_elections(make)


# --- 2B: agreement -------------------------------------------------------------------------------


@lab_2b
@seeds(3, 300)
def test_basic_agree(make: Make) -> None:
    scenes.basic_agree(make)


@lab_2b
@seeds(3, 100)
def test_rpc_bytes(make: Make) -> None:
    scenes.rpc_bytes(make)


@lab_2b
@seeds(3, 200)
def test_follower_failure(make: Make) -> None:
    scenes.follower_failure(make)


@lab_2b
@seeds(3, 200)
def test_leader_failure(make: Make) -> None:
    scenes.leader_failure(make)


@lab_2b
@seeds(3, 200)
def test_fail_agree(make: Make) -> None:
    scenes.fail_agree(make)


@lab_2b
@seeds(3, 200)
def test_fail_no_agree(make: Make) -> None:
    scenes.fail_no_agree(make)


@lab_2b
@seeds(3, 200)
def test_concurrent_starts(make: Make) -> None:
    scenes.concurrent_starts(make)


@lab_2b
@batches
@seeds(3, 150)
def test_rejoin(make: Make, entries_max: int) -> None:
    scenes.rejoin(sized(make, entries_max))


@lab_2b
@batches
@seeds(1, 50)
def test_backup(make: Make, entries_max: int) -> None:
    scenes.backup(sized(make, entries_max))


@lab_2b
@seeds(3, 200)
def test_count(make: Make) -> None:
    scenes.count(make)


@lab_2b
@seeds(3, 200)
def test_paused_leader(make: Make) -> None:
    scenes.paused_leader(make)


# --- 2C: persistence and unreliable networks ------------------------------------------------------


@lab_2c
@seeds(3, 300)
def test_persist1(make: Make) -> None:
    scenes.persist1(make)


@lab_2c
@seeds(2, 200)
def test_persist2(make: Make) -> None:
    scenes.persist2(make)


@lab_2c
@seeds(3, 300)
def test_persist3(make: Make) -> None:
    scenes.persist3(make)


@lab_2c
@batches
@seeds(1, 30)
def test_figure8(make: Make, entries_max: int) -> None:
    scenes.figure8(sized(make, entries_max))


@lab_2c
@seeds(5, 500)
def test_figure8_step_by_step(make: Make) -> None:
    scenes.figure8_step_by_step(make)


@lab_2c
@batches
@seeds(1, 30)
def test_unreliable_agree(make: Make, entries_max: int) -> None:
    scenes.unreliable_agree(sized(make, entries_max))


@lab_2c
@seeds(1, 60)
def test_figure8_unreliable(make: Make) -> None:
    scenes.figure8_unreliable(make)


@lab_2c
@seeds(1, 60)
def test_reliable_churn(make: Make) -> None:
    scenes.reliable_churn(make, rounds=ci_or_full(5, 20))


@lab_2c
@batches
@seeds(1, 30)
def test_unreliable_churn(make: Make, entries_max: int) -> None:
    scenes.unreliable_churn(sized(make, entries_max))


@lab_2d
@seeds(1, 60)
def test_snapshot_basic(make: Make) -> None:
    scenes.snapshot_basic(make)


@lab_2d
@batches
@seeds(1, 30)
def test_snapshot_install(make: Make, entries_max: int) -> None:
    scenes.snapshot_install(sized(make, entries_max), rounds=SNAPSHOT_ROUNDS)


@lab_2d
@batches
@seeds(1, 30)
def test_snapshot_install_unreliable(make: Make, entries_max: int) -> None:
    scenes.snapshot_install_unreliable(sized(make, entries_max), rounds=SNAPSHOT_ROUNDS)


@lab_2d
@batches
@seeds(1, 30)
def test_snapshot_install_crash(make: Make, entries_max: int) -> None:
    scenes.snapshot_install_crash(sized(make, entries_max), rounds=SNAPSHOT_ROUNDS)


@lab_2d
@batches
@seeds(1, 30)
def test_snapshot_install_un_crash(make: Make, entries_max: int) -> None:
    scenes.snapshot_install_un_crash(sized(make, entries_max), rounds=SNAPSHOT_ROUNDS)


@lab_2d
@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
@seeds(1, 60)
def test_snapshot_all_crash(make: Make, unreliable: bool) -> None:
    scenes.snapshot_all_crash(make, unreliable=unreliable)


@lab_2d
@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
@pytest.mark.parametrize("before", [12, 32])
@seeds(1, 100)
def test_snapshot_init(make: Make, unreliable: bool, before: int) -> None:
    scenes.snapshot_init(make, unreliable=unreliable, before=before)


# --- mutants that these tests must detect ---------------------------------------------------------


class Mutant(Record):
    """A bug that a test must detect within its first `SEEDS_MAX` seeds."""

    bug: str
    test: Callable[..., None]
    how: tuple[tuple[str, Any], ...] = ()
    """Arguments of the test besides `make`."""
    judging: bool = False
    """True if the simulation's invariants are needed, because the labs' checks do not cover disks.
    """
    known: int = 0
    """The seed that detected it; tried first."""

    def __str__(self) -> str:
        return f"{self.bug}-{self.test.__name__.removeprefix('test_')}"


SEEDS_MAX = 64
SINGLE, BATCHED = (("entries_max", 1),), (("entries_max", 1024),)

MUTANTS = [
    Mutant("no_heartbeats", test_initial_election),
    Mutant("term_persisted_after_reply", test_initial_election, judging=True),
    Mutant("no_check_quorum", test_re_election),
    Mutant("stale_leader_accepted", test_re_election),
    Mutant("deposed_leader_stays", test_many_elections),
    Mutant("commit_index_not_sent", test_basic_agree),
    Mutant("acknowledged_before_fsync", test_basic_agree, judging=True),
    Mutant("entries_sent_three_times", test_rpc_bytes),
    Mutant("commit_with_one_server", test_follower_failure),
    Mutant("commit_with_one_server", test_leader_failure),
    Mutant("rejections_ignored", test_fail_agree),
    Mutant("commit_with_two_servers", test_fail_no_agree),
    Mutant("same_index_for_all", test_concurrent_starts),
    Mutant("no_previous_term_check", test_rejoin, BATCHED),
    Mutant("length_before_term", test_rejoin, BATCHED),
    Mutant("backs_up_by_one", test_backup, BATCHED),
    Mutant("frequent_heartbeats", test_count),
    Mutant("deposed_leader_stays", test_paused_leader),
    Mutant("last_entry_lost", test_persist1),
    Mutant("no_up_to_date_check", test_persist2),
    Mutant("no_up_to_date_check", test_persist3),
    Mutant("no_up_to_date_check", test_figure8, BATCHED),
    Mutant("length_before_term", test_figure8, SINGLE, known=3),
    Mutant("no_previous_term_check", test_figure8, BATCHED),
    Mutant("vote_not_persisted", test_figure8, BATCHED, judging=True),
    Mutant("commit_old_term_by_counting", test_figure8_step_by_step),
    Mutant("matching_tail_truncated", test_unreliable_agree, BATCHED),
    Mutant("matching_tail_truncated", test_figure8_unreliable),
    Mutant("rejections_ignored", test_reliable_churn),
    *ci_or_full((), (Mutant("applied_before_commit", test_reliable_churn),)),
    Mutant("applied_before_commit", test_unreliable_churn, BATCHED, known=4),
    Mutant("matching_tail_truncated", test_unreliable_churn, SINGLE),
    Mutant("log_never_compacted", test_snapshot_basic),
    Mutant("segments_never_retired", test_snapshot_basic),
    Mutant("snapshot_off_by_one", test_snapshot_install, BATCHED),
    Mutant("log_kept_after_install", test_snapshot_install, BATCHED, known=3),
    Mutant("log_kept_after_install", test_snapshot_install_unreliable, BATCHED, known=2),
    Mutant("snapshot_not_loaded", test_snapshot_install_crash, BATCHED),
    Mutant("suffix_discarded_at_install", test_snapshot_install_crash, BATCHED),
    Mutant("snapshot_without_members", test_snapshot_install_un_crash, BATCHED),
    Mutant("segments_never_retired", test_snapshot_install_un_crash, BATCHED),
    Mutant("last_entry_lost", test_snapshot_all_crash, (("unreliable", True),)),
    Mutant("snapshots_removed", test_snapshot_init, (("unreliable", True), ("before", 32))),
]


def attempt(case: Mutant, number: int, **how: Any) -> str:
    """Run one seed of a test. Returns what it detected, or ""."""
    made: list[RaftLab] = []

    def build(servers: int, **more: Any) -> RaftLab:
        made.append(RaftLab(seed_of(case.test.__name__, number), servers, **how, **more))
        return made[-1]

    try:
        case.test(build, **dict(case.how))
        made[0].finish()
    except Exception as error:  # any error that the bug causes
        return f"{type(error).__name__}: {error}"
    return ""


@pytest.mark.parametrize("case", MUTANTS, ids=str)
def test_planted_bug_is_caught(case: Mutant) -> None:
    """The named test must detect the bug, without the members' own invariants, and by the labs' own
    checks unless stated otherwise. The same seed must pass without the bug."""
    patches = CORE_BUGS[case.bug]
    for number in (case.known, *range(SEEDS_MAX)):
        with apply_patches(patches):
            found = attempt(case, number, checked=False, judging=case.judging)
        if found:
            assert number == 0 or attempt(case, number) == ""  # the test itself runs seed 0
            return
    pytest.fail(f"{case} is not caught in {SEEDS_MAX} seeds")


def test_every_lab_test_has_a_planted_bug() -> None:
    marks = ("2A", "2B", "2C", "2D")
    tests = {
        name
        for name, value in globals().items()
        if any(mark.name in marks for mark in getattr(value, "pytestmark", []))
    }
    assert len(tests) == 30
    assert tests == {case.test.__name__ for case in MUTANTS}
