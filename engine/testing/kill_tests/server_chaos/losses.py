"""Losses of a simulated power loss, and their descriptions in a report."""

from __future__ import annotations

from collections.abc import Sequence

from engine.record import Record

DATA, NAME, PART_OF_WRITE = "data", "name", "part of a write"
PATHS_SHOWN, PATH_LENGTH_MAX = 3, 60
COMMON, UNCOMMON = "ext4, XFS or btrfs can show that loss", "unlikely on ext4, XFS and btrfs"
REASONS = {
    DATA: "which was not synced",
    NAME: "whose folder was not synced",
    PART_OF_WRITE: "which was torn",
}
WAYS_ON = {
    NAME: "--keep-names goes on without losing names",
    PART_OF_WRITE: "--only without torn-write goes on without tearing writes",
}


class Loss(Record):
    """One file or folder that a power loss has changed."""

    path: str
    lost: str
    """`DATA`, `PART_OF_WRITE`, or `NAME` if a creation, a rename or a removal was undone."""
    is_common: bool
    """True if ext4, XFS or btrfs would plausibly show such a loss."""


def describe_losses(losses: Sequence[Loss]) -> str:
    """Return a short phrase, such as "lost data of log, and the name epoch", or "" for no loss."""
    phrases = [
        _phrase(lost, paths)
        for lost in REASONS
        if (paths := [loss.path for loss in losses if loss.lost == lost])
    ]
    return f"lost {', and '.join(phrases)}" if phrases else ""


def cause_of_losses(losses: Sequence[Loss]) -> str:
    """Return the likely cause of a failure that has followed these losses, or "" for no loss."""
    suspects = [
        f"{_phrase(lost, paths)}, {reason} ({COMMON if is_common else UNCOMMON})"
        for lost, reason in REASONS.items()
        for is_common in (True, False)
        if (paths := [one.path for one in losses if (one.lost, one.is_common) == (lost, is_common)])
    ]
    if not suspects:
        return ""
    ways_on = [way for lost, way in WAYS_ON.items() if any(one.lost == lost for one in losses)]
    cause = f"the server does not survive the loss of {', or of '.join(suspects)}"
    return "; ".join([cause, *ways_on])


def _phrase(lost: str, paths: Sequence[str]) -> str:
    *others, last = names = [_shortened(path) for path in dict.fromkeys(paths)]
    if len(names) > PATHS_SHOWN:
        others, last = names[: PATHS_SHOWN - 1], f"{len(names) - PATHS_SHOWN + 1:,} more"
    listed = f"{', '.join(others)} and {last}" if others else last
    if lost == NAME:
        return f"the names {listed}" if others else f"the name {listed}"
    return f"data of {listed}" if lost == DATA else f"part of a write to {listed}"


def _shortened(path: str) -> str:
    half = PATH_LENGTH_MAX // 2
    return path if len(path) <= PATH_LENGTH_MAX else f"{path[: half - 1]}…{path[-half:]}"
