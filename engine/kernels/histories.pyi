"""Loops over the operations of a history (`ext/checker/histories.pyx`).

An operation is a tuple with the fields of `engine.verify.history.Operation`, in that order;
anything else is a TypeError. Steps are those of `engine.kernels.linearizability.search`, for the
models of `engine.verify.models`.
"""

from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from engine.kernels.linearizability import PrefixTree

_Operation = TypeVar("_Operation", bound=tuple[Any, ...])

VERSION_MAX: int
"""Highest version that a put may name."""
NO_ARGUMENT: tuple[Any, ...]
"""Arguments that mean that there is none."""

class TypeCache(Generic[_Operation]):
    """Cache for a validation of operations.

    The result of `validate` may depend only on the kind, on whether the operation returned, and on
    the types of the values in its argument and result. The empty text is a type of its own.
    """

    def __init__(self, validate: Callable[[_Operation], str]) -> None: ...
    def problem(self, operation: _Operation) -> str:
        """Return why an operation is invalid, or ""."""

def group_by_key(operations: Iterable[_Operation]) -> dict[str, tuple[_Operation, ...]]:
    """Return the operations of each key, sorted by key."""

def times(operations: tuple[_Operation, ...]) -> tuple[list[int], list[int | None]]:
    """Return the times of the calls and those of the returns."""

def register_steps(operations: tuple[_Operation, ...]) -> bytes:
    """Return the steps of a register."""

def append_steps(operations: tuple[_Operation, ...], tree: PrefixTree) -> tuple[bytes, list[bytes]]:
    """Return the steps of a text, and the appended texts; add the read texts to the tree."""

def versioned_steps(operations: tuple[_Operation, ...]) -> bytes:
    """Return the steps of a value with a version. ValueError for a version out of range."""

def lock_steps(operations: tuple[_Operation, ...]) -> bytes:
    """Return the steps of a lock."""
