"""The trace checker: a valid trace of three members, a mutation of it for each way to break a rule,
files that are not traces, and `engine verify --trace`."""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raft import traced_cluster
from support import ci_or_full, engine

from engine.errors import NotFoundError, UsageError
from engine.verify.trace_checker import TraceReport, check_traces

Row = dict[str, Any]
MEMBERS = (1, 2, 3)
START: Row = {
    "version": 1, "wall": 1000, "boot": "b", "pid": 1, "term": 0, "vote": 0, "base": [0, 0],
    "terms": [], "configs": [[0, [1, 2, 3], []]], "lost": None, "snapshot": None, "commit": 0,
}  # fmt: skip


class TraceBuilder:
    """Events of all members in order, each `(member, event)`; each `at` is a loop iteration."""

    def __init__(self) -> None:
        self.rows: list[tuple[int, Row]] = []
        self.now = 0

    def add(self, member: int, event: str, **fields: Any) -> None:
        self.now += 10
        if event == "life":
            fields = START | {"member": member} | fields
        if event == "say":
            fields = {"after": 0, "pre": False} | fields
        self.rows.append((member, {"at": self.now, "event": event, **fields}))

    def role(self, member: int, role: str, term: int, leader: int = 0) -> None:
        self.add(member, "role", role=role, term=term, leader=leader)

    def write(self, member: int, ticket: int, *records: list[Any]) -> None:
        self.add(member, "write", ticket=ticket, records=list(records))

    def send(self, member: int, what: str, term: int, to: int, **fields: Any) -> None:
        self.add(member, "say", what=what, term=term, to=to, **fields)

    def save(self, folder: Path) -> list[str]:
        """Write a file for each member and return the paths."""
        folder.mkdir(exist_ok=True)
        for member in MEMBERS:
            lines = [json.dumps(row) + "\n" for node_id, row in self.rows if node_id == member]
            (folder / f"{member}.jsonl").write_text("".join(lines))
        return [str(folder / f"{member}.jsonl") for member in MEMBERS]

    # --- spoiling it ---

    def find(self, member: int, event: str, **fields: Any) -> int:
        """Return the position of the first event with these fields."""
        for place, (node_id, row) in enumerate(self.rows):
            if node_id == member and row["event"] == event and fields.items() <= row.items():
                return place
        raise AssertionError(f"member {member} has no {event} {fields}")

    def alter(self, member: int, event: str, where: Row, **fields: Any) -> None:
        self.rows[self.find(member, event, **where)][1].update(fields)

    def drop(self, member: int, event: str, **where: Any) -> None:
        del self.rows[self.find(member, event, **where)]

    def truncate_after(self, member: int, event: str, **where: Any) -> None:
        """Remove all events after this one."""
        place = self.find(member, event, **where)
        del self.rows[place + 1 :]
        self.now = self.rows[-1][1]["at"]


