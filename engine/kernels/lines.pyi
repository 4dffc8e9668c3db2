"""Counting, validation and filtering of lines in contiguous buffers (`ext/inputs/lines.pyx`).

No byte outside of a buffer is read, and the GIL is released. `isa` is one of `isa_levels()`; the
default is the fastest.
"""

from collections.abc import Sequence

from _typeshed import ReadableBuffer

def isa_levels() -> list[str]:
    """Return the instruction sets that this processor has, slowest first."""

def count_lines(data: ReadableBuffer, *, isa: str | None = None) -> int:
    """Return the number of line feeds in `data`."""

START_SIGN: int
"""A text begins like markup, subtitles, mail or JSON."""
SHIFT_SIGN: int
"""It has bytes with which a stateful encoding leaves ASCII."""
SCRIPT_SIGN: int
"""It has the first byte of a character of Asia."""
CASE_SIGN: int
"""It has the first byte of ς or İ."""

def sample_signs(text: bytes) -> int:
    """Return the sum of the signs at the beginning of a text and in 1 KiB of samples of it."""

def is_utf8(data: ReadableBuffer, *, isa: str | None = None) -> bool:
    """Return whether Python's strict UTF-8 decoder accepts `data`."""

class LineFilter:
    """Selector of the lines that contain one of several literals. Threads may share it.

    With `ignore_case`, ASCII letters match in either case. A line includes its line feed, if it has
    one. The filter takes up to 4 bytes of memory for each byte of the literals, times the number of
    distinct bytes in them.
    """

    def __init__(
        self, literals: Sequence[bytes], ignore_case: bool, *, isa: str | None = None
    ) -> None: ...
    def select(self, data: ReadableBuffer) -> bytes:
        """Return the lines that contain a literal, unchanged and in order, in linear time."""
