"""Model checker: it finds no problem in the production core, and finds each mutant."""

from __future__ import annotations

import random
import sys
from pathlib import Path
from typing import Any

import pytest
from support import ci_or_full, in_soak, run

from engine.raft.candidate import Candidate
from engine.raft.leader import Leader
from engine.raft.membership import Membership
from engine.storage.entries import NOOP, Entry
from engine.testing.model_checker import node_state as one
from engine.testing.model_checker.__main__ import BOUNDS, check_bounds, main
from engine.testing.model_checker.node_state import DurableState, NodeState, StepOptions
from engine.testing.model_checker.search import Bounds, ModelChecker, logs_match
from engine.testing.model_checker.symmetry import RENAMINGS
from engine.testing.simulator.mutation import Patch, apply_patches

ROOT = Path(__file__).resolve().parent.parent.parent


# --- production code -----------------------------------------------------------------------------

STATES = {
    "power": ci_or_full(8_000, 5_000_000),
    "quick": ci_or_full(4_000, 2_000_000),
    "stream": ci_or_full(4_000, 2_000_000),
    "pre-vote": ci_or_full(4_000, 2_000_000),
    "together": ci_or_full(4_000, 2_000_000),
    "old terms": ci_or_full(4_000, 2_000_000),
    "long log": ci_or_full(4_000, 2_000_000),
}


@pytest.mark.parametrize("name", STATES)
def test_search_finds_no_counterexample(name: str) -> None:
    result = ModelChecker(BOUNDS[name]).search(STATES[name])
    assert not result.problem, "\n".join((*result.steps, result.problem))
    assert result.states >= STATES[name] or result.complete


def test_search_of_small_bounds_is_complete() -> None:
    """Search two elections, a command and a power loss, with any two messages in flight; one in
    CI."""
    checker = ModelChecker(BOUNDS["whole"]._replace(in_flight=ci_or_full(1, 2)))
    result = checker.search(sys.maxsize)
    assert not result.problem, "\n".join((*result.steps, result.problem))
    assert result.complete
    assert result.states > ci_or_full(25_000, 500_000)
    nodes = checker.table.nodes
    assert {node.led_term() for node in nodes} == {0, 1, 2}
    assert max(node.commit_index for node in nodes) == 3
    assert max(len(node.pending) for node in nodes) >= 3
    logs = {tuple([entry.term for entry in node.entries()]) for node in nodes}
    assert logs == {(), (1,), (2,), (1, 1), (1, 2), (2, 2), (1, 1, 2), (1, 2, 2)}
    assert {history.led_terms for history in checker.table.histories} == {(), (1,), (2,), (1, 2)}


def test_symmetry_merges_states_that_differ_only_in_names() -> None:
    """Without symmetry reduction there are up to six times as many states."""
    quick = StepOptions(slow_disk=False)
    bounds = Bounds(
        commands=0, power_losses=0, heartbeats=0, in_flight=2, losses=True, options=quick
    )
    reduced_checker, full_checker = ModelChecker(bounds), ModelChecker(bounds)
    full_checker.table.state = _state_without_symmetry.__get__(full_checker.table)  # type: ignore[method-assign]
    reduced, full = reduced_checker.search(sys.maxsize), full_checker.search(sys.maxsize)
    assert reduced.complete
    assert full.complete
    assert reduced.depth == full.depth
    merged = {
        reduced_checker.table.state(*_translate_state(reduced_checker, full_checker, state))[0]
        for state in full_checker.states
    }
    assert merged == set(reduced_checker.states)
    assert 3 * reduced.states < full.states <= 6 * reduced.states


def _state_without_symmetry(
    self: Any, nodes: list[int], history: int, budget: int, messages: list[int]
) -> tuple[bytes, int]:
    from array import array

    return array("I", (*nodes, history, budget, *sorted(messages))).tobytes(), 0


def _translate_state(
    reduced_checker: ModelChecker, full_checker: ModelChecker, state: bytes
) -> tuple[Any, ...]:
    """Translate a state of `full_checker` into the numbers of `reduced_checker`."""
    from array import array

    a, b, c, history, budget, *messages = array("I", state)
    there, here = full_checker.table, reduced_checker.table
    return (
        [here.node(there.nodes[number]) for number in (a, b, c)],
        here.history(there.histories[history]),
        budget,
        [here.message(there.messages[number]) for number in messages],
    )


# --- mutants -------------------------------------------------------------------------------------

