"""Prepares the operations of a client history for the linearizability check
(`ext/checker/histories.pyx`).

An operation is a tuple with the fields of `engine.verify.history.Operation`, in that order.
Anything else raises TypeError. The functions named `…_steps` translate operations, for one of the
models in `engine.verify.models`, into the packed `steps` that
`engine.kernels.linearizability.search` takes.
"""

from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from engine.kernels.linearizability import PrefixTree

_Operation = TypeVar("_Operation", bound=tuple[Any, ...])

VERSION_MAX: int
"""Highest version that a `put` may name in the model "versioned"."""
NO_ARGUMENT: tuple[Any, ...]
"""The values of an operation's `argument` which mean that it has none."""

class TypeCache(Generic[_Operation]):
    """Speeds up the validation of a history by calling `validate` only once for operations of the
    same shape.

    The result of `validate` must depend only on an operation's kind, on whether it has returned,
    and on the types of the values in its argument and result. The empty string counts as a type of
    its own.
    """

    def __init__(self, validate: Callable[[_Operation], str]) -> None: ...
    def problem(self, operation: _Operation) -> str:
        """Return why an operation is invalid, or ""."""

def group_by_key(operations: Iterable[_Operation]) -> dict[str, tuple[_Operation, ...]]:
    """Return the operations of each key, sorted by key."""

def times(operations: tuple[_Operation, ...]) -> tuple[list[int], list[int | None]]:
    """Return two lists: the time at which each operation was called, and the time at which it
    returned, or None if it did not."""

def register_steps(operations: tuple[_Operation, ...]) -> bytes:
    """Translate the operations on a register (read, write, compare-and-set) into the `steps` of the
    linearizability search."""

def append_steps(operations: tuple[_Operation, ...], tree: PrefixTree) -> tuple[bytes, list[bytes]]:
    """Translate the operations on a string (get, put, append) into the `steps` of the
    linearizability search.

    Returns these steps, and the list of appended strings to which they refer. The strings that were
    read are added to `tree`.
    """

def versioned_steps(operations: tuple[_Operation, ...]) -> bytes:
    """Translate the gets and conditional puts of a versioned value into the `steps` of the
    linearizability search. Raises ValueError for a version out of range."""

def lock_steps(operations: tuple[_Operation, ...]) -> bytes:
    """Translate the operations on a lock (acquire, release) into the `steps` of the linearizability
    search."""
