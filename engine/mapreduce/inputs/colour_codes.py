"""Removes the codes with which logs set the colours and the cursor of a terminal."""

from __future__ import annotations

ESCAPE = 0x1B
_CODE = rb"\x1b(?:\[[0-?]*[@-~]|[()][0-B]|\]8;[!-~]*(?:\x07|\x1b\\))"
"""Matches a control sequence, the choice of a character set, or the address of a link. None has a
space, so none is divided where a text is cut into blocks."""


def without_colours(text: bytes) -> bytes:
    """Return a text without its colour codes."""
    if ESCAPE not in text:
        return text
    import re

    return re.sub(_CODE, b"", text)
