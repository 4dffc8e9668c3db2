"""Line numbers of the operations of a history file, and its failed operations.

The checker needs neither, so the readers of histories drop both. The page of a violation shows
them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from engine.errors import UsageError
from engine.verify.history import Operation, parse_row

HistoryReader = Callable[[Iterable[bytes], str], list[Operation]]
"""Function that returns the operations in the lines of a history file with the given name."""


class LineIndex:
    """The `operations` of a history file in the order of its lines, and the lines between them."""

    def __init__(self, operations: Sequence[Operation] = ()) -> None:
        self._operations = operations
        self._skipped: set[int] = set()
        self._failed: dict[int, Operation] = {}

    def read(self, reader: HistoryReader, source: Iterable[bytes], name: str) -> list[Operation]:
        """Return what `reader` returns for a file, and note the lines that it skips."""

        def watched() -> Iterator[bytes]:
            for number, line in enumerate(source, 1):
                yield line
                # Parsing each line again would be slow. An escape may hide the word "fail".
                if b'"fail"' in line or b"\\u00" in line or b"{" not in line:
                    self._note(number, parse_row(line, name), reader)

        self._operations = operations = reader(watched(), name)
        return operations

    def _note(self, number: int, row: dict[str, Any] | None, reader: HistoryReader) -> None:
        if row is None or row["outcome"] == "fail":
            self._skipped.add(number)
        if row is not None and row["outcome"] == "fail":
            with suppress(UsageError):  # a failed operation need not be valid for the model
                (operation,) = reader([json.dumps(row | {"outcome": "unknown"}).encode()], "")
                returned = max(operation.called, row.get("return") or operation.called)
                self._failed[number] = operation._replace(returned=returned)

    def numbers(self, keys: Container[str]) -> dict[int, int]:
        """Return the line number of each operation on these keys, by its `id`. Operations of
        different lines can be equal."""
        numbers = (number for number in count(1) if number not in self._skipped)
        pairs = zip(self._operations, numbers, strict=False)
        return {id(operation): number for operation, number in pairs if operation.key in keys}

    def failed(self, key: str) -> dict[int, Operation]:
        """Return the failed operations on a key, by line number. They have no result."""
        return {number: one for number, one in self._failed.items() if one.key == key}
