"""Containers in the I/O-free parts of the clients: pages, kinds, and lines of an export."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
from kv.effects import GROUPS, SAMPLES, effects, numbered_rows, sample, write_rows
from kv.machine_requests import read, run_request
from kv.state.test_effects import apply, machine  # noqa: F401

from engine.errors import UsageError
from engine.kv import commands as c
from engine.kv.client import KeyValue, key_records, operations
from engine.kv.client.consumer_groups import owned_rows
from engine.kv.client.key_records import format_records, parse_records
from engine.kv.client.members import page_of, read_members
from engine.kv.client.reads import Attempt
from engine.kv.containers import LIST, STREAM
from engine.kv.state.state_machine import KvStateMachine


@pytest.fixture
def queue(machine: KvStateMachine, monkeypatch: pytest.MonkeyPatch) -> KvStateMachine:  # noqa: F811
    """Return a machine with the list `q`, which takes three pages."""
    monkeypatch.setattr(c, "ROWS_MAX", 10)
    apply(machine, effects(write_rows(b"q", 2, {row: row for row in numbered_rows(25)}, LIST)))
    return machine


def run(state: KvStateMachine, between: Callable[[int], Any], *, consistent: bool = True) -> Any:
    """Read the members of `q`, and apply the command that `between` returns after each request."""
    steps, results = read_members("q", local=False, consistent=consistent), None
    for number in count():
        try:
            step = steps.send(results)
        except StopIteration as stop:
            return stop.value
        results = None if isinstance(step, Attempt) else [run_request(state, *step)]
        if command := between(number):
            apply(state, command)
    raise AssertionError


def pop_and_push(number: int) -> Any:
    new = b"%06d" % (25 + number)
    return effects(write_rows(b"q", 2, {b"%06d" % number: None, new: new}, LIST))


def test_read_starts_again_after_a_change(queue: KvStateMachine) -> None:
    found = run(queue, lambda number: number == 1 and pop_and_push(0))
    assert found == list(numbered_rows(26))[1:]


def test_busy_queue_is_read_without_gaps_on_request(queue: KvStateMachine) -> None:
    numbers = list(map(int, run(queue, pop_and_push, consistent=False)))
    assert len(numbers) >= 25
    assert numbers == list(range(numbers[0], numbers[-1] + 1))


def test_pages_of_different_containers_are_never_joined(queue: KvStateMachine) -> None:
    def replace(number: int) -> Any:
        return effects(write_rows(b"q", 3 + number, numbered_rows(25, b"%d" % number)))

    assert len(set(run(queue, replace, consistent=False).values())) == 1


def test_key_that_is_deleted_between_pages_does_not_exist(queue: KvStateMachine) -> None:
    assert run(queue, lambda number: number == 1 and c.delete(b"q")) is None


def test_rows_keep_their_six_fields(queue: KvStateMachine) -> None:
    apply(queue, c.put(b"s", b""))
    request = operations.page("q", "")
    container, string = request.decode(read(queue, request.command)[0], 1).found
    assert (container, container.kind) == (KeyValue(b"q", b"", 2, 2, 1, 0), "list")
    assert copy.deepcopy(container)._replace(key=b"other").kind == "list"
    assert "value=<list>" in repr(container)
    assert string.kind == "string"
    assert (
        repr(string) == "KeyValue(key=b's', value=b'', created=3, modified=3, version=1, lease=0)"
    )
    with pytest.raises(UsageError, match="A list has no value"):
        operations.put("copy", container.value)


# --- exports --------------------------------------------------------------------------------------


def parse(*records: Any) -> list[key_records.KeyRecord]:
    return [record for _, record in parse_records(map(json.dumps, records), "in")]


@pytest.mark.parametrize("kind", SAMPLES)
def test_lines_keep_members_and_expiry(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [sample("a", kind), sample("b", kind, ttl=2.5), sample("c", kind, expires_at_ms=77)]
    lines += [sample("d", kind, **GROUPS)] * (kind == "stream")
    records = parse(*lines)
    assert list(map(json.loads, format_records(records).splitlines())) == lines
    monkeypatch.setattr(key_records, "PART_ROWS", 1)
    parts = list(map(json.loads, format_records(records).splitlines()))
    assert parse(*parts) == records
    for lost in range(len(parts)):
        with pytest.raises(UsageError, match=r"part \d+ of \d+ of the key '.' is missing"):
            parse(*parts[:lost], *parts[lost + 1 :])


def test_groups_are_read_only_on_request(machine: KvStateMachine) -> None:  # noqa: F811
    """Clients of 0.3 would take their rows for entries."""
    plain, grouped = (
        one.rows for one in parse(*[sample("q", "stream", **g) for g in ({}, GROUPS)])
    )
    apply(machine, effects(write_rows(b"q", 2, grouped | owned_rows(grouped), STREAM)))
    assert list(read(machine, (c.MEMBERS, b"q", b"", 0))[0][-2]) == list(plain)
    assert run_request(machine, page_of(b"q", b"")).rows == grouped
    assert [name for name, _ in run(machine, lambda _: None)] == ["1-0", "7-0"]


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"key": "k", "kind": "hash", "value": None}, "`engine kv export` writes them"),
        ({"key": "k", "kind": [], "members": []}, '"kind" must be one of hash, list'),
        (sample("k", "set", members=[]), "must have a member"),
        (sample("k", "set", member=[]), "unknown field 'member'"),
        (sample("k", "list", members=["a", 1]), "member 2 of the list must be a string"),
        (sample("k", "hash", members=["ab"]), r"must be \[FIELD, VALUE\]"),
        (sample("k", "zset", members=[["a", float("nan")]]), "SCORE"),
        (sample("k", "zset", members=[["a", 10**400]]), "SCORE"),
        (sample("k", "zset", members=[["a", "1"]]), "SCORE"),
        (sample("k", "stream", stream=None), '"stream" must be an object'),
        (sample("k", "stream", members=[["8-0", ["f", "v"]]]), 'to "last_id"'),
        (sample("k", "stream", members=[["1-" + "9" * 20, ["f", "v"]]]), "member 1"),
        (sample("k", "stream", members=[["1-0", ["f"]]]), "member 1"),
        (sample("k", "set", groups=[]), 'only a stream has "groups"'),
        (sample("k", "stream", groups=[["g", "1-0"]]), r'"groups" must be a list of \[GROUP, ID'),
        (sample("k", "stream", pending=[["g", "1-0", "a", -1, 1]]), '"pending" must be'),
        (sample("k", "stream", **{**GROUPS, "groups": []}), "lacks 'g', which has a consumer"),
        (sample("k", "stream", **{**GROUPS, "consumers": []}), "lacks 'a' of the group 'g'"),
        (sample("k", "set", expires_at_ms=1.5), "Unix time"),
        (sample("k", "set", lease=4), "would become permanent"),
        (sample("k", "set", parts="2"), '"parts" must be a whole number'),
    ],
)
def test_bad_container_is_named(record: Any, message: str) -> None:
    with pytest.raises(UsageError, match=f"in, line 1: .*{message}"):
        parse(record)