def valid_trace() -> TraceBuilder:
    """Return a trace in which member 1 is elected by 2 in term 1, and they commit two entries; 2 is
    restarted; then 3, which has received nothing, requests votes for term 2 and does not get any.
    """
    trace = TraceBuilder()
    for member in MEMBERS:
        trace.add(member, "life")
        trace.role(member, "follower", 0)
        trace.add(member, "config", entry=0, voters=[1, 2, 3], outgoing=[])
    trace.role(1, "candidate", 1)
    trace.write(1, 1, ["state", 1, 1])
    trace.add(1, "durable", ticket=1)
    for other in (2, 3):
        trace.send(1, "VoteRequest", 1, other)
    trace.role(2, "follower", 1)
    trace.write(2, 1, ["state", 1, 1])
    trace.add(2, "durable", ticket=1)
    trace.send(2, "VoteReply", 1, 1, granted=True, after=1)
    trace.role(1, "leader", 1, 1)
    trace.write(1, 2, ["append", 1, [[1, 0, 0]]])
    trace.send(1, "AppendEntries", 1, 2)
    trace.role(2, "follower", 1, 1)
    trace.write(2, 2, ["append", 1, [[1, 0, 0]]])
    trace.add(1, "durable", ticket=2)
    trace.add(2, "durable", ticket=2)
    trace.send(2, "AppendReply", 1, 1, accepted=True, match=1, after=2)
    trace.add(1, "commit", to=1)
    trace.add(1, "apply", first=1, entries=[[1, 0]])
    trace.write(1, 3, ["append", 2, [[1, 1, 77]]])
    trace.send(1, "AppendEntries", 1, 2)
    trace.add(2, "hear", term=1)
    trace.write(2, 3, ["append", 2, [[1, 1, 77]]])
    trace.add(2, "commit", to=1)
    trace.add(2, "apply", first=1, entries=[[1, 0]])
    trace.add(2, "durable", ticket=3)
    trace.send(2, "AppendReply", 1, 1, accepted=True, match=2, after=3)
    trace.add(1, "durable", ticket=3)
    trace.add(1, "commit", to=2)
    trace.add(1, "apply", first=2, entries=[[1, 77]])
    trace.add(1, "ask", context=5)
    trace.add(1, "read", context=5, last=2)
    trace.add(1, "take")
    trace.add(1, "taken", last=2)
    trace.add(2, "life", term=1, vote=1, terms=[[1, 2]])
    trace.role(2, "follower", 1, 1)
    trace.add(2, "commit", to=2)
    trace.add(2, "apply", first=1, entries=[[1, 0], [1, 77]])
    trace.role(3, "candidate", 2)
    trace.write(3, 1, ["state", 2, 3])
    trace.add(3, "durable", ticket=1)
    trace.send(3, "VoteRequest", 2, 2)
    trace.role(2, "follower", 2)
    trace.write(2, 1, ["state", 2, 0])
    trace.add(2, "durable", ticket=1)
    trace.send(2, "VoteReply", 2, 3, granted=False)
    trace.add(1, "end")
    return trace


def check(trace: TraceBuilder, folder: Path) -> TraceReport:
    return check_traces(trace.save(folder))


def test_valid_trace_passes(tmp_path: Path) -> None:
    found = check(valid_trace(), tmp_path)
    assert found.violations == []
    assert (found.members, found.lives, found.elections, found.entries) == (3, 4, 1, 2)


# --- mutations ------------------------------------------------------------------------------------

Mutation = Callable[[TraceBuilder], None]
MUTATIONS: dict[str, tuple[str, str, Mutation]] = {}
"""The rule that each mutation breaks, words of the violation, and the function, by name."""


def breaks(rule: str, words: str = "") -> Callable[[Mutation], Mutation]:
    def keep(spoil: Mutation) -> Mutation:
        MUTATIONS[spoil.__name__] = rule, words, spoil
        return spoil

    return keep


@breaks("election safety")
def two_leaders(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "commit", to=1)
    trace.role(3, "leader", 1, 3)


@breaks("election safety")
def speaks_for_the_leader(trace: TraceBuilder) -> None:
    trace.send(3, "AppendEntries", 2, 1)


@breaks("election safety")
def makes_an_entry_of_another_term(trace: TraceBuilder) -> None:
    trace.write(3, 2, ["append", 1, [[2, 0, 0]]])


@breaks("election safety")
def follows_a_node_that_does_not_lead(trace: TraceBuilder) -> None:
    trace.alter(2, "role", {"term": 2}, leader=3)


@breaks("promises", "votes for 3 in term 1, but the vote is not on its disk")
def votes_twice(trace: TraceBuilder) -> None:
    trace.truncate_after(2, "say", what="VoteReply")
    trace.send(2, "VoteReply", 1, 3, granted=True)


@breaks("promises", "but voted for 1")
def votes_twice_in_two_lives(trace: TraceBuilder) -> None:
    trace.truncate_after(2, "life", vote=1)
    trace.send(2, "VoteReply", 1, 3, granted=True)


@breaks("promises", "sends a message of term")
def votes_before_it_is_durable(trace: TraceBuilder) -> None:
    trace.drop(2, "durable", ticket=1)
    trace.alter(2, "say", {"what": "VoteReply"}, after=0)


@breaks("promises")
def requests_votes_before_its_term_is_durable(trace: TraceBuilder) -> None:
    trace.drop(3, "durable", ticket=1)


@breaks("promises", "acknowledges entry 2, but its disk")
def acknowledges_before_it_is_durable(trace: TraceBuilder) -> None:
    trace.drop(2, "durable", ticket=3)
    trace.alter(2, "say", {"what": "AppendReply", "match": 2}, after=0)


