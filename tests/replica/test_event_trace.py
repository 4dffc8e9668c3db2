"""Event traces of simulated groups: correct runs have no violations, and the trace checker alone
finds planted bugs."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raft import traced_cluster
from support import ci_or_full

from engine.replica.event_trace import Trace
from engine.replica.server import RaftServer
from engine.testing.simulations.raft.mutants import MUTANTS
from engine.testing.simulator.disk import SimulatedDisk
from engine.testing.simulator.mutation import Patch
from engine.verify.trace_checker import check_traces

SEEDS = ci_or_full(ci=(6, 7, 13, 27), full=range(ci_or_full(ci=6, full=3000)))
REACHED = {
    "leaders elected": 70,
    "acknowledged": 2000,
    "killed": 100,
    "power lost": 45,
    "crashed in recovery": 6,
    "installed": 6,
    "change committed": 3,
    "truncated": 3,
    "blocked": 130,
    "read": 700,
}
"""Minimal number of each event in sixty seeds: a rule is only tested by events that occur."""
WITHIN = 150
"""Maximal number of seeds until a planted bug must be found."""
FIRST_SEEDS = {"read_confirmed_by_old_round": 1080}
"""Start of the search for a bug that only one seed in some hundreds shows; 1000 for the others."""
KNOWN_SEEDS = {
    "matching_tail_truncated": 21,
    "no_up_to_date_check": 41,
    "read_without_quorum": 41,
    "snapshot_off_by_one": 21,
    "term_not_persisted": 41,
}
"""Seeds of short runs that show a bug, and are tried before the search; 4 for the others."""


# --- correct runs --------------------------------------------------------------------------------


def test_traces_of_all_seeds_have_no_violations(tmp_path: Path) -> None:
    counters: Counter[str] = Counter()
    events: Counter[str] = Counter()
    violations = []
    for seed in SEEDS:
        folder = tmp_path / str(seed)
        cluster, report = traced_cluster.run(folder, seed)
        counters.update(cluster.counters)
        if seed < 20:
            for path in traced_cluster.files(folder):
                events.update(row["event"] for row in traced_cluster.rows(path))
        violations += [f"seed {seed}: {violation}" for violation in report.violations[:1]]
        shutil.rmtree(folder)
    assert not violations, f"{len(violations)} of {len(SEEDS)}:\n" + "\n".join(violations[:10])
    required = {event: minimum * len(SEEDS) // 60 for event, minimum in REACHED.items()}
    missing_counters = {
        event: counters[event] for event, minimum in required.items() if counters[event] < minimum
    }
    assert not missing_counters, f"too rare to prove anything: {missing_counters}"
    missing = EVENTS - events.keys()
    assert not missing, f"never noted: {missing}"


EVENTS = {
    "life", "write", "durable", "say", "role", "commit", "config", "load", "apply", "ask", "read",
    "take", "taken", "hear",
}  # fmt: skip


def test_report_counts_match_simulation(tmp_path: Path) -> None:
    """The trace report and the simulation's own records contain the same numbers."""
    cluster, report = traced_cluster.run(tmp_path, 21)
    assert report.lives == cluster.counters["started"]
    assert report.elections == len(cluster.checker.leaders)
    assert report.entries >= cluster.counters["applied"] > 0
    assert report.members == len(traced_cluster.files(tmp_path))


def test_tracing_does_not_change_the_simulation(tmp_path: Path) -> None:
    """The same seed commits the same entries with and without traces."""
    from unittest.mock import patch

    from engine.testing.simulations.raft import simulation

    with patch.object(simulation, "FAULT_PERIOD", traced_cluster.QUIET_PERIOD):
        untraced = simulation.RaftCluster(
            3, keep=False, trace=True, checked=True, unsupported_fault=""
        )
        untraced.run()
        traced = traced_cluster.TracedCluster(tmp_path, 3)
        traced.run()
    for trace in traced.traces.values():
        trace.drop()
    assert untraced.counters == traced.counters
    assert untraced.checker.applied_log == traced.checker.applied_log


def test_server_does_not_import_trace_module() -> None:
    """A replica without a trace does not import the module."""
    code = "import sys, engine.replica.server; print('engine.replica.event_trace' in sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout == "False\n"


# --- the file ------------------------------------------------------------------------------------


def test_unflushed_events_are_lost_and_torn_line_is_skipped(tmp_path: Path) -> None:
    path = str(tmp_path / "one.jsonl")
    ticks = iter(range(100))
    for torn_line in (b"", b'{"at":7,"event":"ro', b""):
        trace = Trace(path, lambda: next(ticks))
        trace.note("life", **LIFE)
        trace.flush()
        trace.note("role", role="leader", term=1, leader=7)  # then the process is killed
        trace.drop()
        with open(path, "ab") as file:
            file.write(torn_line)
    trace = Trace(path, lambda: next(ticks))
    trace.note("life", **LIFE)
    trace.close()
    trace.close()
    assert [row["event"] for row in traced_cluster.rows(path)] == ["life"] * 4 + ["end"]
    assert len(Path(path).read_bytes().splitlines()) == 6
    report = check_traces([path])
    assert (report.violations, report.lives, report.events) == ([], 4, 5)


