"""Parser of the valid lines of a history file (`ext/checker/history_parser.pyx`).

It creates tuples with the fields of `engine.verify.history.Operation`, in that order.
"""

from types import NotImplementedType
from typing import Any, Generic, TypeVar

_Operation = TypeVar("_Operation", bound=tuple[Any, ...])

class LineParser(Generic[_Operation]):
    """Parser of the valid lines of a history file, for one thread."""

    def __init__(self, operation_class: type[_Operation]) -> None: ...
    def parse(self, line: str | bytes) -> _Operation | NotImplementedType | None:
        """Return the operation of a line, or None if its outcome is "fail".

        NotImplemented leaves the line to a general parser: it is invalid or empty, repeats a field,
        has an escape in the name of a field, or has a number that needs more than 63 bits.
        """