MUTANTS = [
    ("power", "vote_not_persisted", "before the candidate's own vote is durable"),
    ("power", "term_not_persisted", "a message has a term that is not durable"),
    ("power", "term_persisted_after_reply", "a message has a term that is not durable"),
    ("power", "vote_forgotten", "a granted vote is not durable"),
    ("power", "leader_counts_itself_unsynced", "not durable on a majority"),
    ("quick", "no_up_to_date_check", "the leader of term 2 lacks committed entry 1"),
    ("quick", "stale_leader_accepted", "the core failed a check"),
    ("old terms", "commit_old_term_by_counting", "the leader of term 4 lacks committed entry 1"),
    ("old terms", "no_previous_term_check", "two logs agree on an entry"),
    ("old terms", "matching_tail_truncated", "not durable on a majority"),
    ("long log", "length_before_term", "the leader of term 4 lacks committed entry 1"),
]


@pytest.mark.parametrize(("bounds", "mutant", "problem"), MUTANTS)
@in_soak
def test_mutant_is_found(bounds: str, mutant: str, problem: str) -> None:
    result = check_bounds(bounds, mutant, 250_000)
    assert problem in result.problem, result
    assert len(result.steps) == result.depth + 1


def test_half_of_the_voters_as_quorum_is_found() -> None:
    """Quorums are used in two places: elections, and the commit index."""
    elects = Patch(
        Membership,
        "has_quorum",
        lambda _: lambda self, agreeing: sum(map(agreeing, self.voters)) >= len(self.voters) // 2,
    )
    commits = Patch(
        Membership,
        "quorum_index",
        lambda _: lambda self, value: sorted(map(value, self.voters))[len(self.voters) // 2 + 1],
    )
    for patch, problem in (
        (elects, "a second leader of term 1"),
        (commits, "committed entries are not durable on a majority"),
    ):
        with apply_patches((patch,)):
            assert ModelChecker(BOUNDS["quick"]).search(1000).problem == problem


@pytest.mark.parametrize(
    ("mutant", "problem"),
    [
        ("vote_not_persisted", "a second leader of term 1"),
        ("acknowledged_before_fsync", "committed entries are not durable on a majority"),
        ("term_persisted_after_reply", "a second leader of term 1"),
    ],
)
def test_unsynced_promise_leads_to_a_violation(
    mutant: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A power loss has visible consequences even if promises are not checked."""
    bounds = Bounds(
        commands=0, heartbeats=0, in_flight=3, options=StepOptions(check_promises=False)
    )
    monkeypatch.setitem(BOUNDS, "blind", bounds)
    assert check_bounds("blind", mutant, 500_000).problem == problem


def test_logs_match_detects_divergent_prefixes() -> None:
    def log(*terms: int) -> tuple[Entry, ...]:
        return tuple([Entry(term, NOOP, 0, b"") for term in terms])

    assert logs_match(log(1, 1, 2), log(1, 1, 3))
    assert logs_match(log(1, 1, 2), log(1))
    assert not logs_match(log(1, 2), log(2, 2))
    assert not logs_match(log(1), (Entry(1, NOOP, 0, b"x"),))


# --- capturing and restoring the core ------------------------------------------------------------


def test_node_state_covers_every_field_of_the_core() -> None:
    raft = one.start_core(1, DurableState(), StepOptions())
    parts: list[Any] = [raft, raft.role, Candidate(raft, pre_vote=True, transfer=False)]
    leader = Leader(raft)
    leader._update_progress_table()
    parts += [leader, leader.reads, leader.progress[2]]
    assert [one.unknown_fields(part) for part in parts] == [set()] * 6
    raft.more = 1  # type: ignore[attr-defined]
    assert one.unknown_fields(raft) == {"more"}


class RandomWalk:
    """Random execution that runs long-lived cores next to the states that the model checker would
    store."""

    def __init__(self, seed: int, options: StepOptions) -> None:
        self.rng, self.options = random.Random(seed), options
        self.live = [one.start_core(name, DurableState(), options) for name in one.MEMBERS]
        for raft in self.live:
            raft.step(one.NOW, ())
            raft.ready()
        self.members = [one.started_node(name, DurableState(), options) for name in one.MEMBERS]
        self.messages: list[Any] = []
        self.kinds: set[str] = set()

    def step(self) -> tuple[NodeState, str, Any]:
        """Run one possible event; return (node state before it, event, value)."""
        rng = self.rng
        place, kind, value = rng.choice(self._possible())
        before = self.members[place]
        self.kinds.add(kind)
        if kind == one.DELIVER and rng.random() < 0.9:
            self.messages.remove(value[0])
        if kind == one.CRASH:
            self.members[place] = one.started_node(
                before.node_id, before.disk_after_crash(value), self.options
            )
            self.live[place] = one.start_core(
                before.node_id, before.disk_after_crash(value), self.options
            )
            self.live[place].step(one.NOW, ())
            self.live[place].ready()
            return before, kind, value
        fresh = one.run_step(
            one.restore_core(before, self.options), before, kind, value, self.options
        )
        lived = one.run_step(self.live[place], before, kind, value, self.options)
        assert fresh == lived
        assert not fresh.problem
        self.members[place] = lived.node
        self.messages += fresh.sends
        return before, kind, value

    def _possible(self) -> list[tuple[int, str, Any]]:
        result: list[tuple[int, str, Any]] = [
            (message.to - 1, one.DELIVER, (message,)) for message in self.messages[-12:]
        ]
        for place, node in enumerate(self.members):
            if one.can_campaign(node) and self.rng.random() < 0.1:
                result.append((place, one.TIMER, None))
            if node.pending:
                result += [(place, one.SYNC, None)] * 4
                if self.rng.random() < 0.1:
                    result.append((place, one.CRASH, self.rng.randint(0, len(node.pending))))
            if node.led_term():
                result.append((place, one.PROPOSE, self.rng.randint(1, 2)))
                result += [
                    (place, one.SEND_HEARTBEAT, other)
                    for other in one.MEMBERS
                    if other != place + 1
                ]
        return result or [(0, one.TIMER, None)]


@pytest.mark.parametrize(
    "options", [StepOptions(), StepOptions(pre_vote=True, window=2, entries_max=1)]
)
def test_restored_core_behaves_like_the_running_one(options: StepOptions) -> None:
    """A core restored from its state behaves like one that has run for long."""
    elected, truncated, kinds = 0, False, set()
    for seed in range(ci_or_full(20, 400)):
        run = RandomWalk(seed, options)
        for _ in range(120):
            before, _, _ = run.step()
            now = run.members[before.node_id - 1]
            truncated |= now.entries()[: len(before.entries())] != before.entries()
        elected += max(node.led_term() for node in run.members) > 1
        kinds |= run.kinds
    assert elected
    assert truncated
    assert kinds == {one.TIMER, one.SYNC, one.DELIVER, one.PROPOSE, one.SEND_HEARTBEAT, one.CRASH}


@pytest.mark.parametrize("options", [StepOptions(), StepOptions(pre_vote=True)])
def test_renamed_nodes_behave_the_same(options: StepOptions) -> None:
    """A renamed node behaves the same under its new name."""
    for seed in range(ci_or_full(20, 100)):
        run = RandomWalk(seed, options)
        for _ in range(100):
            before, kind, value = run.step()
            names = run.rng.choice(RENAMINGS)
            renamed_value = value
            if kind == one.DELIVER:
                renamed_value = tuple([one.rename_message(message, names) for message in value])
            elif kind == one.SEND_HEARTBEAT:
                renamed_value = names[value]
            result = one.run_event(before, kind, value, options)
            other = one.run_event(one.rename_node(before, names), kind, renamed_value, options)
            assert other.node == one.rename_node(result.node, names)
            renamed_messages = [one.rename_message(message, names) for message in result.sends]
            assert sorted(map(repr, other.sends)) == sorted(map(repr, renamed_messages))


# --- command line --------------------------------------------------------------------------------


def run_command(*arguments: str, seed: str = "0") -> Any:
    command = [sys.executable, "-m", "engine.testing.model_checker.__main__", *arguments]
    environment = {"PYTHONHASHSEED": seed, "PYTHONPATH": str(ROOT), "PATH": ""}
    return run(command, env=environment, cwd=ROOT)


def test_command_reports_no_problem() -> None:
    first, second = (run_command("--states", "3000", seed=seed) for seed in ("1", "2"))
    assert first.code == second.code == 0, first.err
    assert "states/s" in first.out
    assert first.out.split(";")[0] == second.out.split(";")[0]
    assert first.out.splitlines()[1:] == second.out.splitlines()[1:]


def test_command_prints_a_counterexample() -> None:
    process = run_command("--bounds", "quick", "--with-bug", "no_up_to_date_check")
    assert process.code == 1, process.err
    assert process.out.splitlines()[-1] == "the leader of term 2 lacks committed entry 1"
    assert process.out.count("election timeout") == 2


@pytest.mark.parametrize("argument", ["--states=0", "--with-bug=misspelled"])
def test_search_for_nothing_has_no_verdict(argument: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([argument])
