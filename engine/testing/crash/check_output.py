"""Shortens the output of a failed check, and picks the lines that explain the failure."""

from __future__ import annotations

import os
import re
from typing import BinaryIO

END_BYTES = 4096
"""Number of bytes that are kept at each end of a long output."""
LINES_SHOWN, LINE_LENGTH = 4, 300
GAP = " ..."
TRACEBACK = "Traceback (most recent call last):\n"
IGNORED_EXCEPTION = rf"(?m)^Exception ignored .*\n{re.escape(TRACEBACK)}( .*\n)*.*\n?"
"""Pattern of the traceback that Python prints for an error in `__del__` or `atexit`. Such an error
does not fail the check, so it is not shown as the reason."""
STACK = (
    r"\s+at .*(:\d+|\))( \{)?$"  # JavaScript, Java
    r"|\s+from \S+:\d+:in "  # Ruby
    r"|goroutine \d+ \["
    r"|stack backtrace:|note: run with `RUST_BACKTRACE"
)
ERROR = r"[\w.$]*(Error|Exception)\b|panic: |thread .* panicked|\S+:\d+:in "


def read_ends(output: BinaryIO) -> str:
    """Return the text of an output file. If it is long, keep only its start and its end, since the
    reason for a failure may be at either."""
    size = output.seek(0, os.SEEK_END)
    output.seek(0)
    if size <= 2 * END_BYTES:
        return output.read(size).decode(errors="replace")
    head = output.read(END_BYTES)
    output.seek(size - END_BYTES)
    tail = output.read(END_BYTES)
    tail = tail.partition(b"\n")[2] or tail
    return f"{head.decode(errors='replace')}\n{GAP}\n{tail.decode(errors='replace')}"


def reason_lines(output: str) -> list[str]:
    """Return the lines of an output that best explain a failure: the error message of a stack
    trace, or else the first and the last lines."""
    output = re.sub(IGNORED_EXCEPTION, "", output) or output
    if TRACEBACK in output:
        return _python_exception(_lines(output.rpartition(TRACEBACK)[2]))
    lines = _lines(output)
    if stack := next((i for i, line in enumerate(lines) if re.match(STACK, line)), 0):
        errors = [i for i, line in enumerate(lines[:stack]) if re.match(ERROR, line)]
        return lines[max(errors, default=max(0, stack - LINES_SHOWN)) : stack][:LINES_SHOWN]
    if len(lines) > LINES_SHOWN + 3:
        return [*lines[:2], GAP, *lines[-LINES_SHOWN:]]
    return lines


def _lines(text: str) -> list[str]:
    return [line[:LINE_LENGTH] for line in text.splitlines() if line.strip()]


def _python_exception(traceback: list[str]) -> list[str]:
    start = next((i for i, line in enumerate(traceback) if not line.startswith(" ")), 0)
    if traceback[start:] == ["AssertionError"]:  # without a message, show the failed line
        return [line.strip() for line in traceback if line.strip(" ^~")][-3:]
    return traceback[start : start + LINES_SHOWN]
