"""Counts, validates and filters the lines in a buffer (`ext/inputs/lines.pyx`).

The functions read no byte outside of the buffer, and release the GIL. Their argument `isa` selects
an instruction set from `isa_levels()`; the default is the fastest.
"""

from collections.abc import Sequence

from _typeshed import ReadableBuffer

def isa_levels() -> list[str]:
    """Return the instruction sets that this processor has, slowest first."""

def count_lines(data: ReadableBuffer, *, isa: str | None = None) -> int:
    """Return the number of line feeds in `data`."""

def is_utf8(data: ReadableBuffer, *, isa: str | None = None) -> bool:
    """Return whether Python's strict UTF-8 decoder accepts `data`."""

class LineFilter:
    """Selects the lines that contain any of several fixed strings, like `grep -F`. Threads may
    share it.

    With `ignore_case`, ASCII letters match in either case. A line includes its line feed, if it has
    one. The filter's memory is at most 4 bytes, times the total length of the strings, times the
    number of distinct bytes in them.
    """

    def __init__(
        self, literals: Sequence[bytes], ignore_case: bool, *, isa: str | None = None
    ) -> None: ...
    def select(self, data: ReadableBuffer) -> bytes:
        """Return the lines that contain one of the filter's strings, unchanged and in order. This
        takes linear time."""
