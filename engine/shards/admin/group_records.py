"""What the groups of a sharded store know about it: the configuration, identities and endpoints.
This is collected from the groups alone, so it works while the shard controller is lost."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial, reduce

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.record import Record
from engine.shards.admin.group_reports import GroupReport
from engine.shards.deployments.deployment import Deployment
from engine.shards.registry import Registry, merge_registries
from engine.waiting import Deadline

WAIT_SECONDS = 60.0
"""Time limit for waiting on something that groups do by themselves, such as applying their log or
finishing a shard move."""


class GroupRecords(Record):
    """Combined knowledge of the groups about their sharded store.

    `configuration` is the newest one that any group has adopted. `registry` holds the identities of
    the store and its groups; it is None for a store of release 0.2. `endpoints` covers all groups
    that have ever joined, and `reports` the groups that answered.
    """

    configuration: ShardConfiguration
    registry: Registry | None
    endpoints: Mapping[int, GroupEndpoints]
    reports: Mapping[int, GroupReport]


def collect_records(store: Deployment) -> GroupRecords:
    """Ask all groups what they know about the store, and merge their answers. Groups that are empty
    or have been replaced are ignored.

    Raises ConnectionFailed if no usable group answers, or RefusedError if the groups belong to
    different stores.
    """
    from concurrent.futures import ThreadPoolExecutor

    groups = store.group_numbers()
    with ThreadPoolExecutor(len(groups) or 1) as threads:
        list(threads.map(partial(has_leader, store), groups))
    answers = {group: one for group, one in store.group_reports().items() if one is not None}
    registry = _merge({group: one.registry for group, one in answers.items() if one.registry})
    reports = {group: one for group, one in answers.items() if one.is_of(group, registry)}
    followed = [(one.configuration, one) for one in reports.values() if one.configuration]
    if not followed:
        problem = next(filter(None, map(store.known_problem, groups)), "")
        raise ConnectionFailed(problem or f"No group of {store.location} answers: start them.")
    endpoints: dict[int, GroupEndpoints] = {}
    for configuration, report in sorted(followed, key=lambda pair: pair[0].number):
        endpoints |= {**report.endpoints, **configuration.groups}
    return GroupRecords(configuration, registry, dict(sorted(endpoints.items())), reports)


def _merge(registries: Mapping[int, Registry]) -> Registry | None:
    """Merge the groups' copies of the registry, which records the random identities of the store
    and of each group. Return None if there are no copies. Raises RefusedError if they belong to
    different stores."""
    first = min(registries, default=0)
    for group, registry in registries.items():
        if registry.store != registries[first].store:
            raise RefusedError(
                f"Groups {first} and {group} belong to different stores: stop the foreign one."
            )
    return reduce(merge_registries, registries.values()) if registries else None


def has_leader(store: Deployment, part: int) -> bool:
    """Return whether a group or the shard controller has a leader. If it has, first wait until the
    leader has applied its log, since until then it would report an outdated state. Raises
    RefusedError without an operator's key."""
    if store.known_problem(part):
        return False
    admin, deadline = store.admin(part), Deadline(WAIT_SECONDS)
    try:
        status = first = admin.wait_for_leader()[1]
        while status.applied < min(first.last, status.last) and deadline.wait():
            status = admin.wait_for_leader()[1]
    except ConnectionFailed:
        return False
    return True


def shards_in_state(reports: Mapping[int, GroupReport], state: str) -> dict[int, int]:
    """Return a map from each shard that is in `state` to a group that reports it so. The states are
    "serving", "frozen" (no longer served, and kept for handover to another group) and "arriving"
    (being copied from another group)."""
    return {
        one.shard: group
        for group, report in reports.items()
        for one in report.shards.shards
        if one.state == state
    }


def format_groups(groups: Iterable[int]) -> str:
    """Return "group 2" or "groups 2, 3"."""
    numbers = sorted(groups)
    noun = "groups" if len(numbers) > 1 else "group"
    return f"{noun} {', '.join(map(str, numbers))}"
