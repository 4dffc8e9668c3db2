"""Tests of the Raft labs (2A to 2D, and rsm), by name, on real processes.

`raft_cases` and `rsm_cases` have the test cases. They run against the servers of
`raft_process_lab`, or others: `pytest -m 2B --impl module:factory`, where `factory(folder, seed,
servers, **how)` is a context manager with the interface of `Tester`.

A test mostly waits, so the selected ones run concurrently, each lab in one thread, with its own
folder, processes and proxy. Each test reports the result of its own case; `-v` shows how long each
took. There are fewer repetitions than in the labs where their number does not matter: `make soak`
has those of the labs. `test_raft` runs the same cases in the simulator.

`MUTANTS` lists bugs that certain cases must detect, which `make soak` verifies. A seed does not
fix the timing of processes, so a case is paired with a bug that it meets in nearly every run.
"""

from __future__ import annotations

import signal
import threading
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from lab_runner import SEEDS_MAX, Mutant, find_error, load_factory, marked, run_selected
from labs.kv import rsm_cases
from labs.raft import raft_cases
from labs.raft.raft_process_lab import ProcessLab
from support import REPORT_LINES, ci_or_full, eventually

from engine.errors import EngineError
from engine.record import Record

pytestmark = pytest.mark.processes

PROGRAM = str(Path(__file__).with_name("raft_mutant_server.py"))


class LabCase(Record):
    """A test case with its arguments and servers."""

    name: str
    lab: str
    run_case: Callable[..., None]
    about: tuple[tuple[str, Any], ...] = ()
    """Arguments of the case."""

    def __str__(self) -> str:
        return self.name


def lab_case(lab: str, run_case: Callable[..., None], name: str = "", **about: Any) -> LabCase:
    return LabCase(name or run_case.__name__, lab, run_case, tuple(about.items()))


def both(lab: str, run_case: Callable[..., None], name: str = "", **about: Any) -> list[LabCase]:
    """Return a case for a reliable and one for an unreliable network."""
    name = name or run_case.__name__
    return [
        lab_case(lab, run_case, f"{name}{end}", unreliable=bool(end), **about)
        for end in ("", "_unreliable")
    ]


S, R = raft_cases, rsm_cases

# The longest first, so that none remains at the end.
CASES = [
    lab_case("2C", S.figure8, rounds=ci_or_full(100, 1000)),
    lab_case("2C", S.figure8_unreliable, rounds=ci_or_full(150, 1000)),
    lab_case("2C", S.persist2, rounds=ci_or_full(2, 5)),
    lab_case("2D", S.snapshot_install_unreliable, rounds=ci_or_full(5, 30)),
    lab_case("2D", S.snapshot_install_crash, rounds=ci_or_full(5, 30)),
    lab_case("2D", S.snapshot_install_un_crash, rounds=ci_or_full(5, 30)),
    lab_case("2D", S.snapshot_install, rounds=ci_or_full(5, 30)),
    lab_case("2A", S.many_elections, rounds=ci_or_full(5, 9)),
    *both("2D", S.snapshot_all_crash),
    lab_case("2A", S.re_election),
    lab_case("2C", S.reliable_churn, rounds=ci_or_full(10, 20)),
    lab_case("2C", S.unreliable_churn, rounds=ci_or_full(10, 20)),
    lab_case("2C", S.vote_outlives_crash),
    lab_case("rsm", R.restart_replay4a),
    lab_case("rsm", R.restart_submit4a),
    lab_case("2B", S.rejoin),
    lab_case("2C", S.unreliable_agree, rounds=ci_or_full(25, 49)),
    *both("2D", S.snapshot_init, "snapshot_init_12", before=12),
    *both("2D", S.snapshot_init, "snapshot_init_32", before=32),
    lab_case("2C", S.persist3),
    lab_case("2C", S.persist1),
    lab_case("2B", S.concurrent_starts),
    lab_case("2B", S.backup),
    lab_case("2B", S.leader_failure),
    lab_case("2B", S.follower_failure),
    lab_case("2A", S.initial_election),
    lab_case("2B", S.paused_leader),
    lab_case("2B", S.fail_no_agree),
    lab_case("2B", S.fail_agree),
    lab_case("2D", S.snapshot_basic, rounds=ci_or_full(16, 30)),
    lab_case("rsm", R.snapshot4c),
    lab_case("rsm", R.leader_failure4a),
    lab_case("rsm", R.shutdown4a),
    lab_case("rsm", R.leader_partition4a),
    lab_case("2B", S.count),
    lab_case("2B", S.basic_agree),
    lab_case("rsm", R.concurrent4a),
    lab_case("rsm", R.basic4a),
    lab_case("2B", S.rpc_bytes),
]


