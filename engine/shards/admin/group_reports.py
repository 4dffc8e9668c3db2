"""Status reports that the groups of a sharded store give about themselves. Fetching them does not
involve the shard controller."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Unpack

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.messages import Configuration, GetConfiguration
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.record import Record
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner, ClientOptions
from engine.sansio import Link, Nanos
from engine.shards.messages import GetGroupDetails, GetShards, GroupDetails, GroupShards
from engine.shards.registry import Registry

ANSWER_SECONDS = 2.0
"""Default time after which a group that has not answered counts as down."""


class GroupReport(Record):
    """State of a group as reported by its leader or, if it has none, by the replica with the
    highest term.

    `configuration` is the shard configuration that the group has adopted; None if it has none yet.
    The remaining fields, such as the group's random identity, come from its `GroupDetails` message.
    """

    shards: GroupShards
    configuration: ShardConfiguration | None
    identity: str = ""
    registry: Registry | None = None
    endpoints: Mapping[int, GroupEndpoints] = {}
    owner_history: tuple[tuple[int, ...], ...] = ()
    refusal: str = ""

    @property
    def is_admitted(self) -> bool:
        """Return whether the group has adopted a shard configuration, and reports no reason why it
        cannot follow the shard controller, such as having been refused."""
        return self.configuration is not None and not self.refusal

    def is_of(self, group: int, registry: Registry | None) -> bool:
        """Return whether this report really comes from group number `group` of this store, and not
        from another group that runs at its address. The sender must have that number. Its random
        identity and that of its store must not contradict `registry`, which records them."""
        if self.shards.group != group or registry is None:
            return self.shards.group == group
        is_foreign = self.registry is not None and self.registry.store != registry.store
        return not is_foreign and registry.identity_of(group) in ("", self.identity)


class _ReportCall(RetryingCall[None]):
    """Call that requests a report from all replicas of several groups. It ends once, for each
    group, the leader or every replica has answered.

    Each replica gets three requests and answers them in order, so its report is complete when the
    last answer, `GroupShards`, arrives.
    """

    def __init__(self, groups: Mapping[int, Sequence[str]], timeout: Nanos | None) -> None:
        super().__init__(timeout, set())
        self._groups = groups
        self._configurations: dict[str, ShardConfiguration | None] = {}
        self._details: dict[str, GroupDetails] = {}
        self._reports: dict[str, GroupReport] = {}

    def report_of(self, group: int) -> GroupReport | None:
        """Return the report of a group's leader, or else that with the highest term, or None."""
        found = [self._reports[one] for one in self._groups[group] if one in self._reports]
        return max(found, key=lambda one: (one.shards.leads, one.shards.term), default=None)

    def _is_complete(self, group: int) -> bool:
        report = self.report_of(group)
        has_leader = report is not None and report.shards.leads
        return has_leader or all(server in self._reports for server in self._groups[group])

    def send_request(self, now: Nanos) -> None:
        waiting = [group for group in self._groups if not self._is_complete(group)]
        for server in [server for group in waiting for server in self._groups[group]]:
            self._ask(server)
        if not waiting:
            self.finish(None)

    def _ask(self, server: str) -> None:
        for request in (GetConfiguration(0, -1), GetGroupDetails(0), GetShards(0)):
            self.send(server, request, read_only=True)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        server = link.principal
        if type(message) is Configuration:
            self._configurations[server] = message.configuration
        elif type(message) is GroupDetails:
            self._details[server] = message
        elif type(message) is GroupShards and server in self._configurations:
            configuration = self._configurations[server] if message.group else None
            details = self._details.get(server, ())[1:]
            self._reports[server] = GroupReport(message, configuration, *details)
            if all(map(self._is_complete, self._groups)):
                self.finish(None)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self._ask(link.principal)

    def timeout_text(self) -> str:
        return "No answer from the leader of a group"


def ask_groups(
    groups: Mapping[int, Sequence[str]], **options: Unpack[ClientOptions]
) -> dict[int, GroupReport | None]:
    """Ask groups at their client endpoints, all at once, and return their reports; None for a group
    of which no replica answers within the timeout, by default `ANSWER_SECONDS`."""
    options.setdefault("timeout", ANSWER_SECONDS)
    with closing(CallRunner(**options)) as runner, suppress(ConnectionFailed, RefusedError):
        call = _ReportCall(groups, runner.timeout_ns)
        runner.run(call)
    return {group: call.report_of(group) for group in groups}
