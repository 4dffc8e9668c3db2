"""Overview of a running sharded store: where each shard is, and which groups fail."""

from __future__ import annotations

from collections.abc import Mapping

from engine.errors import ConnectionFailed, EngineError
from engine.kv.quota import MOVE_PERCENT, quota_of
from engine.kv.sharding import ShardConfiguration
from engine.record import Record
from engine.replica.client_messages import Status
from engine.shards.admin.group_reports import GroupReport
from engine.shards.admin.shard_map import (
    MOVING,
    SERVING,
    UNREACHABLE,
    ShardPlace,
    format_shards,
    locate_shards,
)
from engine.shards.deployments.deployment import ANSWER_SECONDS, CONTROLLER, Deployment
from engine.shards.messages import GroupShards
from engine.shards.registry import Registry
from engine.terminal import command_line


class GroupFault(Record):
    """Problem of a group that the store depends on: a message for the operator, and the shards that
    are affected."""

    reason: str
    shards: tuple[int, ...]


class Overview(Record):
    """State of a sharded store, as collected by `survey`.

    * `controller_problem` is an error message, or "" if the shard controller works.
    * `groups` has the shards that each group reports; None for a group that does not work.
    * `reasons` has an error message for each group that does not work.
    * `places` has the owner and the current location of each shard.
    * `faults` has the failing groups that are in the configuration or may hold a shard.
    * `unjoined` has the groups that have never been in a configuration.
    """

    configuration: ShardConfiguration
    controller_problem: str
    groups: dict[int, GroupShards | None]
    reasons: dict[int, str]
    places: list[ShardPlace]
    faults: dict[int, GroupFault]
    unjoined: set[int]

    def problems(self) -> list[str]:
        """Return messages for the operator about a failing shard controller and each failing
        group."""
        found = [self.controller_problem] if self.controller_problem else []
        for group, (reason, shards) in self.faults.items():
            down = f" Down with group {group}: {format_shards(shards)}." if shards else ""
            found.append(reason + down)
        if self.controller_problem and self.faults:
            without = " ".join(f"--without {group}" for group in self.faults)
            found.append(
                "If the data of the controller and of a group is lost, run `engine shards "
                f"rebuild-controller {command_line(without.split())}` first, then `engine shards "
                "restore FILE --group N`."
            )
        return found

    def stuck_moves(self, group: int, leader: Status | None) -> GroupFault | None:
        """Return the shards that cannot move to `group` because it is too close to its quota, with
        a message; None if there are none. `leader` is the status of the group's leader.

        A shard that its old group has already handed over is never stuck: it arrives whatever the
        quota.
        """
        figures = quota_of(dict(leader.figures)) if leader else None
        if figures is None or figures.percent < MOVE_PERCENT:
            return None
        answers = filter(None, self.groups.values())
        served = {one.shard for answer in answers for one in answer.shards if one.state == SERVING}
        coming = [one.shard for one in self.places if (one.owner, one.state) == (group, MOVING)]
        shards = tuple(sorted(served.intersection(coming)))
        reason = (
            f"The move of {format_shards(shards)} is stuck, since group {group} uses "
            f"{figures.describe()} and takes shards only below {MOVE_PERCENT} % of its quota: "
            "delete keys, raise it with `engine kv quota`, or run `engine shards cancel`."
        )
        return GroupFault(reason, shards) if shards else None


def survey(store: Deployment) -> Overview:
    """Query the shard controller and all groups, and return the state of the store. Raises
    ConnectionFailed if none of them answers."""
    configuration, registry, controller_problem = _ask_controller(store)
    reports = store.group_reports()
    if configuration is None:
        adopted = [one.configuration for one in reports.values() if one and one.configuration]
        if not adopted:
            known = [controller_problem, *group_problems(store, reports, None).values()]
            raise ConnectionFailed(" ".join(dict.fromkeys(known)))
        configuration = max(adopted, key=lambda one: one.number)
    reports = dict(sorted((dict.fromkeys(configuration.groups) | reports).items()))
    reasons = group_problems(store, reports, registry)
    groups = {
        group: one.shards if one and one.shards.leads and one.is_of(group, registry) else None
        for group, one in reports.items()
    }
    places = locate_shards(configuration, groups)
    down: dict[int, list[int]] = {group: [] for group in reasons if group in configuration.groups}
    for place in places:
        if place.state == UNREACHABLE:
            down.setdefault(_likely_holder(place, reports, groups), []).append(place.shard)
    faults = {group: GroupFault(reasons[group], tuple(down[group])) for group in sorted(down)}
    joined = {group for one in reports.values() if one for group in one.endpoints}
    unjoined = reports.keys() - joined - configuration.groups.keys() if joined else set()
    return Overview(configuration, controller_problem, groups, reasons, places, faults, unjoined)


def _ask_controller(store: Deployment) -> tuple[ShardConfiguration | None, Registry | None, str]:
    """Query the shard controller. Return its newest configuration, its registry of group
    identities, and an error message ("" if it works). The first two are None if it does not answer.
    """
    if problem := store.known_problem(CONTROLLER):
        return None, None, problem
    try:
        with store.connect_controller(ANSWER_SECONDS) as controller:
            configuration, registry = controller.query(), controller.registry()
    except EngineError as error:
        advice = f" {store.advice(CONTROLLER)}" if isinstance(error, ConnectionFailed) else ""
        return None, None, f"The shard controller does not answer: {error}{advice}"
    if registry and registry.conflict:
        return configuration, registry, f"The groups cannot be changed, since {registry.conflict}."
    return configuration, registry, ""


def group_problems(
    store: Deployment, reports: Mapping[int, GroupReport | None], registry: Registry | None
) -> dict[int, str]:
    """Return an error message for each group that cannot receive or serve shards, by group
    number."""
    found = {}
    for group, report in reports.items():
        if report is None:
            silence = f"No replica of group {group} answers. {store.advice(group)}"
            found[group] = store.known_problem(group) or silence
        elif report.refusal:
            found[group] = refusal_text(group, report)
        elif not report.shards.leads:
            found[group] = f"Group {group} has no leader: start a majority of its replicas."
        elif not report.is_of(group, registry):
            found[group] = (
                f"The replicas at the endpoints of group {group} do not have its data: start them "
                f"with the right folders, or run `engine shards restore FILE --group {group:d}`."
            )
    return found


def refusal_text(group: int, report: GroupReport) -> str:
    """Return the error message for a group that the shard controller has refused, or that cannot
    follow it for another reason."""
    return f"Group {group} does not follow the shard controller: {report.refusal.rstrip('.')}."


def _likely_holder(
    place: ShardPlace,
    reports: Mapping[int, GroupReport | None],
    groups: Mapping[int, GroupShards | None],
) -> int:
    """Return the group that probably holds an unreachable shard: of the groups that do not work,
    the one that owned the shard most recently."""
    histories = [one.owner_history for one in reports.values() if one and one.owner_history]
    owners = [place.owner, *[group for one in histories for group in one[place.shard]], *groups]
    failed = (group for group in owners if group in groups and groups[group] is None)
    return next(failed)
