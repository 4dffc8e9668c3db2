"""Parts of a sharded store: its groups, which are numbered from 1, and its shard controller."""

from __future__ import annotations

CONTROLLER = 0
"""Number of the shard controller among the parts of a store."""


def part_name(part: int) -> str:
    """Return the name of a group or of the controller, for messages."""
    return "the shard controller" if part == CONTROLLER else f"group {part}"


def part_label(part: int) -> str:
    """Return the short name of a group or of the controller, for the beginning of a line."""
    return "controller" if part == CONTROLLER else f"group {part}"
