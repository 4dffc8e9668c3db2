"""Tests of the Raft labs (2A to 2D, and rsm), by name, in the simulator.

`raft_cases` and `rsm_cases` have the test cases. Time is virtual, so a test of a minute takes a
second, and a seed determines all events; see `raft_lab`. No server is late here, so a leader must
stay until a case deposes it, and all time limits of the labs are checked.

`MUTANTS` lists a bug for every test that it must detect, which is verified.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from lab_runner import marked
from labs.kv import rsm_cases
from labs.raft import raft_cases
from labs.raft.raft_lab import RaftLab
from labs.raft.raft_mutants import CORE_BUGS, PROCESS_BUGS
from labs.raft.rsm_lab import RsmLab
from support import ci_or_full, in_soak, seed_count

from engine.record import Record
from engine.testing.simulator.mutation import apply_patches


class LabCase(Record):
    """A test case with its arguments, and its number of seeds."""

    name: str
    lab: str
    run_case: partial[None]
    seeds: int
    entries_max: int = 1024
    """Entries per message."""

    def run(self, number: int, **checks: bool) -> None:
        """Run the seed with this number and, even if it fails, the final checks."""
        seed = zlib.crc32(f"test_{self.run_case.func.__name__} {number}".encode())
        with ExitStack() as stack:

            def make(servers: int, **how: Any) -> RaftLab:
                how = {"entries_max": self.entries_max, **how, **checks}
                lab = (RsmLab if self.lab == "rsm" else RaftLab)(seed, servers, **how)
                stack.callback(lab.finish)
                return lab

            self.run_case(make)


def case(
    lab: str, run_case: Callable[..., None], ci: int, full: int, suffix: str = "", **about: Any
) -> LabCase:
    name = run_case.__name__ + suffix
    return LabCase(name, lab, partial(run_case, **about), seed_count(ci, full))


def with_single(one: LabCase) -> list[LabCase]:
    """Return a case, and the same with one entry per message, so that more events come between."""
    return [one, one._replace(name=f"{one.name}_single", entries_max=1)]


S, R = raft_cases, rsm_cases
SNAPSHOT_ROUNDS = ci_or_full(12, 30)
CASES = [
    case("2A", S.initial_election, 5, 300),
    case("2A", S.re_election, 5, 300),
    case("2A", S.many_elections, 3, 200),
    case("2B", S.basic_agree, 5, 300),
    case("2B", S.rpc_bytes, 5, 100),
    case("2B", S.follower_failure, 5, 200),
    case("2B", S.leader_failure, 5, 200),
    case("2B", S.fail_agree, 5, 200),
    case("2B", S.fail_no_agree, 5, 200),
    case("2B", S.concurrent_starts, 5, 200),
    *with_single(case("2B", S.rejoin, 5, 150)),
    *with_single(case("2B", S.backup, 1, 50)),
    case("2B", S.count, 5, 200),
    case("2B", S.paused_leader, 5, 200),
    case("2C", S.persist1, 5, 300),
    case("2C", S.persist2, 3, 200),
    case("2C", S.persist3, 5, 300),
    *with_single(case("2C", S.figure8, 1, 30)),
    case("2C", S.figure8_step_by_step, 5, 500),
    *with_single(case("2C", S.unreliable_agree, 1, 30)),
    case("2C", S.figure8_unreliable, 1, 60),
    case("2C", S.reliable_churn, 1, 60, rounds=ci_or_full(5, 20)),
    *with_single(case("2C", S.unreliable_churn, 1, 30)),
    case("2D", S.snapshot_basic, 1, 60),
    *with_single(case("2D", S.snapshot_install, 1, 30, rounds=SNAPSHOT_ROUNDS)),
    *with_single(case("2D", S.snapshot_install_unreliable, 1, 30, rounds=SNAPSHOT_ROUNDS)),
    *with_single(case("2D", S.snapshot_install_crash, 1, 30, rounds=SNAPSHOT_ROUNDS)),
    *with_single(case("2D", S.snapshot_install_un_crash, 1, 30, rounds=SNAPSHOT_ROUNDS)),
    case("2D", S.snapshot_all_crash, 1, 60, unreliable=False),
    case("2D", S.snapshot_all_crash, 1, 60, "_unreliable", unreliable=True),
    case("2D", S.snapshot_init, 1, 100, "_12", before=12, unreliable=False),
    case("2D", S.snapshot_init, 1, 100, "_32", before=32, unreliable=False),
    case("2D", S.snapshot_init, 1, 100, "_12_unreliable", before=12, unreliable=True),
    case("2D", S.snapshot_init, 1, 100, "_32_unreliable", before=32, unreliable=True),
    case("rsm", R.basic4a, 5, 200),
    case("rsm", R.concurrent4a, 2, 100),
    case("rsm", R.leader_failure4a, 5, 200),
    case("rsm", R.leader_partition4a, 5, 100),
    case("rsm", R.restart_replay4a, 1, 50),
    case("rsm", R.shutdown4a, 5, 100),
    case("rsm", R.restart_submit4a, 1, 50),
    case("rsm", R.snapshot4c, 1, 50),
]
BY_NAME = {one.name: one for one in CASES}


@pytest.mark.parametrize("case", [marked(one) for one in CASES])
def test_lab(case: LabCase, request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--impl"):
        pytest.skip("this is our simulator: --impl is for test_raft_processes")
    for number in range(case.seeds):
        print(f"seed number {number}")
        case.run(number)


# --- mutants that these tests must detect ---------------------------------------------------------


class Mutant(Record):
    """A bug that a case must detect within its first `SEEDS_MAX` seeds."""

    bug: str
    lab_case: str
    judging: bool = False
    """True if the simulation's invariants are needed, because the labs' checks do not cover disks.
    """
    known: int = 0
    """The seed that detected it; tried first."""

    def __str__(self) -> str:
        return f"{self.bug}-{self.lab_case}"


SEEDS_MAX = 64
MUTANTS = [
    Mutant("no_heartbeats", "initial_election"),
    Mutant("term_persisted_after_reply", "initial_election", judging=True),
    Mutant("no_check_quorum", "re_election"),
    Mutant("stale_leader_accepted", "re_election"),
    Mutant("deposed_leader_stays", "many_elections"),
    Mutant("commit_index_not_sent", "basic_agree"),
    Mutant("acknowledged_before_fsync", "basic_agree", judging=True),
    Mutant("entries_sent_three_times", "rpc_bytes"),
    Mutant("commit_with_one_server", "follower_failure"),
    Mutant("commit_with_one_server", "leader_failure"),
    Mutant("rejections_ignored", "fail_agree"),
    Mutant("commit_with_two_servers", "fail_no_agree"),
    Mutant("same_index_for_all", "concurrent_starts"),
    Mutant("no_previous_term_check", "rejoin"),
    Mutant("length_before_term", "rejoin"),
    Mutant("backs_up_by_one", "backup"),
    Mutant("frequent_heartbeats", "count"),
    Mutant("deposed_leader_stays", "paused_leader"),
    Mutant("last_entry_lost", "persist1"),
    Mutant("no_up_to_date_check", "persist2"),
    Mutant("no_up_to_date_check", "persist3"),
    Mutant("no_up_to_date_check", "figure8"),
    Mutant("length_before_term", "figure8_single", known=3),
    Mutant("no_previous_term_check", "figure8"),
    Mutant("vote_not_persisted", "figure8", judging=True),
    Mutant("commit_old_term_by_counting", "figure8_step_by_step"),
    Mutant("matching_tail_truncated", "unreliable_agree"),
    Mutant("matching_tail_truncated", "figure8_unreliable"),
    Mutant("rejections_ignored", "reliable_churn"),
    Mutant("applied_before_commit", "reliable_churn"),
    Mutant("applied_before_commit", "unreliable_churn", known=4),
    Mutant("matching_tail_truncated", "unreliable_churn_single"),
    Mutant("log_never_compacted", "snapshot_basic"),
    Mutant("segments_never_retired", "snapshot_basic"),
    Mutant("snapshot_off_by_one", "snapshot_install"),
    Mutant("log_kept_after_install", "snapshot_install", known=3),
    Mutant("log_kept_after_install", "snapshot_install_unreliable", known=2),
    Mutant("snapshot_not_loaded", "snapshot_install_crash"),
    Mutant("suffix_discarded_at_install", "snapshot_install_crash"),
    Mutant("snapshot_without_members", "snapshot_install_un_crash"),
    Mutant("segments_never_retired", "snapshot_install_un_crash"),
    Mutant("last_entry_lost", "snapshot_all_crash_unreliable"),
    Mutant("snapshots_removed", "snapshot_init_32_unreliable"),
    Mutant("commit_index_not_sent", "basic4a"),
    Mutant("same_number_for_all", "concurrent4a"),
    Mutant("commit_index_not_sent", "leader_failure4a"),
    Mutant("waiters_not_woken", "leader_partition4a"),
    Mutant("response_before_commit", "leader_partition4a"),
    Mutant("log_lost", "restart_replay4a"),
    Mutant("response_before_commit", "shutdown4a"),
    Mutant("log_lost", "restart_submit4a"),
    Mutant("state_not_loaded", "snapshot4c"),
    Mutant("log_never_compacted", "snapshot4c"),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
@in_soak
def test_planted_bug_is_caught(mutant: Mutant) -> None:
    """The named case must detect the bug, without the members' own invariants, and by the labs' own
    checks unless stated otherwise. The same seed must pass without the bug."""
    lab_case = BY_NAME[mutant.lab_case]
    for number in (mutant.known, *range(SEEDS_MAX)):
        with apply_patches((CORE_BUGS | PROCESS_BUGS)[mutant.bug]):
            try:
                lab_case.run(number, checked=False, judging=mutant.judging)
                continue
            except Exception as error:  # any error that the bug causes
                print(f"seed number {number}: {error!r}")
        if number >= lab_case.seeds:  # `test_lab` runs the others
            lab_case.run(number)
        return
    pytest.fail(f"{mutant} is not caught in {SEEDS_MAX} seeds")


def test_every_case_has_a_mutant() -> None:
    caught = {BY_NAME[mutant.lab_case].run_case.func for mutant in MUTANTS}
    assert caught == {one.run_case.func for one in CASES}
    assert len(caught) == 30 + 8