@breaks("quorum")
def is_not_voted_for(trace: TraceBuilder) -> None:
    trace.drop(2, "say", what="VoteReply")


@breaks("quorum")
def is_refused(trace: TraceBuilder) -> None:
    trace.alter(2, "say", {"what": "VoteReply"}, granted=False)


@breaks("log matching")
def another_entry(trace: TraceBuilder) -> None:
    trace.alter(2, "write", {"ticket": 3}, records=[["append", 2, [[1, 1, 78]]]])


@breaks("log matching")
def a_gap(trace: TraceBuilder) -> None:
    trace.alter(2, "write", {"ticket": 3}, records=[["append", 3, [[1, 1, 77]]]])


@breaks("log matching")
def behind_another_entry(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "apply", first=2)
    trace.write(3, 1, ["state", 1, 0], ["append", 1, [[0, 0, 0]]], ["append", 2, [[1, 1, 77]]])


@breaks("append only", "leads, but overwrites")
def a_leader_replaces(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "write", ticket=3)
    trace.write(1, 4, ["append", 2, [[1, 1, 79]]])


@breaks("append only", "but has committed 1")
def what_is_committed_is_replaced(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "apply", first=2)
    trace.write(2, 4, ["append", 1, [[1, 0, 0], [1, 1, 77]]])


@breaks("append only", "with the same entry")
def what_is_right_is_replaced(trace: TraceBuilder) -> None:
    trace.truncate_after(2, "durable", ticket=2)
    trace.write(2, 3, ["append", 1, [[1, 0, 0], [1, 1, 77]]])


@breaks("leader completeness")
def leads_without_what_is_committed(trace: TraceBuilder) -> None:
    trace.alter(2, "say", {"what": "VoteReply", "term": 2}, granted=True)
    trace.alter(2, "write", {"ticket": 1, "records": [["state", 2, 0]]}, records=[["state", 2, 3]])
    trace.role(3, "leader", 2, 3)


@breaks("state machine safety")
def applies_something_else(trace: TraceBuilder) -> None:
    trace.alter(1, "apply", {"first": 2}, entries=[[1, 78]])


@breaks("state machine safety")
def applies_twice(trace: TraceBuilder) -> None:
    trace.alter(1, "apply", {"first": 2}, first=1, entries=[[1, 0], [1, 77]])


@breaks("state machine safety")
def applies_early(trace: TraceBuilder) -> None:
    trace.alter(2, "apply", {"first": 1}, entries=[[1, 0], [1, 77]])


@breaks("state machine safety")
def goes_back(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "taken")
    trace.add(1, "load", last=1, term=1)


@breaks("commit")
def commits_on_one_disk(trace: TraceBuilder) -> None:
    trace.drop(2, "durable", ticket=2)
    trace.drop(2, "say", what="AppendReply", match=1)


@breaks("commit")
def commits_what_no_leader_did(trace: TraceBuilder) -> None:
    trace.alter(2, "commit", {"to": 1}, to=2)


@breaks("commit", "of term 1 as the leader of term 4")
def commits_an_old_term(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "apply", first=1)
    trace.write(1, 3, ["state", 4, 1])
    trace.add(1, "durable", ticket=3)
    trace.role(1, "leader", 4, 1)
    trace.add(1, "commit", to=1)


@breaks("monotone")
def commit_falls(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "apply", first=2)
    trace.add(1, "commit", to=1)


@breaks("monotone")
def term_falls(trace: TraceBuilder) -> None:
    trace.role(3, "follower", 1)


@breaks("monotone")
def does_not_take_a_later_term(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "taken")
    trace.add(1, "hear", term=3)
    trace.add(1, "take")


@breaks("recovery", "but starts with")
def forgets_an_entry(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"vote": 1}, terms=[[1, 1]])


@breaks("recovery")
def forgets_a_vote(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"term": 1}, vote=0)


@breaks("recovery")
def forgets_a_term(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"term": 1}, term=0, vote=0)


@breaks("recovery")
def remembers_what_never_was(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"vote": 1}, terms=[[1, 3]])


@breaks("recovery")
def snapshot_is_missing(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"vote": 1}, base=[2, 1], terms=[], configs=[[2, [1, 2, 3], []]])


@breaks("recovery", "knows only of")
def does_not_know_what_it_lost(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"vote": 1}, terms=[[1, 1]], lost=[1, 1])


