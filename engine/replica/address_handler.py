"""Handling of `engine.replica.address_messages` in the event loop of a replica process."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from engine.errors import RefusedError
from engine.raft.messages import Appended, ChangeMembers, RaftEvent, RequestRefused
from engine.replica.address_messages import (
    ClientEndpoint,
    FindMember,
    GetMembers,
    GroupReplaced,
    MemberFound,
)
from engine.replica.address_publisher import AddressPublisher, ListeningReplica
from engine.replica.address_tracker import AddressSettings, AddressTracker
from engine.replica.bootstrap import is_wildcard
from engine.replica.client_messages import CLIENT_ROLES
from engine.runtime.stderr_log import ThrottledLog, log_info, log_warning
from engine.sansio import PEER, Link, LinkChanged, Nanos, Received, Send

if TYPE_CHECKING:
    from engine.replica.config import ReplicaConfig

_MESSAGES = frozenset((FindMember, MemberFound, GroupReplaced, ClientEndpoint))


class AddressHandler:
    """Runs an `AddressTracker` and an `AddressPublisher` for a replica. After
    `--force-new-cluster`, it also rejects the messages of members of the old group.

    `address` is the peer address that the replica advertises, or else listens on. `former_member`
    is the replica's ID before `--force-new-cluster`, or 0.
    """

    def __init__(
        self, replica: ListeningReplica, config: ReplicaConfig, address: str, former_member: int
    ) -> None:
        self._replica, self._former_member = replica, former_member
        listening = "" if is_wildcard(address) else address
        process = secrets.randbits(62)
        settings = AddressSettings(listening, config.initial_members, config.via, process)
        self._tracker = AddressTracker(replica.raft, settings)
        self._publisher = AddressPublisher(replica, config.token)
        self._old_members_log = ThrottledLog()

    def filter_events(self, events: Sequence[RaftEvent], now: Nanos) -> list[RaftEvent]:
        """Handle the messages about addresses, and return all other events. If new addresses have
        to be recorded in the log, append a membership change to the result.

        Raises RefusedError if this process must not take part in the group.
        """
        tracker = self._tracker
        passed: list[RaftEvent] = []
        for event in events:
            if type(event) is Received and event.link.role not in CLIENT_ROLES:
                if self._former_member and getattr(event.message, "to", 0) == self._former_member:
                    self._turn_away(event.link, event.message)
                    continue
                if type(event.message) in _MESSAGES:
                    self._on_message(event.link, event.message, now)
                    continue
            elif type(event) is Received and type(event.message) is GetMembers:
                self._publisher.on_message(event.link, event.message)
                continue
            elif type(event) is LinkChanged:
                self._publisher.on_link_change(event.link)
                if event.up and event.link.role == PEER:
                    tracker.due_at = now  # earlier probes were lost
            passed.append(event)
        if now >= tracker.due_at:
            self._replica.environment.send(tracker.probes(now))
            self._publisher.announce()
            self._publisher.publish()
            if (members := tracker.change()) is not None:
                context = self._replica.request_handler.add_callback(self._on_result, members)
                passed.append(ChangeMembers(context, members))
        return passed

    def _on_message(self, link: Link, message: object, now: Nanos) -> None:
        tracker, raft = self._tracker, self._replica.raft
        if type(message) is FindMember:
            if (reply := tracker.on_find(message, now)) is not None:
                self._replica.environment.send((Send(link, reply),))
        elif type(message) is ClientEndpoint:
            self._publisher.on_message(link, message)
            tracker.due_at = now
        elif type(message) is MemberFound:
            tracker.on_found(link, message, now)
            while tracker.notices:
                text, is_warning = tracker.notices.pop(0)
                if is_warning:
                    log_warning(text)
                else:
                    log_info(text)
        elif (
            type(message) is GroupReplaced
            and message.to == raft.node_id
            and message.sender in raft.membership.peers
        ):
            raise RefusedError(
                f"The group of member {raft.node_id} was replaced with --force-new-cluster at "
                f"{link.principal}: keep this data directory aside, and add a new member with an "
                "empty one."
            )

    def _turn_away(self, link: Link, message: Any) -> None:
        """Send `GroupReplaced` to a member of the group that `--force-new-cluster` has replaced.
        That member then stops, so that the old members cannot form a majority and serve clients."""
        self._replica.environment.send((Send(link, GroupReplaced(message.to, message.sender)),))
        self._old_members_log.log(
            f"old member refused: {message.sender} belongs to the group before "
            "--force-new-cluster; stop it"
        )

    def _on_result(
        self, result: Appended | RequestRefused, members: tuple[tuple[int, str, bool], ...]
    ) -> None:
        """Handle the Raft node's answer to a membership change that records the new addresses of
        moved members. If it was appended, write a log line with the addresses. A refused change is
        requested again later."""
        if type(result) is Appended:
            addresses = ",".join([f"{member}={address}" for member, address, _ in members])
            log_info(f"addresses recorded: {addresses}")
