"""JSON format of transactions for `engine kv txn`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from engine.bounded_input import parse_json
from engine.errors import UsageError
from engine.kv import commands
from engine.kv.client.json_bytes import bytes_from_json, bytes_to_json, value_to_json
from engine.kv.client.kinds import NoValue
from engine.kv.client.response_errors import RESPONSE_TOO_LARGE
from engine.kv.commands import EQUAL, GREATER, LESS, NOT_EQUAL, Answer, Command
from engine.kv.containers import KIND_NAMES
from engine.kv.validation import TXN_OPERATIONS, WRITES, well_formed_command

TARGETS = {
    "value": commands.VALUE,
    "version": commands.VERSION,
    "create": commands.CREATE,
    "mod": commands.MOD,
    "lease": commands.LEASE,
}
OPERATORS = {"=": EQUAL, "!=": NOT_EQUAL, "<": LESS, ">": GREATER}
_COMPARE_FORM = (
    'A compare is [KEY, "value", "=", TEXT] or [KEY, "version", "<", NUMBER]; the targets are '
    f"{', '.join(TARGETS)}."
)
_OPERATIONS = {
    row.name: row
    for row in commands.OPERATIONS.values()
    if row.in_txn and row.code != commands.DELETE_RANGE
}
_LEFT_OUT = ("lease", "limit", "flags")
"""Arguments of operations that the JSON form of a transaction omits. They always come last, and are
filled in with 0."""


def parse_txn(text: str) -> tuple[list[Command], list[Command], list[Command]]:
    """Parse a transaction into (compares, then, else). Raises UsageError with the position of the
    mistake."""
    try:
        document = parse_json(text)
    except ValueError as error:
        raise UsageError(f"The transaction is not valid JSON: {error}.") from None
    if not isinstance(document, dict) or not document.keys() <= _PARSERS.keys():
        raise UsageError('The transaction must be an object with "if", "then" and "else".')
    parts = []
    for name, parse_row in _PARSERS.items():
        rows = document.get(name, [])
        if not isinstance(rows, list):
            raise UsageError(f'"{name}" of the transaction must be a list.')
        parts.append([_parse_row(name, at, row, parse_row) for at, row in enumerate(rows, 1)])
    return parts[0], parts[1], parts[2]


def _parse_row(name: str, position: int, row: object, parse: Callable[..., Command]) -> Command:
    try:
        if not isinstance(row, list):
            raise TypeError(row)
        return parse(*row)
    except TypeError, ValueError, KeyError:
        raise UsageError(
            f'Number {position} of "{name}" is invalid: {json.dumps(row)[:200]}. '
            f"{_COMPARE_FORM if name == 'if' else _describe_operations()}"
        ) from None


def _describe_operations() -> str:
    forms = []
    for name, operation in _OPERATIONS.items():
        given = [one.upper() for one in operation.arguments.split() if one not in _LEFT_OUT]
        forms.append(f'["{name}", {", ".join(given)}]')
    return f"An operation is one of {', '.join(forms)}."


def _parse_argument(value: object) -> bytes | int | None:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    return value if value is None or type(value) is int else bytes_from_json(value)


def _parse_compare(key: object, target: str, operator: str, operand: object) -> Command:
    compare = _parse_argument(key), TARGETS[target], OPERATORS[operator], _parse_argument(operand)
    if not well_formed_command(commands.txn([compare], ()), WRITES):
        raise ValueError(compare)
    return compare


def _parse_operation(name: str, *given: object) -> Command:
    operation = _OPERATIONS[name]
    zeros = [0 for argument in operation.arguments.split() if argument in _LEFT_OUT]
    command = operation.code, *map(_parse_argument, given), *zeros
    if None in given or not well_formed_command(command, TXN_OPERATIONS):
        raise ValueError(command)
    return command


_PARSERS: dict[str, Callable[..., Command]] = {
    "if": _parse_compare,
    "then": _parse_operation,
    "else": _parse_operation,
}
"""Function that parses one item of the lists "if", "then" and "else" in the JSON of a
transaction."""


def format_answers(operations: Sequence[Command], answers: Sequence[Answer]) -> list[object]:
    """Convert the `answers` to a transaction's `operations` into the objects that `engine kv txn`
    prints as JSON."""
    pairs = zip(operations, answers, strict=True)
    return [_format_answer(operation[0], answer) for operation, answer in pairs]


def _format_answer(op: int, answer: Answer) -> dict[str, object] | None:
    code, *rest = answer
    if code == commands.TOO_LARGE:  # null would mean that the key does not exist
        return {"error": f"{RESPONSE_TOO_LARGE.capitalize()}."}
    if code == commands.WRONG_KIND:
        return {"value": None, "kind": KIND_NAMES[rest[1]]}
    if code != commands.OK:
        return None
    if op == commands.GET:
        exact = bytes_to_json(rest[1])
        return {"value": _decode_text(rest[1]), "exact_value": exact, "version": rest[4]}
    if op == commands.RANGE:
        values = {
            _decode_text(key): None if type(value) is NoValue else _decode_text(value)
            for key, value, *_ in rest[3]
        }
        rows = [{"key": bytes_to_json(row[0]), **value_to_json(row[1])} for row in rest[3]]
        return {"keys": values, "rows": rows, "more": rest[1]}
    return dict(zip(commands.OPERATIONS[op].answer.split()[:1], rest[1:], strict=False))


def _decode_text(data: bytes) -> str:
    """Decode bytes for display, with invalid UTF-8 escaped. Different bytes may give the same
    text."""
    return data.decode("utf-8", "backslashreplace")