@breaks("tickets")
def does_not_wait(trace: TraceBuilder) -> None:
    trace.alter(2, "say", {"what": "AppendReply", "match": 1}, after=3)


@breaks("tickets")
def durable_before_it_was_written(trace: TraceBuilder) -> None:
    trace.alter(3, "durable", {"ticket": 1}, ticket=2)


@breaks("members")
def goes_by_others(trace: TraceBuilder) -> None:
    trace.alter(3, "config", {}, voters=[3])


@breaks("members")
def changes_too_soon(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "write", ticket=2)
    trace.write(1, 3, ["append", 2, [[1, 2, 9, [1, 2], []]]])
    trace.add(1, "take")


@breaks("members")
def changes_too_much(trace: TraceBuilder) -> None:
    trace.truncate_after(1, "taken")
    trace.write(1, 4, ["append", 3, [[1, 2, 9, [1], []]]])


@breaks("reads")
def reads_the_past(trace: TraceBuilder) -> None:
    trace.alter(1, "read", {}, last=1)


@breaks("snapshots")
def covers_less(trace: TraceBuilder) -> None:
    trace.alter(1, "taken", {}, last=1)


@breaks("recovery", "which no member has committed")
def has_a_snapshot_of_the_future(trace: TraceBuilder) -> None:
    base: Row = {"base": [5, 1], "snapshot": [5, 1], "commit": 5}
    trace.alter(2, "life", {"vote": 1}, terms=[], configs=[[5, [1, 2, 3], []]], **base)


@breaks("recovery", "no longer knows that it lost")
def forgets_that_it_lost(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"vote": 1}, terms=[[1, 1]], lost=[1, 2])
    trace.truncate_after(2, "life", vote=1)
    trace.add(2, "life", term=1, vote=1, terms=[[1, 1]])


@breaks("recovery", "has lost the term or vote of term 1")
def forgets_a_vote_with_what_it_lost(trace: TraceBuilder) -> None:
    trace.alter(2, "life", {"vote": 1}, terms=[[1, 1]], lost=[1, 2], vote=0)


@breaks("tickets", "writes group 2")
def leaves_a_group_out(trace: TraceBuilder) -> None:
    trace.alter(3, "write", {}, ticket=2)


@breaks("monotone", "writes term 1")
def writes_an_earlier_term(trace: TraceBuilder) -> None:
    trace.write(3, 2, ["state", 1, 0])


@breaks("promises", "voted for 3 in term 2, now for 1")
def writes_another_vote(trace: TraceBuilder) -> None:
    trace.write(3, 2, ["state", 2, 1])


@breaks("promises", "leads term 1 without its own vote")
def leads_before_it_is_durable(trace: TraceBuilder) -> None:
    trace.drop(1, "durable", ticket=1)


@breaks("promises", "acknowledges entry 1 of term 1, but has one of term 0")
def acknowledges_what_it_has_not(trace: TraceBuilder) -> None:
    trace.alter(2, "write", {"ticket": 2}, records=[["append", 1, [[0, 0, 0]]]])


@breaks("log matching", "after one of term 2")
def terms_fall_along_a_log(trace: TraceBuilder) -> None:
    trace.write(3, 2, ["append", 1, [[2, 0, 0], [1, 1, 77]]])


@breaks("commit", "commits entry 5, but has")
def commits_what_it_has_not(trace: TraceBuilder) -> None:
    trace.alter(1, "commit", {"to": 2}, to=5)


@breaks("state machine safety", "commits entry 1 of term 0, not 1")
def commits_something_else(trace: TraceBuilder) -> None:
    trace.alter(2, "write", {"ticket": 2}, records=[["append", 1, [[0, 0, 0]]]])


@breaks("state machine safety", "loads a snapshot up to entry 2 of term 9")
def loads_something_else(trace: TraceBuilder) -> None:
    trace.add(3, "load", last=2, term=9)


RULES = {
    "election safety", "promises", "quorum", "log matching", "append only", "leader completeness",
    "state machine safety", "commit", "monotone", "recovery", "tickets", "members", "reads",
    "snapshots",
}  # fmt: skip


