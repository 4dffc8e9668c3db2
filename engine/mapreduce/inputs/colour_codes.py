"""Removes the codes with which logs set the colours and the cursor of a terminal."""

from __future__ import annotations

ESCAPE = 0x1B
_CODE = rb"\x1b(?:\[[0-?]*[@-~]|[()][0-B]|[78=>]|\]8;[!-~]*(?:\x07|\x1b\\))"
"""Matches a control sequence, a switch of the character set, cursor or keypad, or the address of a
link. None has a space, so none is divided where a text is cut into blocks."""


def without_colours(text: bytes) -> bytes:
    """Return a text without its colour codes."""
    if ESCAPE not in text:
        return text
    import re

    return re.sub(_CODE, b"", text)


def colour_spans(text: bytes) -> list[tuple[int, int]]:
    """Return the start and the end of each colour code in a text."""
    import re

    return [code.span() for code in re.finditer(_CODE, text)]
