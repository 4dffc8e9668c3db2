"""JSON format of transactions: valid and invalid input, and the printed answers."""

from __future__ import annotations

import json
from typing import Any

import pytest
from kv.machine_requests import apply

from engine.errors import UsageError
from engine.kv import commands as c
from engine.kv.client.txn_json import format_answers, parse_txn
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.validation import well_formed_write

LARGE = 1 << 63


def test_complete_transaction_is_parsed() -> None:
    text = json.dumps(
        {
            "if": [
                ["k", "value", "=", "v"],
                ["k", "value", "!=", None],
                ["k", "version", "<", 3],
                ["k", "create", ">", 0],
                ["k", "mod", "=", 7],
                ["k", "lease", "!=", 0],
            ],
            "then": [["put", "a", "1"], ["append", "b", "é"], ["delete", "c"]],
            "else": [["get", "k"], ["range", "a", ""]],
        }
    )
    compares, then, otherwise = parse_txn(text)
    assert compares == [
        (b"k", c.VALUE, c.EQUAL, b"v"),
        (b"k", c.VALUE, c.NOT_EQUAL, None),
        (b"k", c.VERSION, c.LESS, 3),
        (b"k", c.CREATE, c.GREATER, 0),
        (b"k", c.MOD, c.EQUAL, 7),
        (b"k", c.LEASE, c.NOT_EQUAL, 0),
    ]
    assert then == [c.put(b"a", b"1"), c.append(b"b", "é".encode()), c.delete(b"c")]
    assert otherwise == [c.get(b"k"), c.key_range(b"a", b"")]


@pytest.mark.parametrize("text", ["{}", '{"if": []}', '{"then": [], "else": []}'])
def test_parts_may_be_missing(text: str) -> None:
    assert parse_txn(text) == ([], [], [])


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("", "is not valid JSON"),
        ("{", "is not valid JSON"),
        ("[]", "must be an object with"),
        ("null", "must be an object with"),
        ('{"iff": []}', "must be an object with"),
        ('{"if": {}}', '"if" of the transaction must be a list'),
        ('{"then": "put"}', '"then" of the transaction must be a list'),
    ],
)
def test_invalid_json_is_refused(text: str, word: str) -> None:
    with pytest.raises(UsageError, match=word):
        parse_txn(text)


@pytest.mark.parametrize(
    "row",
    [
        [],
        3,
        None,
        ["k", "value", "="],
        ["k", "value", "=", "v", "w"],
        ["k", "value", "=", 3],
        ["k", "value", "<", None],
        ["k", "value", "==", "v"],
        ["k", "weight", "=", 3],
        ["k", "version", "=", "3"],
        ["k", "version", "=", 1.5],
        ["k", "version", "=", True],
        ["k", "version", "=", None],
        ["k", "version", "=", -1],
        ["k", "version", "=", LARGE],
        [3, "value", "=", "v"],
        ["\ud800", "value", "=", "v"],
        ["k", [], "=", "v"],
    ],
)
def test_invalid_compares_are_refused(row: Any) -> None:
    with pytest.raises(UsageError, match='Number 2 of "if" is invalid'):
        parse_txn(json.dumps({"if": [["k", "value", "=", "v"], row]}))


@pytest.mark.parametrize(
    "row",
    [
        [],
        ["put", "k"],
        ["put", "k", "v", "w"],
        ["put", "k", 3],
        ["put", 3, "v"],
        ["get"],
        ["get", "k", "l"],
        ["delete", None],
        ["cas", "k", "v"],
        ["range", "a"],
        [["put"], "k", "v"],
    ],
)
@pytest.mark.parametrize("name", ["then", "else"])
def test_invalid_operations_are_refused(row: Any, name: str) -> None:
    with pytest.raises(UsageError, match=f'Number 1 of "{name}" is invalid'):
        parse_txn(json.dumps({name: [row]}))


@pytest.mark.parametrize("target", ["value", "version", "create", "mod", "lease"])
@pytest.mark.parametrize("operator", ["=", "!=", "<", ">"])
def test_parsed_compares_are_well_formed(target: str, operator: str) -> None:
    """The store does not answer malformed requests, so the client would wait in vain."""
    for operand in ("v", None, 0, 5, LARGE - 1, LARGE, -1):
        row = ["k", target, operator, operand]
        try:
            compares, then, otherwise = parse_txn(json.dumps({"if": [row], "then": [["get", "k"]]}))
        except UsageError:
            continue
        command = c.txn(compares, then, otherwise)
        assert well_formed_write((1, (b"", 1, *command))), row


def test_answers() -> None:
    """The answers come from a real state machine."""
    machine = KvStateMachine()
    rows = [["put", "a", "1"], ["append", "b", "2"], ["delete", "none"], ["get", "z"]]
    assert execute(machine, rows) == [{"version": 1}, {"version": 1}, {"deleted": 0}, None]
    rows = [["get", "a"], ["range", "a", "c"], ["delete", "a"], ["append", "b", "3"]]
    found = [{"key": "a", "value": "1"}, {"key": "b", "value": "2"}]
    assert execute(machine, rows) == [
        {"value": "1", "exact_value": "1", "version": 1},
        {"keys": {"a": "1", "b": "2"}, "rows": found, "more": False},
        {"deleted": 1},
        {"version": 2},
    ]


def execute(machine: KvStateMachine, rows: list[Any]) -> list[Any]:
    _, then, _ = parse_txn(json.dumps({"then": rows}))
    ((_, _, succeeded, answers),) = apply(machine, c.txn((), then))
    assert succeeded
    return format_answers(then, answers)


def test_values_that_are_no_text() -> None:
    machine = KvStateMachine()
    apply(machine, c.put(b"k", b"\xff"))
    expected = {"value": "\\xff", "exact_value": {"base64": "/w=="}, "version": 1}
    assert execute(machine, [["get", "k"]]) == [expected]


def test_range_tells_a_byte_from_its_escape() -> None:
    machine, byte, text = KvStateMachine(), {"base64": "/w=="}, "\\xff"
    execute(machine, [["put", byte, text], ["put", text, byte]])
    (answer,) = execute(machine, [["range", "", ""]])
    assert answer["keys"] == {text: text}
    assert answer["rows"] == [{"key": text, "value": byte}, {"key": byte, "value": text}]


def test_value_that_does_not_fit_differs_from_a_missing_key() -> None:
    machine = KvStateMachine()
    execute(machine, [["put", "k", "v" * 600_000]])
    first, second, missing = execute(machine, [["get", "k"], ["get", "k"], ["get", "missing"]])
    assert (first["version"], missing) == (1, None)
    assert "too large" in second["error"]
