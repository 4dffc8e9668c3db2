"""Validation of messages from peers: malformed or impossible ones are dropped.

Authenticated members are trusted to follow the protocol, but a bit may flip in transit and another
version may have a bug. A dropped message has the same effect as a lost one. Each message is checked
against the state of the member at the time when it is handled, after earlier messages of the same
batch.
"""

from __future__ import annotations

from typing import Any, TypeGuard

from engine.kernels.checksum import crc32c
from engine.raft.membership import decode_configuration
from engine.raft.messages import MESSAGES, AppendEntries, AppendReply, InstallSnapshot, Message
from engine.raft.node import Raft
from engine.sansio import Link
from engine.storage.entries import COMMAND, CONFIG, NOOP
from engine.wire.codec import DecodeError

__all__ = ["NUMBER_MAX", "ValidatingRaft", "is_valid"]

NUMBER_MAX = 1 << 62
PLAIN_KINDS = (COMMAND, NOOP)


class ValidatingRaft(Raft):
    """Raft node that drops invalid messages before it handles them."""

    malformed = 0
    """Number of dropped messages."""

    def _receive(self, link: Link, message: object) -> None:
        if is_valid(message, self):
            Raft._receive(self, link, message)
        else:
            self.malformed += 1


def is_valid(message: object, raft: Raft) -> TypeGuard[Message]:
    """Return whether `message` is a Raft message whose fields are in range, and possible in the
    current state of `raft`. For example, a follower cannot have more of the log than its leader."""
    if type(message) not in MESSAGES:
        return False
    checked: Any = message
    for value in checked:
        if type(value) is int and not 0 <= value < NUMBER_MAX:
            return False
    if type(message) is AppendReply:
        # A follower cannot match entries beyond the leader's last index.
        return message.match <= raft.log.last or message.term != raft.term
    if type(message) is AppendEntries:
        return _request_is_valid(raft, message)
    if type(message) is InstallSnapshot:
        if not message.last or message.offset + len(message.data) > message.size:
            return False
        return message.last_term <= message.term and _sender_may_lead(raft, message)
    return True


def _request_is_valid(raft: Raft, request: AppendEntries) -> bool:
    if request.previous_term > request.term:
        return False
    if request.entries and not _entries_are_valid(raft, request):
        return False
    return _sender_may_lead(raft, request)


def _sender_may_lead(raft: Raft, message: AppendEntries | InstallSnapshot) -> bool:
    """Return False if the message is of the current term, and another member is already known to
    lead that term. Otherwise return True."""
    return message.term != raft.term or raft.leader in (0, message.sender)


def _entries_are_valid(raft: Raft, request: AppendEntries) -> bool:
    """Return whether the entries of an `AppendEntries` are valid: their terms do not decrease,
    their checksums match, they are well-formed, and none would replace a committed entry."""
    term = request.previous_term
    for entry in request.entries:
        if not term <= entry.term <= request.term or crc32c(entry.body) != entry.crc:
            return False
        kind, term = entry.kind, entry.term
        if kind not in PLAIN_KINDS and not (kind == CONFIG and _configuration_is_valid(entry.body)):
            return False
    if request.previous >= raft.commit_index:
        return True
    decided = request.entries[: raft.commit_index - request.previous]
    for index, entry in enumerate(decided, request.previous + 1):
        if index > raft.log.base and raft.log.term(index) != entry.term:
            return False
    return True


def _configuration_is_valid(body: bytes) -> bool:
    try:
        return bool(decode_configuration(body).voters)
    except DecodeError:
        return False
