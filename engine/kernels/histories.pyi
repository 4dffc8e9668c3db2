"""Prepares the operations of a client history for the linearizability check
(`ext/checker/histories.pyx`).

An operation is a tuple with the fields of `engine.verify.history.Operation`, in that order.
Anything else raises TypeError. The functions named `…_steps` translate operations, for one of the
models in `engine.verify.models`, into the input of `engine.kernels.linearizability.search`. That
input has one *step* for each operation: three numbers that say in which states the operation is
legal, and which state follows.
"""

from collections.abc import Callable, Iterable
from typing import Any

from engine.kernels.linearizability import PrefixTree

VERSION_MAX: int
"""Highest version that a `put` may name in the model "versioned"."""
NO_ARGUMENT: tuple[Any, ...]
"""The values of an operation's `argument` which mean that it has none."""

class TypeCache[Operation: tuple[Any, ...]]:
    """Speeds up the validation of a history: once `validate` has accepted an operation, it is not
    called again for similar ones.

    Operations are similar if they agree in their kind, in whether they have returned, and in the
    types of the values in their argument and result. So the result of `validate` must depend on
    nothing else. The empty string counts as a type of its own.
    """

    def __init__(self, validate: Callable[[Operation], str]) -> None: ...
    def problem(self, operation: Operation) -> str:
        """Return why an operation is invalid, or ""."""

def group_by_key[Operation: tuple[Any, ...]](
    operations: Iterable[Operation],
) -> dict[str, tuple[Operation, ...]]:
    """Group operations by their key, and return a dict whose keys are sorted. The operations of
    each key keep their order."""

def times[Operation: tuple[Any, ...]](
    operations: tuple[Operation, ...],
) -> tuple[list[int], list[int | None]]:
    """Return two lists: the time at which each operation was called, and the time at which it
    returned, or None if it did not."""

def register_steps[Operation: tuple[Any, ...]](operations: tuple[Operation, ...]) -> bytes:
    """Encode the operations on a register (read, write, compare-and-set) as the input `steps` of
    `linearizability.search`."""

def append_steps[Operation: tuple[Any, ...]](
    operations: tuple[Operation, ...], tree: PrefixTree
) -> tuple[bytes, list[bytes]]:
    """Encode the operations on a string (get, put, append) as the input `steps` of
    `linearizability.search`.

    Returns the encoded operations, and the list of appended strings, to which they refer by index.
    The strings that the gets have returned are added to `tree`.
    """

def versioned_steps[Operation: tuple[Any, ...]](operations: tuple[Operation, ...]) -> bytes:
    """Encode the operations on a key that has a value and a version, as the input `steps` of
    `linearizability.search`.

    The operations are gets, and puts that succeed only if they name the key's current version.
    Raises ValueError if a version is out of range.
    """

def lock_steps[Operation: tuple[Any, ...]](operations: tuple[Operation, ...]) -> bytes:
    """Encode the operations on a lock (acquire, release) as the input `steps` of
    `linearizability.search`."""
