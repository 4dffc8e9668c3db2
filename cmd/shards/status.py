"""`engine shards status`: the state of each group of a sharded store, and the owner and state of
each shard."""

from __future__ import annotations

import sys
from collections import Counter
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, EngineError
from engine.kv.store_parts import CONTROLLER, part_label
from engine.terminal import print_lines
from engine_cmd.flags import print_json
from engine_cmd.kv.quota import quota_json, quota_suffix
from engine_cmd.kv.reports import print_warnings, warnings_json
from engine_cmd.shards.flags import error_json, open_store, store_parser, wait_flags

if TYPE_CHECKING:
    from engine.kv.admin.status_warnings import StatusWarning
    from engine.replica.client_messages import Status
    from engine.shards.admin.overview import GroupFault, Overview
    from engine.shards.deployments.deployment import Deployment

DESCRIPTION = """\
Show the owner, the size and the state of each shard. The exit code is 4 if the shard controller is
down, or a group that the store needs. The warnings are the same as in `engine kv status`."""


def status(argv: list[str]) -> int:
    """show the owner, the size and the state of each shard"""
    parser = store_parser("status", DESCRIPTION)
    wait_flags(parser)
    flags = parser.parse_args(argv)
    from engine.kv.admin.cluster_control import current_leader
    from engine.kv.admin.snapshot_progress import snapshot_progress
    from engine.runtime.stderr_log import log_line
    from engine.shards.admin.operations import follow_moves
    from engine.shards.admin.overview import survey

    store = open_store(flags)
    if flags.wait:
        follow_moves(store, None, flags.timeout, log_line)
    overview = survey(store)
    problems = overview.problems()
    code = ConnectionFailed.exit_code if problems else 0
    statuses, warnings = _ask_replicas(store, overview)
    leading = {
        group: statuses[group][number]
        for group, answer in overview.groups.items()
        if answer and (number := current_leader(statuses[group]))
    }
    transfers = [
        (part, number, progress)
        for part, found in statuses.items()
        for number, one in found.items()
        if (progress := snapshot_progress(one))
    ]
    stuck = {n: moves for n in leading if (moves := overview.stuck_moves(n, leading[n]))}
    if flags.json:
        result = _status_json(overview, leading, stuck) | warnings_json(warnings)
        result["snapshot_transfers"] = [
            {"group": part or "controller", "replica": number, **progress._asdict()}
            for part, number, progress in transfers
        ]
        print_json(result | error_json(problems, code))
        return code
    _print_status(overview, leading, {shard for one in stuck.values() for shard in one.shards})
    for part, number, progress in transfers:
        print_lines(f"{part_label(part)}: replica {number} {progress.describe()}")
    sys.stdout.flush()
    print_warnings(warnings)
    for problem in [*[one.reason for one in stuck.values()], *problems]:
        log_line(problem)
    return code


def _ask_replicas(
    store: Deployment, overview: Overview
) -> tuple[dict[int, dict[int, Status]], list[StatusWarning]]:
    """Return the statuses of the replicas by part and id, and the warnings about them. Raises
    EngineError without the admin key."""
    from concurrent.futures import ThreadPoolExecutor

    from engine.kv.admin.status_warnings import find_warnings
    from engine.shards.admin.outages import find_outages
    from engine.shards.deployments.deployment import ANSWER_SECONDS

    def ask(part: int) -> tuple[dict[int, Status], list[StatusWarning]]:
        works = overview.groups.get(part) if part else not overview.controller_problem
        if not works and ("://" in store.location or store.known_problem(part)):
            return {}, []  # the overview has all that is known
        try:
            replicas = store.admin(part)
            found = replicas.statuses(ANSWER_SECONDS)
        except EngineError:
            if works and part != CONTROLLER:
                raise
            return {}, []  # its admin endpoints are unknown
        if not (works or found or replicas.folder):
            return {}, []  # the overview names the hosts, and the recovery
        return found, [*find_outages(replicas, found).warnings(part), *find_warnings(found, part)]

    parts = [*overview.groups, CONTROLLER]
    with ThreadPoolExecutor(len(parts)) as threads:
        answers = dict(zip(parts, threads.map(ask, parts), strict=True))
    warnings = [warning for _, found in answers.values() for warning in found]
    return {part: statuses for part, (statuses, _) in answers.items()}, warnings


def _status_json(
    overview: Overview, leaders: dict[int, Status], stuck: dict[int, GroupFault]
) -> dict[str, object]:
    groups = [
        {
            "group": group,
            "answers": answer is not None,
            "member": group in overview.configuration.groups,
            "quota": quota_json(leaders[group]) if group in leaders else None,
            "problem": stuck[group].reason if group in stuck else overview.reasons.get(group),
            "shards_stuck": stuck[group].shards if group in stuck else (),
            "shards_down": overview.faults[group].shards if group in overview.faults else (),
        }
        for group, answer in overview.groups.items()
    ]
    return {
        "configuration": overview.configuration.number,
        "groups": groups,
        "shards": [place._asdict() for place in overview.places],
        "controller_answers": not overview.controller_problem,
    }


def _print_status(overview: Overview, leaders: dict[int, Status], stuck: set[int]) -> None:
    from engine.shards.admin.shard_map import format_shards

    configuration, places = overview.configuration, overview.places
    if overview.controller_problem:
        print_lines("the shard controller does not answer: groups serve, but cannot be changed")
    print_lines(f"configuration {configuration.number}, {len(places)} shards")
    owned = Counter(configuration.owners)
    for group, answer in overview.groups.items():
        suffix = "; has not joined" if group in overview.unjoined else "; has left"
        suffix = "" if group in configuration.groups else suffix
        if answer is None:
            shards = overview.faults[group].shards if group in overview.faults else ()
            print_lines(f"group {group}: down, with {format_shards(shards)}{suffix}")
            continue
        served = [one for one in answer.shards if one.state == "serving"]
        moving = len(answer.shards) - len(served)
        keys, size = sum(one.keys for one in served), sum(one.size for one in served)
        text = f"group {group}: owns {owned[group]} shards, serves {len(served)}, {keys:,} keys, "
        text += f"{size:,} bytes" + (f", {moving} moving" if moving else "")
        text += quota_suffix(leaders[group]) if group in leaders else ""
        print_lines(text + suffix)
    print_lines(f"{'shard':>5}  {'slots':<11}  {'group':>5}  {'keys':>10}  {'bytes':>13}  state")
    for place in places:
        first, last = place.slots
        key_count = "" if place.keys is None else f"{place.keys:,}"
        size_text = "" if place.bytes is None else f"{place.bytes:,}"
        is_moving = place.state == "moving" and place.holder not in (0, place.owner)
        state = f"moving from group {place.holder}" if is_moving else place.state
        state += f", stuck: group {place.owner} has no room" if place.shard in stuck else ""
        print_lines(
            f"{place.shard:>5}  {f'{first}-{last}':<11}  {place.owner:>5}  {key_count:>10}  "
            f"{size_text:>13}  {state}"
        )
