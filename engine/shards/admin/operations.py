"""Support for the commands that change a sharded store: checks before a change, and waiting for the
shard moves that follow it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from time import monotonic

from engine.errors import ConnectionFailed, EngineError, NotFoundError, RefusedError
from engine.kv.admin.endpoints import ELECTION_SECONDS
from engine.kv.sharding import NO_GROUP, ShardConfiguration
from engine.shards.admin.overview import Overview, group_problems, survey
from engine.shards.admin.shard_map import SERVING, UNREACHABLE, ShardPlace, format_shards
from engine.shards.deployments.deployment import Deployment
from engine.shards.registry import Registry
from engine.waiting import Deadline

SURVEY_SECONDS = 0.1
"""Shortest interval at which all groups are asked for their state."""
PROGRESS_SECONDS = 2.0
"""Shortest interval between two lines about the progress of moves."""

Moves = dict[int, tuple[int, int]]
"""Shard moves: for each shard that moves, the numbers of its old and its new group."""


def changed_owners(before: ShardConfiguration, after: ShardConfiguration) -> Moves:
    """Return (old group, new group) by shard, for the shards whose owner differs between two
    configurations."""
    pairs = enumerate(zip(before.owners, after.owners, strict=True))
    return {shard: (old, new) for shard, (old, new) in pairs if old != new}


def check_groups(
    store: Deployment, registry: Registry | None, moves: Moves, joining: Collection[int] = ()
) -> list[str]:
    """Check that the groups involved in a change of the configuration are working.

    Raises ConnectionFailed if a group that joins or is to receive a shard cannot take shards.
    Returns a warning for each group that should give shards away but cannot at present. Groups that
    answer but have no leader yet are given time to elect one.
    """
    targets = {*joining, *[new for _, new in moves.values()]}
    sources = {old for old, _ in moves.values()} - {NO_GROUP}
    deadline = Deadline(ELECTION_SECONDS, SURVEY_SECONDS)
    while True:
        reports = store.group_reports(sorted(targets | sources))
        problems = group_problems(store, reports, registry)
        if not any(reports[group] for group in problems) or not deadline.wait():
            break
    if failing := [problems[group] for group in problems if group in targets]:
        raise ConnectionFailed(f"{' '.join(failing)} Nothing was changed.")
    return [f"{problem} Its shards move once it is back." for problem in problems.values()]


def unreachable_sources(store: Deployment, shards: Collection[int]) -> str:
    """Return an error message if the moves of `shards` cannot be cancelled, because a group that
    may still hold one of them does not answer. Otherwise return ""."""
    overview = survey(store)
    sources: dict[int, set[int]] = {}
    for place in overview.places:
        if place.state == UNREACHABLE and place.shard in shards:
            likely = {n for n, fault in overview.faults.items() if place.shard in fault.shards}
            if groups := likely - {place.owner} or overview.faults.keys() - {place.owner}:
                sources[place.shard] = groups
    if not sources:
        return ""
    failing = sorted(set().union(*sources.values()))
    names = " and ".join(f"group {group}" for group in failing)
    reasons = " ".join(overview.reasons[group] for group in failing)
    return f"To call off a move of {format_shards(sources)}, {names} must answer first. {reasons}"


def remove_group(store: Deployment, group: int) -> str:
    """Remove a group that has left the configuration and holds no shards, and return a message for
    the operator. Raises NotFoundError, RefusedError or ConnectionFailed."""
    overview = survey(store)
    if group not in overview.groups:
        known = ", ".join(map(str, overview.groups))
        raise NotFoundError(f"Group {group} does not exist; the groups are {known}.")
    if overview.controller_problem:
        raise ConnectionFailed(overview.controller_problem)
    if group in overview.configuration.groups:
        raise RefusedError(
            f"Group {group} has not left: run `engine shards leave {group:d} --wait`."
        )
    if needed := _shards_that_need(overview, group):
        raise RefusedError(
            f"Group {group} may still be needed for {format_shards(needed)}: start all groups, and "
            "run `engine shards status --wait`."
        )
    # A group that fails may be the holder of a shard, or must ask this one about a frozen copy.
    if overview.faults:
        raise ConnectionFailed(f"{' '.join(overview.problems())} Group {group} was not removed.")
    return store.remove_group(group)


def _shards_that_need(overview: Overview, group: int) -> set[int]:
    """Return the shards that keep a group from being removed: those of which it stores a copy, and
    those that another group is moving to or from it."""
    return {
        figures.shard
        for number, answer in overview.groups.items()
        for figures in (answer.shards if answer else ())
        if group in (number, figures.group)
    }


# --- progress -------------------------------------------------------------------------------------


def follow_moves(
    store: Deployment,
    targets: Mapping[int, int] | None,
    timeout: float | None,
    report: Callable[[str], None],
) -> None:
    """Wait until shard moves are complete: each shard is served by its target group, and the old
    group has deleted its copy.

    `targets` maps shards to groups; None means all shards, each with its owner in the
    configuration. `report` is called with lines that describe the progress.

    Raises ConnectionFailed if the controller or a group that a move needs is down for `timeout`
    seconds. Raises RefusedError if a target group has no room for that long, or if a shard is
    assigned to another group meanwhile.
    """
    last_line, line_at, working_at, total = "", 0.0, monotonic(), len(targets or ())
    last_copied: dict[int, int | None] = {}
    copied_at, last_stuck = working_at, ""
    # A survey connects to every replica, and on a slow link it competes with a long move.
    polling = Deadline(None, SURVEY_SECONDS, PROGRESS_SECONDS)
    while True:
        overview, now = survey(store), monotonic()
        pending = _unsettled(overview, targets)
        total = max(total, len(pending))
        line = _progress(pending, total)
        if total and line != last_line and (not pending or now >= line_at + PROGRESS_SECONDS):
            report(line)
            last_line, line_at = line, now
        if not pending:
            return
        if not (obstacle := _obstacle(overview, pending)):
            working_at = now
        elif timeout is not None and now > working_at + timeout:
            shards = format_shards([place.shard for place in pending])
            raise ConnectionFailed(
                f"{obstacle} Until then, the move of {shards} waits; `engine shards cancel` calls "
                "it off."
            )
        if (copied := {place.shard: place.copied for place in pending}) != last_copied:
            last_copied, copied_at = copied, now
        elif now > copied_at + (timeout or PROGRESS_SECONDS):
            stuck = _lack_of_room(store, overview, pending)
            if stuck and timeout is not None:
                raise RefusedError(stuck)
            if stuck and not last_stuck:
                report(stuck)
            copied_at, last_stuck = monotonic(), stuck
        polling.wait()


def _lack_of_room(store: Deployment, overview: Overview, pending: list[ShardPlace]) -> str:
    """Return an error message if one of the `pending` shards cannot move because its target group
    is too close to its quota. Otherwise return ""."""
    shards = {place.shard for place in pending}
    for group in sorted({place.owner for place in pending} - overview.reasons.keys()):
        with suppress(EngineError):  # only the admin key can read the quota
            stuck = overview.stuck_moves(group, store.leader_status(group))
            if stuck and shards.intersection(stuck.shards):
                return stuck.reason
    return ""


def _unsettled(overview: Overview, targets: Mapping[int, int] | None) -> list[ShardPlace]:
    """Return the shards whose move is not finished: the target group does not serve them yet, or
    another group still has a copy. Raises RefusedError if a shard has meanwhile been assigned to a
    group other than its target."""
    answers = filter(None, overview.groups.values())
    # Groups answer at different moments, so two may report that they serve a shard.
    copies = Counter([one.shard for answer in answers for one in answer.shards])
    pending = []
    for place in overview.places:
        target = place.owner if targets is None else targets.get(place.shard)
        if target is None:
            continue
        # Without the controller, the configuration may be one from before the change.
        if place.owner != target and not overview.controller_problem:
            raise RefusedError(
                f"Shard {place.shard} no longer moves to group {target}: another command has "
                f"assigned it to group {place.owner}."
            )
        if place.state != SERVING or place.owner != target or copies[place.shard] > 1:
            pending.append(place._replace(owner=target))
    return pending


def _progress(pending: list[ShardPlace], total: int) -> str:
    line = f"{total - len(pending)} of {total} shards moved"
    if size := sum(place.bytes or 0 for place in pending if place.state != SERVING):
        copied = sum(min(place.copied or 0, place.bytes or 0) for place in pending)
        line += f"; {copied:,} of {size:,} bytes of the others copied"
    return line


def _obstacle(overview: Overview, pending: list[ShardPlace]) -> str:
    """Return a message about a failing group or shard controller that holds up the moves of the
    `pending` shards; "" if nothing holds them up."""
    shards = {place.shard for place in pending}
    needed = {group for place in pending for group in (place.owner, place.holder)}
    needed |= {n for n, fault in overview.faults.items() if shards.intersection(fault.shards)}
    answers = list(filter(None, overview.groups.values()))
    needed |= {one.group for answer in answers for one in answer.shards if one.shard in shards}
    if failing := sorted(needed & overview.reasons.keys()):
        return overview.reasons[failing[0]]
    is_copying = any(one.state != SERVING for answer in answers for one in answer.shards)
    lags = len({answer.configuration for answer in answers if answer.group in needed}) > 1
    return overview.controller_problem if lags or not is_copying else ""