@pytest.mark.parametrize("name", MUTATIONS)
def test_mutated_trace_breaks_the_rule(name: str, tmp_path: Path) -> None:
    rule, words, spoil = MUTATIONS[name]
    trace = valid_trace()
    spoil(trace)
    found = check(trace, tmp_path)
    assert any(v.rule == rule and words in v.what for v in found.violations), found.violations
    for violation in found.violations:
        lines = Path(violation.file).read_text().splitlines()
        assert 1 <= violation.line <= len(lines)
        assert violation.what.startswith("member ")


def test_every_rule_has_a_mutation() -> None:
    assert {rule for rule, _, _ in MUTATIONS.values()} == RULES


# --- valid traces ---------------------------------------------------------------------------------


def test_unsynced_writes_may_survive_a_restart(tmp_path: Path) -> None:
    """A write in progress at a crash may be on the disk completely, partly, or not at all."""
    for terms in ([[1, 2]], [[1, 1]]):
        trace = valid_trace()
        trace.drop(2, "durable", ticket=3)
        trace.drop(2, "say", what="AppendReply", match=2)
        trace.alter(2, "life", {"vote": 1}, terms=terms)
        place = trace.find(2, "life", vote=1)
        trace.rows = [
            (node_id, row)
            for at, (node_id, row) in enumerate(trace.rows)
            if node_id != 1 or row.get("ticket") != 3 or at < place
        ]
        found = {violation.rule for violation in check(trace, tmp_path).violations}
        assert "recovery" not in found


def test_members_without_a_trace_are_trusted(tmp_path: Path) -> None:
    paths = valid_trace().save(tmp_path)
    assert check_traces([paths[0]]).violations == []
    assert check_traces([paths[1]]).violations == []
    assert check_traces([]).events == 0


def test_events_after_a_reboot_come_last(tmp_path: Path) -> None:
    """The machine's clock starts again at zero, but the events are later than all others."""
    trace = valid_trace()
    place = trace.find(2, "life", vote=1)
    for node_id, row in trace.rows[place:]:
        row["at"] -= trace.rows[place][1]["at"] - 1
        if row["event"] == "life":
            row.update(boot="later", wall=5000)
        elif node_id != 2:
            row["at"] += 1 << 40
    found = check(trace, tmp_path)
    assert [violation.rule for violation in found.violations] == []


def test_missing_and_reordered_lines_are_handled(tmp_path: Path) -> None:
    """The result is a report or an error about a line, whatever the order of the lines."""
    traced_cluster.run(tmp_path / "whole", 13)
    whole = {path: Path(path).read_bytes().splitlines(True) for path in
             traced_cluster.files(tmp_path / "whole")}  # fmt: skip
    rng, verdicts, refused = random.Random(1), 0, list[str]()
    for case in range(ci_or_full(ci=25, full=1000)):
        paths = []
        for number, lines in enumerate(whole.values()):
            some = lines[: rng.randrange(2, 400)]
            for _ in range(rng.choice((1, 2, 20))):
                one, other = rng.randrange(len(some)), rng.randrange(len(some))
                if rng.random() < 0.5:
                    some[one], some[other] = some[other], some[one]
                elif len(some) > 1:
                    del some[one]
            path = tmp_path / f"{case}-{number}.jsonl"
            path.write_bytes(b"".join(some))
            paths.append(str(path))
        try:
            verdicts += check_traces(paths).events > 0
        except UsageError as error:
            refused.append(str(error))
    assert all("is not a valid trace line" in why for why in refused)
    assert verdicts > 2
    shutil.rmtree(tmp_path / "whole")


# --- invalid files --------------------------------------------------------------------------------

