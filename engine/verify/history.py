r"""Histories: what clients have requested and received, recorded in memory and as history files.

A history file has one JSON object a line, in any order, with these fields and no others::

    client    text or whole number; each client is a row of the visualization
    op        kind of the operation, from the model (`engine.verify.models`)
    key       text; keys are checked one by one
    args      list of the arguments
    call      nanoseconds of a clock that all clients share (CLOCK_MONOTONIC), before the request was sent
    return    the same clock, after the response was received; null if there was none
    result    the response; null if there was none
    outcome   "ok"; "fail": it definitely did not happen; "unknown": it may have, or may still

An example: a write, a read, and a client that was killed::

    {"client": 1, "op": "write", "key": "x", "args": ["a"], "call": 10, "return": 25, "result": null, "outcome": "ok"}
    {"client": 2, "op": "read", "key": "x", "args": [], "call": 12, "return": 31, "result": "a", "outcome": "ok"}
    {"client": 3, "op": "write", "key": "x", "args": ["b"], "call": 30, "return": null, "result": null, "outcome": "unknown"}

Values are texts, whole numbers, true, false and null; a result may be a list of them. A missing `return`
or `result` is null. Empty lines are ignored. This is version 1; unknown fields are
refused, so that a file of a later version cannot be misread.
"""  # noqa: E501

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn, TypeGuard

from engine.bounded_input import parse_json
from engine.errors import UsageError
from engine.kernels.history_parser import LineParser
from engine.record import Record

if TYPE_CHECKING:
    from engine.sansio import Nanos

__all__ = [
    "FIELDS", "LINE_BYTES_MAX", "OUTCOMES", "REQUIRED", "TIME_MAX", "History", "Operation",
    "OperationCheck", "check_row", "history_lines", "is_int", "operation_args", "parse_row",
    "read_history",
]  # fmt: skip

REQUIRED = ("client", "op", "key", "args", "call", "outcome")
"""Fields that each line of a history file must have."""
FIELDS = (*REQUIRED, "return", "result")
"""All fields that a line of a history file may have."""
OUTCOMES = ("ok", "fail", "unknown")
"""Allowed values of the field `outcome` in a history file."""
TIME_MAX = (1 << 63) - 1
"""Largest value that `call` and `return` may have in a history file, in nanoseconds."""
LINE_BYTES_MAX = 64 << 20
"""Maximum length of a line in a history file or a trace file, in bytes."""


class Operation(Record):
    """One operation of a client on a key.

    `kind` is its name in the model, such as "write". `argument` is its only argument, or a tuple if
    it has none or several. `called` and `returned` are nanoseconds of a clock that all clients
    share. If `returned` is None the outcome is unknown: the operation may have happened at any time
    after the call, or never, and `result` means nothing.
    """

    # The kernels rely on the order of the fields.
    client: int | str
    kind: str
    key: str
    argument: Any
    called: Nanos
    returned: Nanos | None = None
    result: Any = None

    @property
    def completed(self) -> bool:
        """Return whether the outcome is known."""
        return self.returned is not None


class History:
    """Recorder of the operations of clients, for a check of linearizability.

        history = History()
        history.call(time.monotonic_ns(), "ann", "write", "x", "a")
        ...  # send the request, and wait for its response
        history.finish(time.monotonic_ns(), "ann", None)

    End each `call` with `finish`, `abandon` or `fail` before the same client's next one. Then pass
    `operations()` to `check`, or write `lines()` to a file for `engine verify`. Threads that share
    a history need a lock around its methods.
    """

    def __init__(self) -> None:
        self._operations: list[Operation] = []
        self._open: dict[int | str, int] = {}
        self._failed: set[int] = set()

    def call(self, now: Nanos, client: int | str, kind: str, key: str, argument: Any = "") -> None:
        """Record that a client starts an operation. Call it before the request is sent."""
        assert client not in self._open, f"client {client} has an operation open"
        self._open[client] = len(self._operations)
        self._operations.append(Operation(client, kind, key, argument, now))

    def finish(self, now: Nanos, client: int | str, result: Any) -> None:
        """Record that the client's open operation returned this result."""
        index = self._open.pop(client)
        self._operations[index] = self._operations[index]._replace(returned=now, result=result)

    def abandon(self, client: int | str) -> None:
        """End the client's open operation with an unknown outcome, as after a timeout."""
        del self._open[client]

    def fail(self, client: int | str) -> None:
        """Remove the client's open operation: it did not happen and never will."""
        self._failed.add(self._open.pop(client))

    def operations(self) -> list[Operation]:
        """Return all operations except failed ones; open ones have an unknown outcome."""
        return [one for index, one in enumerate(self._operations) if index not in self._failed]

    def lines(self) -> Iterator[str]:
        """Return the history as JSON lines, as `engine verify` reads them."""
        return history_lines(self.operations())


OperationCheck = Callable[[Operation], str]
"""Function that returns the reason why an operation is invalid for a model, or "" if it is
valid."""


