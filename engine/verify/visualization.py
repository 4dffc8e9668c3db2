"""HTML visualization of a history that is not linearizable: one page without external resources.

It has a row for each client, a box for each operation from its call to its return, and the longest
legal order, numbered; the operations that would have to come next and cannot are red. The page's
script (`static/history.js`) draws it from the data that are made here.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from engine.kernels.histories import NO_ARGUMENT
from engine.record import Record
from engine.verify.history import Operation, operation_args
from engine.verify.line_index import LineIndex
from engine.verify.linearizable import NOT_LINEARIZABLE, KeyResult, Model, blocked_operations

VALUE_CHARS_MAX = 60
"""Maximum length of a displayed value; longer ones are cut in the middle."""


class FaultPeriod(Record):
    """A fault of some nodes, from `start` to `end` of the history's clock."""

    label: str
    description: str
    nodes: Sequence[str]
    start: int
    end: int


class Circumstances(Record):
    """The nodes and faults of a fault test, which the HTML page draws above the operations.

    `stories` maps each key to a sentence about its violation, followed by one line for each
    relevant event.
    """

    nodes: Sequence[str]
    faults: Sequence[FaultPeriod]
    stories: Mapping[str, Sequence[str]]


NO_CIRCUMSTANCES = Circumstances((), (), {})


def render_page(
    results: Iterable[KeyResult],
    model: Model,
    name: str,
    circumstances: Circumstances = NO_CIRCUMSTANCES,
    lines: LineIndex | None = None,
) -> str:
    """Return an HTML page that shows the keys in `results` that are not linearizable. `name` is the
    name of the history, for the title. `lines` must have the same operation objects as
    `results`."""
    import html

    from engine.static_files import fill, read_static

    violations = [result for result in results if result.verdict == NOT_LINEARIZABLE]
    lines = lines or LineIndex()
    numbers = lines.numbers({result.key for result in violations})
    data = json.dumps(
        [_key_data(one, model, circumstances, numbers, lines.failed(one.key)) for one in violations]
    )
    for character in "<>&":  # no text may end the script element
        data = data.replace(character, f"\\u{ord(character):04x}")
    summary = "".join(f"<p>{html.escape(summarize(result))}</p>\n" for result in violations)
    page, style, script = (read_static("verify", f"history.{end}") for end in ("html", "css", "js"))
    name = html.escape(name)
    return fill(page, style=style, script=script, name=name, summary=summary, data=data)


def summarize(result: KeyResult) -> str:
    """Return a sentence about what is wrong with a key."""
    return f"{format_value(result.key)}: {describe_violation(result)}"


def describe_violation(result: KeyResult) -> str:
    """Describe the violation: the operations that cannot follow the longest legal order."""
    beginning = f"no order of its {len(result.operations)} operations explains them"
    if len(result.operations) == 1:
        beginning = "its only operation has a wrong result"
    if result.bound:
        return f"{beginning}; the search for the longest legal order ran out of {result.bound}."
    order = result.orders[0] if result.orders else ()
    blocked = [result.operations[index] for index in blocked_operations(result.operations, order)]
    after = f"; after the longest legal one, of {len(order)}, " if order else "; at the beginning "
    problem = "this cannot come" if len(blocked) == 1 else "none of these can come"
    examples = "; ".join(
        f"client {operation.client} {format_operation(operation)}" for operation in blocked[:3]
    )
    more = f", and {len(blocked) - 3} more" if len(blocked) > 3 else ""
    return f"{beginning}{after}{problem}: {examples}{more}."


def format_operation(operation: Operation) -> str:
    """Format an operation: `write "a"`, `read → "a"`, `cas "a" "b" → false`."""
    request = _format_request(operation)
    if not operation.completed:
        return f"{request} → ?"
    if operation.result is None and operation.argument not in NO_ARGUMENT:
        return request
    return f"{request} → {format_value(operation.result)}"


def _format_request(operation: Operation) -> str:
    arguments = [] if operation.argument in NO_ARGUMENT else operation_args(operation)
    return " ".join([operation.kind, *(format_value(value) for value in arguments)])


def format_value(value: Any) -> str:
    """Return a value as text for messages and for the page."""
    if isinstance(value, tuple) and value[:1] == ("client",):
        return f"client {value[1]}"
    if isinstance(value, tuple):
        return " @ ".join(format_value(part) for part in value)
    if value is None or isinstance(value, bool):
        return {None: "nothing", True: "true", False: "false"}[value]
    text = json.dumps(value, ensure_ascii=False) if isinstance(value, str) else str(value)
    if len(text) <= VALUE_CHARS_MAX:
        return text
    return f"{text[: VALUE_CHARS_MAX // 2]}…{text[-VALUE_CHARS_MAX // 2 :]} ({len(text)} letters)"