MUTANTS = [
    Mutant("vote_not_persisted", "vote_outlives_crash"),
    Mutant("commit_index_not_sent", "basic_agree"),
    Mutant("waiters_not_woken", "leader_partition4a"),
    Mutant("applied_before_commit", "unreliable_churn"),
    Mutant("rejections_ignored", "reliable_churn"),
    Mutant("rejections_ignored", "figure8"),
    Mutant("rejections_ignored", "figure8_unreliable"),
    Mutant("snapshot_off_by_one", "snapshot_install_unreliable"),
    Mutant("commit_index_not_sent", "leader_failure4a"),
    Mutant("commit_index_not_sent", "basic4a"),
    Mutant("deposed_leader_stays", "many_elections"),
    Mutant("log_kept_after_install", "snapshot_install"),
    Mutant("snapshot_off_by_one", "snapshot_install"),
    Mutant("snapshot_not_loaded", "snapshot_install_crash"),
    Mutant("suffix_discarded_at_install", "snapshot_install_crash"),
    Mutant("snapshot_without_members", "snapshot_install_un_crash"),
    Mutant("last_entry_lost", "snapshot_all_crash"),
    Mutant("snapshots_removed", "snapshot_init_32"),
    Mutant("snapshots_removed", "snapshot_init_32_unreliable"),
    Mutant("state_not_loaded", "snapshot_init_32"),
    Mutant("matching_tail_truncated", "unreliable_agree"),
    Mutant("log_lost", "restart_replay4a"),
    Mutant("log_lost", "restart_submit4a"),
    Mutant("no_up_to_date_check", "persist2"),
    Mutant("no_up_to_date_check", "persist3"),
    Mutant("last_entry_lost", "persist1"),
    Mutant("log_lost", "persist1"),
    Mutant("no_check_quorum", "re_election"),
    Mutant("no_votes", "initial_election"),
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
    Mutant("log_never_compacted", "snapshot_basic"),
    Mutant("segments_never_retired", "snapshot_basic"),
    Mutant("state_not_loaded", "snapshot4c"),
    Mutant("log_never_compacted", "snapshot4c"),
    Mutant("response_before_commit", "leader_partition4a"),
    Mutant("same_number_for_all", "concurrent4a"),
    Mutant("response_before_commit", "shutdown4a"),
]
CHECKED_MUTANTS = MUTANTS[: ci_or_full(3, None)]


def run_case(
    case: LabCase, seed: int, factory: Callable[..., Any], folder: Path, **more: Any
) -> float:
    """Run a case and, even if it fails, the final checks. Returns its duration."""
    began = monotonic()
    with ExitStack() as stack:

        def make(servers: int, **how: Any) -> Any:
            lab_seed = zlib.crc32(f"{case.name} {seed}".encode())
            lab = stack.enter_context(factory(folder, lab_seed, servers, **how, **more))
            stack.callback(lab.finish)
            return lab

        case.run_case(make, **dict(case.about))
    return monotonic() - began


def check_mutant(mutant: Mutant, folder: Path, over: threading.Event) -> str:
    """Run a case with a mutant. Returns what it detected, or ""."""
    case = next(case for case in CASES if case.name == mutant.lab_case)
    how = {"program": PROGRAM, "flags": ("--plant", mutant.bug), "time_limits": True, "over": over}
    return find_error(folder, lambda seed, into: run_case(case, seed, ProcessLab, into, **how))


@pytest.fixture(scope="module")
def runs(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[Any, Future[Any]]]:
    """Run all selected cases and mutants concurrently, but with servers of others only the cases
    that send no messages of our protocol."""
    factory = load_factory(request.config, "labs.raft.raft_process_lab:ProcessLab")
    cases = [case for case in CASES if factory is ProcessLab or case.name != "vote_outlives_crash"]
    jobs: dict[Any, Callable[..., Any]] = {
        **{case: partial(run_case, case, 0, factory) for case in cases},
        **{mutant: partial(check_mutant, mutant) for mutant in CHECKED_MUTANTS},
    }
    with run_selected(request, tmp_path_factory, jobs) as futures:
        yield futures


@pytest.mark.real_timeouts
@pytest.mark.parametrize("case", [marked(case) for case in CASES])
def test_lab(case: LabCase, runs: dict[Any, Future[float]], request: pytest.FixtureRequest) -> None:
    if case not in runs:
        pytest.skip("it sends messages of our own protocol")
    seconds = runs[case].result()
    if request.config.get_verbosity() > 0:
        request.config.stash.setdefault(REPORT_LINES, []).append(f"{seconds:6.1f} s  {case.name}")


@pytest.mark.real_timeouts
@pytest.mark.parametrize("case", CHECKED_MUTANTS, ids=str)
def test_planted_bug_is_caught(case: Mutant, runs: dict[Any, Future[str]]) -> None:
    found = runs[case].result()
    print(found)
    assert found, f"{case} is not caught with {SEEDS_MAX} seeds"


def test_every_case_has_a_mutant() -> None:
    """The labs have 28 tests of Raft and 8 of rsm. A paused leader and the second vote request
    are additional."""
    names = {mutant.lab_case for mutant in MUTANTS}
    caught = {case.run_case for case in CASES if case.name in names}
    assert caught == {case.run_case for case in CASES}
    counts = [sum(lab == case.lab for case in CASES) for lab in ("2A", "2B", "2C", "2D", "rsm")]
    assert counts == [3, 10 + 1, 8 + 1, 7 + 4, 8]  # some of 2D also on another network


def test_failed_case_hides_no_crash_and_no_lost_write(tmp_path: Path) -> None:
    def case(make: Callable[..., ProcessLab]) -> None:
        lab = make(3)
        rsm_cases.submit_one(lab)
        lab.clerk.done[-1].body = b"never stored"
        node = lab.group.cluster.node(lab.replicas[lab.check_one_leader()].name)
        node.process.send_signal(signal.SIGSEGV)
        eventually(lambda: not node.running, "the crash")
        lab.disconnect(0, 1, 2)
        raise ValueError("the case has failed")

    with pytest.raises(EngineError, match="exited by itself") as raised:
        run_case(lab_case("rsm", case), 0, ProcessLab, tmp_path)
    lost = raised.value.__context__
    assert "b'never stored' was acknowledged" in str(lost)
    assert str(lost.__context__) == "the case has failed"