GOOD = json.dumps({"at": 1, "event": "life", "member": 1, **START}).encode() + b"\n"


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"hello\n", "line 1 is not a valid trace line: it is not JSON"),
        (b"\xff\n", "line 1 is not a valid trace line"),
        (b"[1]\n", "it has no time"),
        (b'{"client": 1, "op": "write", "key": "x"}\n', "it has no time"),
        (b'{"at": true, "event": "life"}\n', "it has no time"),
        (b'{"at": 1, "event": "rest"}\n', "there is no event 'rest'"),
        (b'{"at": 1, "event": {}}\n', "there is no event {}"),
        (b'{"at": 1, "event": "durable", "ticket": 1}\n', "a trace begins with the start"),
        (GOOD.replace(b'"version": 1', b'"version": 2'), "it has version 2, but only 1 is"),
        (GOOD.replace(b'"terms": []', b'"terms": [1]'), "terms of life is [1]"),
        (GOOD + b"half\n" + b'{"at": 2, "event": "end"}\n', "line 2 is not a valid trace line"),
        (GOOD + b"half\nhalf\n", "line 2 is not a valid trace line"),
        (GOOD + b'{"at": 2, "event": "write", "ticket": 1, "records": [[]]}\n{}\n', "its records"),
        (
            GOOD + b'{"at": 2, "event": "write", "ticket": 1, "records": [["append", 1, [[1]]]]}\n'
            b'{"at": 2, "event": "end"}\n',
            "line 2",
        ),
        (b"[" * 100_000 + b"\n", "line 1 is not a valid trace line"),
    ],
)
def test_invalid_trace_file_is_refused(data: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "x.jsonl"
    path.write_bytes(data)
    with pytest.raises(UsageError) as found:
        check_traces([str(path)])
    assert why in str(found.value)
    assert str(path) in str(found.value)


def test_empty_trace_file_is_valid(tmp_path: Path) -> None:
    path = tmp_path / "x.jsonl"
    path.write_bytes(b"")
    assert check_traces([str(path)]) == TraceReport([], 0, 0, 0, 0, 0)
    with pytest.raises(NotFoundError):
        check_traces([str(path), str(tmp_path / "y")])


# --- the command ---------------------------------------------------------------------------------


def test_command_accepts_a_valid_trace(tmp_path: Path, call) -> None:
    paths = valid_trace().save(tmp_path)
    code, output, _ = call("--trace", *paths)
    assert code == 0
    assert output.startswith("all rules hold: ")
    assert "3 members, 4 lives, 1 elections, 2 entries" in output
    code, output, _ = call("--json", "--trace", *paths)
    assert code == 0
    result = json.loads(output)
    assert (result["verdict"], result["violations"], result["lives"]) == ("ok", [], 4)


@pytest.mark.parametrize("lines", [0, 1])
def test_trace_without_a_commit_is_undecided(tmp_path: Path, call, lines: int) -> None:
    paths = valid_trace().save(tmp_path)
    for path in map(Path, paths):
        path.write_text("".join(path.read_text().splitlines(keepends=True)[:lines]))
    code, output, _ = call("--trace", *paths)
    assert (code, "No entry was written and committed" in output) == (5, True)
    assert json.loads(call("--json", "--trace", *paths)[1])["verdict"] == "undecided"


def test_command_reports_violations(tmp_path: Path, call) -> None:
    trace = valid_trace()
    forgets_a_vote(trace)
    paths = trace.save(tmp_path)
    line = 1 + [row for node_id, row in trace.rows if node_id == 2].index(
        trace.rows[trace.find(2, "life", term=1)][1]
    )
    code, output, _ = call("--trace", *paths)
    assert code == 1
    assert output.startswith("a rule is broken: ")
    assert "  recovery: member 2 had term 1, vote 1" in output
    assert f"({paths[1]}, line {line})\n" in output
    code, output, _ = call("--trace", *paths, "--json")
    result = json.loads(output)
    assert (code, result["verdict"], result["error"]) == (1, "violation", None)
    one = result["violations"][0]
    assert (one["rule"], one["file"], one["line"]) == ("recovery", paths[1], line)


@pytest.mark.parametrize(
    ("arguments", "code", "why"),
    [
        (["--trace"], 2, "--trace"),
        (["--trace", "no.jsonl"], 3, "There is no trace no.jsonl."),
        (["--trace", "."], 2, ". cannot be read"),
        (["--trace", "x.jsonl"], 2, "x.jsonl, line 1 is not a valid trace line"),
        (["x.jsonl", "--trace", "x.jsonl"], 2, "cannot be combined"),
        (["--trace", "x.jsonl", "--model", "lock"], 2, "cannot be combined"),
        ([], 2, "--trace"),
        (["x.jsonl"], 2, "--model"),
    ],
)
def test_misuse_is_one_sentence(arguments, code, why, tmp_path, call) -> None:
    (tmp_path / "x.jsonl").write_text("hello\n")
    call.fails(code, why, *arguments)


def test_installed_command_checks_traces(tmp_path: Path) -> None:
    ran = engine("verify", "--trace", *valid_trace().save(tmp_path))
    assert (ran.code, ran.err) == (0, "")
    assert "--trace" in engine("verify", "--help").out
