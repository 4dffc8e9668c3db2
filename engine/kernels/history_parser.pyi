"""Fast parser for the ordinary, valid lines of a history file (`ext/checker/history_parser.pyx`).

It creates tuples with the fields of `engine.verify.history.Operation`, in that order.
"""

from types import NotImplementedType
from typing import Any

class LineParser[Operation: tuple[Any, ...]]:
    """Fast parser for the ordinary, valid lines of a history file. Only one thread may use it."""

    def __init__(self, operation_class: type[Operation]) -> None: ...
    def parse(self, line: str | bytes) -> Operation | NotImplementedType | None:
        """Return the operation in one line of a history, or None if its outcome is "fail".

        Returns NotImplemented if the general parser in Python must handle the line: it is invalid
        or empty, repeats a field, has an escape in a field's name, or has a number that needs more
        than 63 bits.
        """
