"""JSON format of transactions for `engine kv txn`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

from engine.bounded_input import parse_json
from engine.errors import UsageError
from engine.kv import commands
from engine.kv.client.json_bytes import bytes_from_json, bytes_to_json
from engine.kv.client.response_errors import RESPONSE_TOO_LARGE
from engine.kv.commands import EQUAL, GREATER, LESS, NOT_EQUAL, Command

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
_OPERATION_FORM = (
    'An operation is a list of strings: "put" or "append" with KEY and VALUE, "get" or "delete" '
    'with KEY, or "range" with START and END.'
)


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


def _parse_row(name: str, position: int, row: Any, parse: Any) -> Command:
    try:
        if not isinstance(row, list):
            raise TypeError(row)
        command: Command = parse(*row)
        return command
    except (TypeError, ValueError, KeyError):
        raise UsageError(
            f'Number {position} of "{name}" is invalid: {json.dumps(row)[:200]}. '
            f"{_COMPARE_FORM if name == 'if' else _OPERATION_FORM}"
        ) from None


def _encode_text(text: Any) -> bytes:
    if not isinstance(text, str):
        return bytes_from_json(text)
    return text.encode("utf-8", "surrogateescape")


def _parse_compare(key: Any, target: str, operator: str, operand: Any) -> Command:
    value: bytes | int | None
    if target == "value":
        if operand is None and operator not in ("=", "!="):
            raise ValueError(operator)
        value = None if operand is None else _encode_text(operand)
    elif type(operand) is int:
        if not 0 <= operand <= commands.INTEGER_MAX:
            raise ValueError(operand)
        value = operand
    else:
        raise TypeError(operand)
    return commands.compare(_encode_text(key), TARGETS[target], OPERATORS[operator], value)


def _parse_operation(op: str, *arguments: Any) -> Command:
    argument_count, build = _OPERATIONS[op]
    if len(arguments) != argument_count:
        raise ValueError(op)
    return build(*[_encode_text(argument) for argument in arguments])


_OPERATIONS: dict[str, tuple[int, Callable[..., Command]]] = {
    "put": (2, commands.put),
    "append": (2, commands.append),
    "range": (2, commands.key_range),
    "get": (1, commands.get),
    "delete": (1, commands.delete),
}
"""Number of arguments and builder of each operation."""
_PARSERS = {"if": _parse_compare, "then": _parse_operation, "else": _parse_operation}
"""Parser of the rows in each field of a transaction."""


def format_answers(operations: Sequence[Command], answers: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Return the answers to operations in the form that is printed as JSON."""
    pairs = zip(operations, answers, strict=True)
    return [_format_answer(operation[0], answer) for operation, answer in pairs]


def _format_answer(op: int, answer: tuple[Any, ...]) -> Any:
    code, *rest = answer
    if code == commands.TOO_LARGE:  # null would mean that the key does not exist
        return {"error": f"{RESPONSE_TOO_LARGE.capitalize()}."}
    if code != commands.OK:
        return None
    if op == commands.GET:
        exact = bytes_to_json(rest[1])
        return {"value": _decode_text(rest[1]), "exact_value": exact, "version": rest[4]}
    if op == commands.RANGE:
        values = {_decode_text(row[0]): _decode_text(row[1]) for row in rest[3]}
        rows = [{"key": bytes_to_json(row[0]), "value": bytes_to_json(row[1])} for row in rest[3]]
        return {"keys": values, "rows": rows, "more": rest[1]}
    if op == commands.DELETE:
        return {"deleted": rest[1]}
    return {"version": rest[1]}


def _decode_text(data: bytes) -> str:
    """Return data as text for people; different data may give the same text."""
    return data.decode("utf-8", "backslashreplace")