LIFE: dict[str, Any] = {
    "version": 1, "wall": 0, "boot": "b", "pid": 1, "member": 7, "term": 0, "vote": 0,
    "base": [0, 0], "terms": [], "configs": [[0, [7], []]], "lost": None, "snapshot": None,
    "commit": 0,
}  # fmt: skip


def test_documented_example_has_no_violations(tmp_path: Path) -> None:
    from engine.replica import event_trace

    assert event_trace.__doc__ is not None
    lines = [
        line.strip() for line in event_trace.__doc__.splitlines() if line.startswith('    {"at"')
    ]
    path = tmp_path / "example.jsonl"
    path.write_text("\n".join(lines) + "\n")
    report = check_traces([str(path)])
    assert (report.violations, report.elections, report.entries) == ([], 1, 1)


# --- planted bugs --------------------------------------------------------------------------------


def _sync_is_ignored(original: Any) -> Any:
    """Mutant: the disk reports a sync, but keeps the data in its cache."""
    return lambda self, covered: None


def _written_counts_as_synced(original: Any) -> Any:
    """Mutant: the event loop treats written records as synced."""

    def filter_events(self: RaftServer, events: Any) -> Any:
        self._synced_ticket = self._written_ticket
        return original(self, events)

    return filter_events


ADDED_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "disk_ignores_sync": (Patch(SimulatedDisk, "finish_syncs", _sync_is_ignored),),
    "writes_count_as_synced": (Patch(RaftServer, "filter_events", _written_counts_as_synced),),
}
"""Additional mutants besides those of the simulation."""

FOUND_BY = {
    "stale_leader_accepted": "election safety",
    "vote_not_persisted": "promises",
    "term_not_persisted": "promises",
    "term_persisted_after_reply": "promises",
    "vote_forgotten": "promises",
    "acknowledged_before_fsync": "promises",
    "half_counts_as_quorum": "quorum",
    "no_previous_term_check": "log matching",
    "matching_tail_truncated": "append only",
    "suffix_discarded_at_install": "append only",
    "no_up_to_date_check": "leader completeness",
    "length_before_term": "leader completeness",
    "applied_before_commit": "state machine safety",
    "commit_past_matched": "state machine safety",
    "stale_snapshot_accepted": "state machine safety",
    "commit_old_term_by_counting": "commit",
    "old_configuration_counted": "commit",
    "leader_counts_itself_unsynced": "commit",
    "snapshot_without_members": "commit",
    "log_kept_after_install": "commit",
    "stale_reply_moves_match": "commit",
    "later_term_in_reply_ignored": "monotone",
    "damage_treated_as_torn_write": "recovery",
    "disk_ignores_sync": "recovery",
    "writes_count_as_synced": "tickets",
    "change_before_own_term": "members",
    "removed_leader_counts_itself": "members",
    "learner_counted": "members",
    "read_without_quorum": "reads",
    "read_confirmed_by_old_round": "reads",
    "snapshot_off_by_one": "snapshots",
}
"""Rule that finds each mutant."""
NOT_FOUND = {"next_index_underflows", "lost_chunk_resent_late", "wiped_node_keeps_id"}
"""Mutants without wrong effects in a trace: the first crashes its process, the second delays a
member, and the third needs a lost disk, which these runs do not have."""
SLOW = {
    "stale_leader_accepted", "length_before_term", "commit_past_matched", "stale_snapshot_accepted",
    "later_term_in_reply_ignored", "damage_treated_as_torn_write", "change_before_own_term",
    "read_confirmed_by_old_round", "log_kept_after_install", "suffix_discarded_at_install",
    "no_previous_term_check", "snapshot_without_members", "half_counts_as_quorum",
    "old_configuration_counted", "learner_counted", "removed_leader_counts_itself",
    "stale_reply_moves_match",
}  # fmt: skip
"""Mutants that take tens of seeds. Each of their rules has a manual test case in `tests/verify`."""
HUNTED = sorted(FOUND_BY if ci_or_full(ci=False, full=True) else FOUND_BY.keys() - SLOW)


@pytest.mark.parametrize("bug", HUNTED)
def test_planted_bug_is_found(bug: str, tmp_path: Path) -> None:
    """The rule that the bug breaks must find it; other rules may find it first, in which case
    further seeds are tried."""
    patches = ADDED_MUTANTS.get(bug) or MUTANTS[bug]
    first, rules = FIRST_SEEDS.get(bug, 1000), set[str]()
    for seed in (KNOWN_SEEDS.get(bug, 4), *range(first, first + WITHIN)):
        _, report = traced_cluster.run(tmp_path / str(seed), seed, patches)
        rules.update(violation.rule for violation in report.violations)
        if FOUND_BY[bug] in rules:
            break
    assert FOUND_BY[bug] in rules, f"not broken in {WITHIN} seeds"


def test_every_bug_has_a_rule() -> None:
    assert FOUND_BY.keys() | NOT_FOUND == MUTANTS.keys() | ADDED_MUTANTS.keys()


def test_planted_bug_is_removed_after_run(tmp_path: Path) -> None:
    before: Callable[..., Any] = SimulatedDisk.__dict__["finish_syncs"]
    traced_cluster.run(tmp_path, 4, ADDED_MUTANTS["disk_ignores_sync"])
    assert SimulatedDisk.__dict__["finish_syncs"] is before