def _key_data(
    result: KeyResult,
    model: Model,
    circumstances: Circumstances,
    numbers: Mapping[int, int],
    failed: Mapping[int, Operation],
) -> dict[str, Any]:
    """Return the data from which the HTML page draws the history of one key. For the drawing, each
    time is replaced by its position in the sorted list of all times.

    `numbers` and `failed` come from a `LineIndex`. The boxes of failed operations are the last.
    """
    operations = (*result.operations, *failed.values())
    lines = [*(numbers.get(id(one)) for one in result.operations), *failed]
    times = sorted(
        {operation.called for operation in operations}
        | {operation.returned for operation in operations if operation.returned is not None}
    )
    start, end = (times[0], times[-1]) if times else (0, 0)
    faults = [fault for fault in circumstances.faults if fault.start <= end and fault.end >= start]
    times = sorted({*times, *(time for fault in faults for time in (fault.start, fault.end))})
    ranks = {time: index for index, time in enumerate(times)}
    rows, names = _rows(operations)
    boxes = [
        {
            "row": rows[index],
            "client": str(one.client),
            "line": line,
            "label": f"{_format_request(one)} failed" if line in failed else format_operation(one),
            "from": ranks[one.called],
            "to": len(times) if one.returned is None else ranks[one.returned],
            "unknown": not one.completed,
            "failed": line in failed,
            "time": _format_times(one, start),
        }
        for index, (one, line) in enumerate(zip(operations, lines, strict=True))
    ]
    orders = [_order_data(result, order, model) for order in result.orders or ((),)]
    return {
        "key": format_value(result.key),
        "sentence": describe_violation(result),
        "story": list(circumstances.stories.get(result.key, ())),
        "nodes": list(circumstances.nodes),
        "faults": [
            {
                "node": circumstances.nodes.index(node),
                "label": fault.label,
                "description": fault.description,
                "from": ranks[fault.start],
                "to": ranks[fault.end],
            }
            for fault in faults
            for node in fault.nodes
        ],
        "rows": names,
        "ranks": len(times) + 1,
        "boxes": boxes,
        "orders": orders,
        "longest": {str(index): order_index for index, order_index in result.longest.items()},
        "causes": _failed_causes(result, failed, model),
    }


def _order_data(result: KeyResult, order: Sequence[int], model: Model) -> dict[str, Any]:
    """Return a legal order, the states before, between and after its operations, and the operations
    that cannot follow it."""
    return {
        "operations": list(order),
        "states": [format_value(state) for state in _states(result.operations, order, model)],
        "blocked": [] if result.bound else blocked_operations(result.operations, order),
    }


def _failed_causes(
    result: KeyResult, failed: Mapping[int, Operation], model: Model
) -> dict[int, int]:
    """Return the line of a failed operation whose effect would let an operation follow the longest
    legal order, by the position of the latter."""
    if result.bound:
        return {}
    operations, order = result.operations, result.orders[0] if result.orders else ()
    state, blocked = _states(operations, order, model)[-1], blocked_operations(operations, order)
    causes = {}
    for line, one in failed.items():
        _, after = model.step(state, one._replace(returned=None))
        for index in blocked:
            is_in_time = one.called <= (operations[index].returned or 0)
            if is_in_time and model.step(after, operations[index])[0]:
                causes[index] = line
    return causes


def _rows(operations: Sequence[Operation]) -> tuple[list[int], list[str]]:
    """Return the row of each operation and the name of each row.

    A client has one row, or more if its operations overlap, as they do after one of unknown
    outcome.
    """
    clients = sorted(
        {operation.client for operation in operations}, key=lambda who: (isinstance(who, str), who)
    )
    ends: dict[int | str, list[float]] = {client: [] for client in clients}
    lanes = [0] * len(operations)
    for index in sorted(range(len(operations)), key=lambda i: operations[i].called):
        operation = operations[index]
        lane_ends = ends[operation.client]
        free_lanes = [number for number, end in enumerate(lane_ends) if end < operation.called]
        lanes[index] = free_lanes[0] if free_lanes else len(lane_ends)
        if not free_lanes:
            lane_ends.append(0.0)
        lane_ends[lanes[index]] = float("inf") if operation.returned is None else operation.returned
    first_rows: dict[int | str, int] = {}
    names: list[str] = []
    for client in clients:
        first_rows[client] = len(names)
        names += [str(client)] + [""] * (len(ends[client]) - 1)
    rows = [first_rows[one.client] + lane for one, lane in zip(operations, lanes, strict=True)]
    return rows, names


def _format_times(operation: Operation, start: int) -> str:
    called = f"Called {_format_nanos(operation.called - start)} after the key's first call"
    if operation.called == start:
        called = "The key's first call"
    if operation.returned is None:
        return f"{called}; its outcome is unknown."
    return f"{called}; it took {_format_nanos(operation.returned - operation.called)}."


def _format_nanos(nanos: int) -> str:
    """Return a duration in the largest unit that fits: `15 ns`, `2.5 µs`, `12.000341 s`."""
    for unit, size, digits in (("s", 10**9, 6), ("ms", 10**6, 3), ("µs", 10**3, 3)):
        if nanos >= size:
            return f"{nanos / size:,.{digits}f}".rstrip("0").rstrip(".") + f" {unit}"
    return f"{nanos} ns"


def _states(operations: Sequence[Operation], order: Iterable[int], model: Model) -> list[Any]:
    """Return the initial state, and the state after each operation of an order."""
    states = [model.initial]
    for index in order:
        states.append(model.step(states[-1], operations[index])[1])
    return states
