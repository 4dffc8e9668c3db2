"""Use of a replicated class as the sequential model for checking its own linearizability, and the
format of its histories.

A history has the format of `engine.verify.history`. `op` is the name of a method, each `key` stands
for a separate object, and values are written as in `json_values`. The last argument may be
`{"$keywords": {…}}`, and a result may be `{"$raised": "ValueError"}`.

A line may also have the `revision` from its answer. If running the calls in the order of their
revisions explains the history, the checker need not search for an order.
"""

from __future__ import annotations

import json
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

from engine.errors import UsageError
from engine.replicated.calls import Outcome, pack_arguments, run_in_program
from engine.replicated.definition import QUERY, ReplicatedClass
from engine.replicated.json_values import from_json, short_repr, to_json
from engine.replicated.outside_state import ADVICE, OutsideState
from engine.replicated.trail import CheckSchedule
from engine.replicated.values import UnsupportedValue, attributes_of, set_attributes
from engine.verify.history import Operation, check_row, is_int, parse_row
from engine.verify.linearizable import LINEARIZABLE

KEYWORDS, RAISED = "$keywords", "$raised"


class RecordedCall:
    """Arguments of a call in a history: `data` is their encoding, and `text` is how they are shown.
    `revision` is the revision in the call's answer, if known."""

    def __init__(self, data: bytes, text: str, revision: int | None) -> None:
        self.data, self.text, self.revision = data, text, revision

    def __str__(self) -> str:
        return self.text


class RecordedResult:
    """Result of an operation in a history: the value that it returned, or the name of the exception
    class that it raised."""

    def __init__(self, value: Any, exception: str = "") -> None:
        self.value, self.exception = value, exception

    def __str__(self) -> str:
        return f"raised {self.exception}" if self.exception else short_repr(self.value)


class SavedObject(bytes):
    """State of the linearizability model: the encoded attributes of the user's object. Each model
    has a subclass with its own `definition`, so that `str` can decode and show them."""

    definition: ReplicatedClass

    def __str__(self) -> str:
        return short_repr(self.definition.codec.load(self))


def history_row(
    definition: ReplicatedClass, operation: Operation, revision: int | None
) -> dict[str, Any]:
    """Return the line of a history file for an operation, as a dict for JSON. The operation's
    `argument` must be the encoded arguments, and its `result` an `Outcome`."""
    codec, result = definition.codec, None
    keywords, *arguments = [to_json(codec, value) for value in codec.unpack(operation.argument)]
    if operation.completed:
        exception, data = operation.result
        result = {RAISED: exception} if exception else to_json(codec, codec.unpack(data))
    return {
        "client": operation.client,
        "op": operation.kind,
        "key": operation.key,
        "args": [*arguments, {KEYWORDS: keywords}] if keywords else arguments,
        "call": operation.called,
        "return": operation.returned,
        "result": result,
        "outcome": "ok" if operation.completed else "unknown",
        "revision": revision,
    }


