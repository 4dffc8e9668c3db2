"""History files: a written history is read back, and errors name the line."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from verify.oracles import random_history

from engine.errors import UsageError
from engine.verify import history
from engine.verify.history import History, Operation, history_lines, read_history
from engine.verify.models import MODELS

LINE = {"client": 1, "op": "write", "key": "x", "args": ["a"], "call": 10, "return": 25}
LINE |= {"result": None, "outcome": "ok"}


def test_docstring_example_is_parsed() -> None:
    example = [line for line in str(history.__doc__).splitlines() if line.startswith("    {")]
    assert read_history(example, "the example") == [
        Operation(1, "write", "x", "a", 10, 25, None),
        Operation(2, "read", "x", (), 12, 31, "a"),
        Operation(3, "write", "x", "b", 30, None, None),
    ]


@pytest.mark.parametrize("name", MODELS)
def test_written_history_is_read_back(name: str) -> None:
    for seed in range(50):
        operations = random_history(random.Random(seed), name, 20, 4)
        assert read_history(history_lines(operations), "a file", MODELS[name].problem) == operations


@pytest.mark.parametrize(
    ("argument", "result"),
    [("", ""), ((), None), ("é\u2028\ud800", "</script>"), ((1, None), ("a", 3)), (-5, True)],
)
def test_values_survive_a_round_trip(argument: Any, result: Any) -> None:
    operation = Operation("me", "op", "k\n", argument, 1 << 60, (1 << 60) + 1, result)
    assert read_history(history_lines([operation]), "a file") == [operation]


def test_failed_operations_are_not_written() -> None:
    history = History()
    history.call(1, 1, "write", "k", "a")
    history.call(2, 2, "write", "k", "b")
    history.call(3, 3, "write", "k", "c")
    history.finish(4, 1, None)
    history.fail(2)
    history.abandon(3)
    history.call(5, 2, "read", "k", ())
    found = read_history(history.lines(), "a file")
    assert found == history.operations()
    assert [o.argument for o in found] == ["a", "c", ()]
    assert [o.returned for o in found] == [4, None, None]


def test_failed_and_empty_lines_are_skipped() -> None:
    rows = [LINE | {"outcome": "fail"}, LINE | {"outcome": "unknown", "result": 7}, LINE]
    source = [json.dumps(row).encode() + b"\r\n" for row in rows]
    found = read_history([source[0], b"\n", *source[1:], b"  "], "a file")
    assert found == [Operation(1, "write", "x", "a", 10), Operation(1, "write", "x", "a", 10, 25)]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"client": 1.5}, "client is 1.5, not a text or whole number"),
        ({"client": True}, "client is true"),
        ({"op": 7}, "op is 7"),
        ({"key": None}, "key is null"),
        ({"args": "a"}, 'args is "a", not a list of values'),
        ({"args": [["a"]]}, "args is"),
        ({"call": "10"}, 'call is "10", not a whole number of nanoseconds'),
        ({"call": 1 << 63}, "call is"),
        ({"return": None}, "return is null"),
        ({"return": 9}, "it returned at 9, before its call at 10"),
        ({"result": {}}, "result is {}"),
        ({"result": 1.5}, "result is 1.5"),
        ({"outcome": "maybe"}, "outcome is"),
        ({"outcome": []}, "outcome is"),
        ({"time": 7}, 'there is no field "time"'),
        ({"key": ["long" * 100]}, "…"),
    ],
)
def test_invalid_field_is_reported_with_its_line(change: dict[str, Any], reason: str) -> None:
    with pytest.raises(UsageError) as caught:
        read_history([json.dumps(LINE), json.dumps(LINE | change)], "h.jsonl")
    assert str(caught.value).startswith("h.jsonl, line 2")
    assert reason in str(caught.value)
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"{", "is not a JSON object"),
        (b"[1]", "is [1], not a JSON object"),
        (b"\xff", "UTF-8"),
        (b'{"client": NaN}', "NaN is not JSON"),
        (b"{}", "client, op, key, args, call, outcome is missing"),
        (b"[" * 100_000, "is not a JSON object"),
    ],
)
def test_line_without_a_json_object_is_refused(line: bytes, reason: str) -> None:
    with pytest.raises(UsageError) as caught:
        read_history([line], "h.jsonl")
    assert str(caught.value).startswith("h.jsonl, line 1")
    assert reason in str(caught.value)


@pytest.mark.parametrize(
    ("model", "kind", "args", "result", "reason"),
    [
        ("register", "push", [], None, "this model has no 'push'; it has read, get, write"),
        ("register", "write", [], None, "write takes 1 arguments, not 0"),
        ("register", "write", [True], None, "write of True"),
        ("register", "read", ["a"], None, "read takes 0 arguments, not 1"),
        ("register", "read", [], True, "the result of read is True"),
        ("register", "cas", ["a"], True, "cas takes 2"),
        ("register", "cas", ["a", "b"], "yes", "the result of cas is 'yes'"),
        ("append", "append", [3], None, "append of 3"),
        ("append", "get", [], 3, "the result of get is 3"),
        ("append", "read", [], "", "has no 'read'"),
        ("versioned", "put", ["a"], "ok", "put takes 2"),
        ("versioned", "put", ["a", "b"], "ok", "a put names a version"),
        ("versioned", "put", ["a", -1], "ok", "a put names a version"),
        ("versioned", "put", ["a", 1], "fine", "the result of put is 'fine'"),
        ("versioned", "get", [], ["a", 0], "the result of get is ('a', 0)"),
        ("versioned", "get", [], "a", "the result of get is 'a'"),
        ("versioned", "append", ["a"], None, "has no 'append'"),
        ("lock", "acquire", ["a", "b"], True, "acquire takes 1"),
        ("lock", "acquire", [], None, "the result of acquire is None"),
        ("lock", "lock", [], True, "has no 'lock'"),
    ],
)
def test_operation_invalid_for_the_model_is_refused(
    model: str, kind: str, args: list[Any], result: Any, reason: str
) -> None:
    line = json.dumps(LINE | {"op": kind, "args": args, "result": result})
    with pytest.raises(UsageError) as caught:
        read_history([line], "h.jsonl", MODELS[model].problem)
    assert str(caught.value).startswith("h.jsonl, line 1: ")
    assert reason in str(caught.value)
