"""The model `store`: one copy of a key of the store, or of a few keys that are changed together.

Such a group of keys is checked as one. Each key has a name in it, which is the first argument, and
results include revisions. JSON has lists where this module has tuples.

==============  ===================================  ===========================================
op              args                                 result
==============  ===================================  ===========================================
`get`           NAME                                 [value, revision, version], null: no key
`range`                                              [name, value, revision, version, …] in order
`put`           NAME VALUE                           [revision, version]
`append`        NAME TEXT                            [revision, version]
`delete`        NAME                                 whether there was a key
`cas`           NAME OLD NEW                         [true, revision, version], or
`cas_revision`  NAME REVISION NEW                    [false, revision, version] of the key, 0 and
`put_version`   NAME VERSION NEW                     0 if there is none; "maybe": `put_version`
                                                     was sent twice, and the version did not match
`txn`           NAME OLD (NAME NEW)…                 [whether NAME was OLD, revision]
==============  ===================================  ===========================================

The revision counts all changes of the store, a version the changes of one key since it was created.
The revision of a write of unknown outcome is unknown until a client reads it; only its minimum is
known.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from engine.verify import append_only
from engine.verify.history import Operation, operation_args
from engine.verify.linearizable import LINEARIZABLE, NOT_LINEARIZABLE

Key = tuple[str, Any, int, int]
"""Name, value, revision (if negative: unknown, and at least its absolute value), version."""
State = tuple[Key, ...]
ARGUMENT_COUNTS = {"get": 1, "range": 0, "put": 2, "append": 2, "delete": 1}
ARGUMENT_COUNTS |= {"cas": 3, "cas_revision": 3, "put_version": 3}
RESULT_TYPES: dict[str, tuple[type, ...]] = {
    "get": (object, int, int),
    "put": (int, int),
    "append": (int, int),
    "txn": (bool, int),
}
"""Types of the fields of an operation's result, by kind of operation. Kinds that are not listed
have (bool, int, int)."""


class StoreModel:
    """Sequential model of a group of keys; the state has the existing keys, sorted by name."""

    initial: Hashable = ()

    def decide(self, operations: Sequence[Operation]) -> tuple[str, list[int]] | None:
        """Check an append-only key without a search and return the verdict and an order, or None if
        a search is needed."""
        if not append_only.is_append_only(operations):
            return None
        order = append_only.find_order(operations)
        return (NOT_LINEARIZABLE, []) if order is None else (LINEARIZABLE, order)

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        completed, name = operation.completed, operation.argument
        match operation.kind:
            case "get" | "range" if not completed:
                return True, state
            case "get":
                return self._get(state, name, operation.result)
            case "range":
                return self._range(state, operation.result or ())
            case "put" | "append":
                return self._put(state, operation)
            case "delete":
                existed = _get_key(state, name)[3] > 0
                return not completed or operation.result == existed, _without_key(state, name)
            case "txn":
                return self._txn(state, operation)
        return self._compare_and_set(state, operation)

    def _get(self, state: State, name: str, result: Any) -> tuple[bool, State]:
        _, value, revision, version = _get_key(state, name)
        if result is None or not version:
            return result is None and not version, state
        is_legal = (value, version) == (result[0], result[2])
        is_legal = is_legal and _revision_matches(revision, result[1])
        if is_legal and revision < 0:
            state = _with_key(state, (name, value, result[1], version))
        return is_legal, state

    def _range(self, state: State, result: Any) -> tuple[bool, State]:
        rows = [tuple(result[index : index + 4]) for index in range(0, len(result), 4)]
        if [row[0] for row in rows] != [key[0] for key in state]:
            return False, state
        for name, *key in rows:
            is_legal, state = self._get(state, name, key)
            if not is_legal:
                return False, state
        return True, state

    def _put(self, state: State, operation: Operation) -> tuple[bool, State]:
        name, text = operation.argument
        key = _get_key(state, name)
        _, value, revision, version = key
        value = f"{value or ''}{text}" if operation.kind == "append" else text
        if not operation.completed:
            return True, _after_write(state, key, value, None)
        new_revision, new_version = operation.result
        is_legal = new_version == version + 1 and new_revision > abs(revision)
        return is_legal, _after_write(state, key, value, new_revision)

    def _compare_and_set(self, state: State, operation: Operation) -> tuple[bool, State]:
        kind, completed, result = operation.kind, operation.completed, operation.result
        name, expected, value = operation.argument
        key = _get_key(state, name)
        _, current, revision, version = key
        succeeded = result[0] if completed and result != "maybe" else None
        if kind == "cas_revision" and revision < 0:
            # The revision is unknown here, so trust the recorded answer.
            matches = _revision_matches(revision, expected) and (bool(succeeded) or not completed)
        else:
            matches = expected == {"cas": current, "cas_revision": revision}.get(kind, version)
        if succeeded is None:
            return True, _after_write(state, key, value, None) if matches else state
        _, new_revision, new_version = result
        if not matches:
            is_unchanged = new_version == version and _revision_matches(revision, new_revision)
            return not succeeded and is_unchanged, state
        is_legal = succeeded and new_version == version + 1 and new_revision > abs(revision)
        return is_legal, _after_write(state, key, value, new_revision)

    def _txn(self, state: State, operation: Operation) -> tuple[bool, State]:
        completed, result = operation.completed, operation.result
        name, expected, *writes = operation.argument
        matches = _get_key(state, name)[1] == expected
        is_legal = not completed or result[0] == matches
        if not (matches and is_legal):
            return is_legal, state
        for name, value in zip(writes[::2], writes[1::2], strict=True):
            key = _get_key(state, name)
            is_legal = is_legal and (not completed or result[1] > abs(key[2]))
            state = _after_write(state, key, value, result[1] if completed else None)
        return is_legal, state

    def problem(self, operation: Operation) -> str:
        """Return why an operation is invalid, or ""."""
        kind, arguments = operation.kind, operation_args(operation)
        if kind == "txn":
            if len(arguments) < 4 or len(arguments) % 2:
                return "txn takes a name, what it has, and names with what they get"
        elif kind not in ARGUMENT_COUNTS:
            return f"this model has no {kind!r}; it has {', '.join(ARGUMENT_COUNTS)}, txn"
        elif len(arguments) != ARGUMENT_COUNTS[kind]:
            return f"{kind} takes {ARGUMENT_COUNTS[kind]} arguments, not {len(arguments)}"
        if any(not isinstance(name, str) for name in _names(kind, arguments)):
            return f"{kind} begins with a name, which is a text"
        if kind == "append" and not isinstance(arguments[1], str):
            return f"append of {arguments[1]!r}, which is not a text"
        if kind == "cas_revision" and not isinstance(arguments[1], int):
            return f"cas_revision expects {arguments[1]!r}, which is not a revision"
        if not operation.completed or _is_valid_result(kind, operation.result):
            return ""
        return f"the result of {kind} is {operation.result!r}"


def _names(kind: str, arguments: Any) -> Any:
    if kind == "range":
        return ()
    return (arguments[0], *arguments[2::2]) if kind == "txn" else arguments[:1]


def _is_valid_result(kind: str, result: Any) -> bool:
    """Return whether a result has the right shape."""
    if kind == "delete":
        return isinstance(result, bool)
    if kind == "range":
        if not isinstance(result, tuple) or len(result) % 4:
            return result is None
        return all(isinstance(number, int) for number in (*result[2::4], *result[3::4]))
    if (kind, result) in (("get", None), ("put_version", "maybe")):
        return True
    types = RESULT_TYPES.get(kind, (bool, int, int))
    has_length = isinstance(result, tuple) and len(result) == len(types)
    return has_length and all(map(isinstance, result, types))


def _get_key(state: State, name: str) -> Key:
    for key in state:
        if key[0] == name:
            return key
    return name, None, 0, 0


def _revision_matches(revision: int, observed: int) -> bool:
    """Return whether a client can have seen the revision `observed` for a key. A negative
    `revision` means that the key's revision is unknown, but at least its absolute value."""
    return observed >= -revision if revision < 0 else observed == revision


def _after_write(state: State, key: Key, value: Any, revision: int | None) -> State:
    """Return the state after a write to a key. `revision` is None if the write had no response; the
    key's new revision is then marked as unknown."""
    name, _, previous_revision, version = key
    new_revision = -abs(previous_revision) - 1 if revision is None else revision
    return _with_key(state, (name, value, new_revision, version + 1))


def _without_key(state: State, name: str) -> State:
    return tuple([key for key in state if key[0] != name])


def _with_key(state: State, new: Key) -> State:
    return tuple(sorted([*_without_key(state, new[0]), new], key=lambda key: key[0]))