class ClassModel:
    """Sequential model for the linearizability checker, which runs the methods of the user's own
    class. Raises UsageError if an object of the class cannot be encoded."""

    def __init__(self, definition: ReplicatedClass) -> None:
        self.definition = definition
        self._state_type = type("Saved", (SavedObject,), {"definition": definition})
        self._outside, self._checks = OutsideState(definition), CheckSchedule()
        self.initial: Hashable = self._save(definition.create())

    def _check_outside(self, method: str) -> None:
        """Raise UsageError if a method has changed state outside of the object, such as a global
        variable. The checker could not undo such a change when it backtracks."""
        if changes := self._outside.changes():
            raise UsageError(
                f"{self.definition.name} cannot be a model, since {method} changes {changes[0]}: "
                f"{ADVICE}."
            )
        self._checks.debt = self._outside.size

    def _save(self, instance: Any) -> Hashable:
        try:
            state: bytes = self._state_type(self.definition.codec.save(attributes_of(instance)))
        except UnsupportedValue:
            problem = self.definition.state_problem(instance)
            raise UsageError(f"{self.definition.name} cannot be a model: {problem}.") from None
        return state

    def _load(self, state: Any) -> Any:
        return set_attributes(
            object.__new__(self.definition.cls), self.definition.codec.load(state)
        )

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        instance = self._load(state)
        outcome = self._run(instance, operation)
        if self._checks.add_call(operation.kind) or self._checks.debt <= 0:
            self._check_outside(operation.kind)
        if not self._explains(outcome, operation):
            return False, state
        is_query = self.definition.methods[operation.kind] == QUERY
        return True, state if is_query else self._save(instance)

    def _run(self, instance: Any, operation: Operation) -> Outcome:
        expected = operation.result.exception if operation.completed else ""
        data = operation.argument.data
        return run_in_program(self.definition, instance, operation.kind, data, expected)

    def _explains(self, outcome: Outcome, operation: Operation) -> bool:
        """Return whether the `outcome` of running a method matches the result that the history
        records for `operation`. Any outcome matches an operation that never completed. A recorded
        list may stand for a tuple."""
        if not operation.completed:
            return True
        (exception, data), recorded = outcome, operation.result
        if exception or recorded.exception:
            return bool(exception == recorded.exception)
        if data == self.definition.codec.pack(recorded.value):
            return True
        value = self.definition.codec.unpack(data)
        try:
            return bool(value == recorded.value or json.loads(json.dumps(value)) == recorded.value)
        except TypeError, ValueError:
            return False

    def decide(self, operations: list[Operation]) -> tuple[str, Sequence[int]] | None:
        """Try to prove the history linearizable without a search, by running the calls in the order
        of their recorded revisions. Return the verdict and that order if it gives the recorded
        results; otherwise None."""
        if any(one.completed and one.argument.revision is None for one in operations):
            return None
        order = self.order_of(operations)
        problem = self.first_problem([operations[n] for n in order])
        self._check_outside("a method")
        return None if problem else (LINEARIZABLE, order)

    def order_of(self, operations: Sequence[Operation]) -> list[int]:
        """Return the indexes of the completed operations, sorted by the revisions in their answers.
        A query comes after the command with the same revision."""

        def rank(position: int) -> tuple[int, bool, int]:
            one = operations[position]
            return one.argument.revision, self.definition.methods[one.kind] == QUERY, one.called

        return sorted([n for n, one in enumerate(operations) if one.completed], key=rank)

    def first_problem(self, operations: Sequence[Operation]) -> str:
        """Run `operations` in the given order on one local object, and describe the first one whose
        result or timing contradicts the history. Return "" if there is none."""
        instance, latest = self._load(self.initial), operations[0] if operations else None
        for one in operations:
            assert latest is not None
            assert one.returned is not None
            call = f"{one.kind}{one.argument} of client {one.client}"
            if one.returned < latest.called:
                return (
                    f"{latest.kind}{latest.argument} did not see {call}, which had returned before"
                )
            latest = one if one.called > latest.called else latest
            exception, data = outcome = self._run(instance, one)
            if not self._explains(outcome, one):
                expected = RecordedResult(self.definition.codec.unpack(data), exception)
                return f"{call} gave {one.result}, and a single object gives {expected}"
        return ""

    # --- histories --------------------------------------------------------------------------------

    def read_history(self, source: Iterable[str | bytes], name: str) -> list[Operation]:
        """Return the operations of a history file, except failed ones. Raises UsageError."""
        operations = []
        for number, line in enumerate(source, 1):
            position = f"{name}, line {number}"
            if (row := parse_row(line, position)) is not None:
                revision = row.pop("revision", None)
                check_row(row, position, any_values=True)
                if row["outcome"] != "fail":
                    operations.append(self._operation(row, revision, position))
        return operations

    def _operation(self, row: dict[str, Any], revision: Any, position: str) -> Operation:
        definition, method, result = self.definition, row["op"], row.get("result")
        if method not in definition.methods:
            known = ", ".join(definition.methods)
            raise UsageError(f"{position}: {definition.name} has no {method!r}; it has {known}.")
        if revision is not None and not is_int(revision):
            raise UsageError(f"{position}: revision is not a whole number.")
        try:
            words = row["args"]
            has_keywords = bool(words) and type(words[-1]) is dict and KEYWORDS in words[-1]
            keywords = (
                dict(from_json(definition.codec, words.pop()[KEYWORDS])) if has_keywords else {}
            )
            arguments = from_json(definition.codec, words)
            data = pack_arguments(definition, method, arguments, keywords)
            if type(result) is dict and RAISED in result:
                recorded = RecordedResult(None, str(result[RAISED]))
            else:
                recorded = RecordedResult(from_json(definition.codec, result))
        except (UsageError, ValueError, TypeError, RecursionError) as error:
            raise UsageError(f"{position} has an invalid value: {error}.") from None
        texts = [
            *map(short_repr, arguments),
            *[f"{k}={short_repr(v)}" for k, v in keywords.items()],
        ]
        call = RecordedCall(data, f"({', '.join(texts)})", revision)
        end = (row["return"], recorded) if row["outcome"] == "ok" else (None, None)
        return Operation(row["client"], method, row["key"], call, row["call"], *end)