def read_history(
    source: Iterable[str | bytes], name: str, validate: OperationCheck | None = None
) -> list[Operation]:
    """Return the operations of a history file, except failed ones, in the order of the lines.

    Raises UsageError with the line number if a line is invalid, or if `validate` returns a problem.
    """
    operations = []
    parse = LineParser(Operation).parse
    for number, line in enumerate(source, 1):
        operation = parse(line)
        if operation is NotImplemented:
            operation = _parse_line(line, f"{name}, line {number}")
        if operation is None:
            continue
        if validate is not None and (problem := validate(operation)):
            raise UsageError(f"{name}, line {number}: {problem}.")
        operations.append(operation)
    return operations


def history_lines(operations: Iterable[Operation]) -> Iterator[str]:
    """Return a JSON line for each operation, including the line break; `read_history` reads them
    back."""
    for operation in operations:
        row = {
            "client": operation.client,
            "op": operation.kind,
            "key": operation.key,
            "args": operation_args(operation),
            "call": operation.called,
            "return": operation.returned,
            "result": operation.result if operation.completed else None,
            "outcome": "ok" if operation.completed else "unknown",
        }
        yield json.dumps(row, ensure_ascii=False) + "\n"


def operation_args(operation: Operation) -> list[Any]:
    """Return the operation's arguments as a list, as in the field `args` of a history file."""
    argument = operation.argument
    return list(argument) if isinstance(argument, tuple) else [argument]


def _parse_line(line: str | bytes, position: str) -> Operation | None:
    """Parse a line that the fast compiled parser has declined. Return None for an empty line or a
    failed operation, and raise UsageError for an invalid one."""
    if (row := parse_row(line, position)) is None:
        return None
    check_row(row, position)
    if row["outcome"] == "fail":
        return None
    returned, result = None, None
    if row["outcome"] == "ok":
        returned, result = row["return"], row.get("result")
        result = tuple(result) if isinstance(result, list) else result
    args = row["args"]
    argument = args[0] if len(args) == 1 else tuple(args)
    return Operation(row["client"], row["op"], row["key"], argument, row["call"], returned, result)


def parse_row(line: str | bytes, position: str) -> dict[str, Any] | None:
    """Return the JSON object in a line, or None for an empty line. Anything else raises UsageError,
    whose message begins with `position`."""
    try:
        text = (line.decode() if isinstance(line, bytes) else line).lstrip("\N{BYTE ORDER MARK}")
        if not text.strip():
            return None
        row = parse_json(text, parse_constant=_reject_constant)
    except UnicodeDecodeError:
        raise UsageError(f"{position} is not UTF-8; save the file as UTF-8.") from None
    except ValueError as error:
        raise UsageError(f"{position} is not a JSON object: {error}.") from None
    if not isinstance(row, dict):
        raise UsageError(f"{position} is {_format_json(row)}, not a JSON object.")
    return row


def check_row(row: dict[str, Any], position: str, *, any_values: bool = False) -> None:
    """Raise UsageError unless `row`, a line of a history file as `parse_row` returns it, is a valid
    operation.

    The message begins with `position`. With `any_values`, the arguments and the result may be any
    JSON values.
    """
    if any_values:
        row = {**row, "result": None} | ({"args": []} if type(row.get("args")) is list else {})
    if problem := _line_problem(row):
        raise UsageError(f"{position}: {problem}.")


def _line_problem(row: dict[str, Any]) -> str:
    """Return why a line is invalid, or ""."""
    missing = [field for field in REQUIRED if field not in row]
    if missing:
        return f"{', '.join(missing)} is missing"
    unknown = [field for field in row if field not in FIELDS]
    if unknown:
        return f"there is no field {_format_json(unknown[0])}; there is {', '.join(FIELDS)}"
    if row["outcome"] not in OUTCOMES:
        return f"outcome is {_format_json(row['outcome'])}, not one of {', '.join(OUTCOMES)}"
    client, result, returned = row["client"], row.get("result"), row.get("return")
    ok, nanoseconds = row["outcome"] == "ok", "whole number of nanoseconds"
    checks = (
        ("client", isinstance(client, str) or is_int(client), "text or whole number"),
        ("op", isinstance(row["op"], str), "text"),
        ("key", isinstance(row["key"], str), "text"),
        ("args", _is_value_list(row["args"]), "list of values"),
        ("call", _is_time(row["call"]), nanoseconds),
        ("return", _is_time(returned) or (returned is None and not ok), nanoseconds),
        ("result", _is_value(result) or _is_value_list(result), "value or list of values"),
    )
    for field, is_valid, expected in checks:
        if not is_valid:
            return f"{field} is {_format_json(row.get(field))}, not a {expected}"
    if ok and returned < row["call"]:
        return f"it returned at {returned}, before its call at {row['call']}"
    return ""


def is_int(value: object) -> TypeGuard[int]:
    """Return whether the value is an `int` and not a `bool`."""
    return isinstance(value, int) and not isinstance(value, bool)


def _is_time(value: object) -> bool:
    return is_int(value) and -TIME_MAX <= value <= TIME_MAX


def _is_value(value: object) -> bool:
    return value is None or isinstance(value, str | int)


def _is_value_list(value: object) -> bool:
    return isinstance(value, list) and all(map(_is_value, value))


def _reject_constant(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


def _format_json(value: object) -> str:
    """Return a value as JSON for a message, shortened if it is long."""
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 60 else text[:57] + "…"
