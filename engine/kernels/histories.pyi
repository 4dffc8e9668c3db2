"""Loops over the operations of a history (`ext/histories.pyx`).

An operation is a tuple with the fields of `engine.verify.history.Operation`, in that order;
anything else is a TypeError. Steps are those of `engine.kernels.linearizability.search`, for the
models of `engine.verify.models`.
"""

from collections.abc import Callable, Iterable
from types import NotImplementedType
from typing import Any, Generic, TypeVar

from engine.kernels.linearizability import PrefixTree

_Operation = TypeVar("_Operation", bound=tuple[Any, ...])
_Step = tuple[int, int, int]

VERSION_MAX: int
"""Highest version that a put may name."""
NO_ARGUMENT: tuple[Any, ...]
"""Arguments that mean that there is none."""

class LineParser(Generic[_Operation]):
    """Parser of the valid lines of a history file, for one thread."""

    def __init__(self, operation_class: type[_Operation]) -> None: ...
    def parse(self, line: str | bytes) -> _Operation | NotImplementedType | None:
        """Return the operation of a line, or None if its outcome is "fail".

        NotImplemented leaves the line to a general parser: it is invalid or empty, repeats a field,
        has an escape in the name of a field, or has a number that needs more than 63 bits.
        """

class TypeCache(Generic[_Operation]):
    """Cache for a validation of operations.

    The result of `validate` may depend only on the kind, on whether the operation returned, and on
    the types of the values in its argument and result. The empty text is a type of its own.
    """

    def __init__(self, validate: Callable[[_Operation], str]) -> None: ...
    def problem(self, operation: _Operation) -> str:
        """Return why an operation is invalid, or ""."""

def group_by_key(operations: Iterable[_Operation]) -> dict[str, list[_Operation]]:
    """Return the operations of each key, sorted by key."""

def times(operations: list[_Operation]) -> tuple[list[int], list[int | None]]:
    """Return the times of the calls and those of the returns."""

def register_steps(operations: Iterable[tuple[Any, ...]]) -> list[_Step]:
    """Return the steps of a register."""

def append_steps(
    operations: Iterable[tuple[Any, ...]], tree: PrefixTree
) -> tuple[list[_Step], list[bytes]]:
    """Return the steps of a text, and the appended texts; add the read texts to the tree."""

def versioned_steps(operations: Iterable[tuple[Any, ...]]) -> list[_Step]:
    """Return the steps of a value with a version. ValueError for a version out of range."""

def lock_steps(operations: Iterable[tuple[Any, ...]]) -> list[_Step]:
    """Return the steps of a lock."""
