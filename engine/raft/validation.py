"""Validation of messages from peers: malformed or impossible ones are dropped.

Authenticated members are trusted to follow the protocol, but a bit may flip in transit and another
version may have a bug. A dropped message has the same effect as a lost one. Each message is checked
against the state of the member at the time when it is handled, after earlier messages of the same
batch.
"""

from __future__ import annotations

from typing import TypeGuard

from engine.kernels.checksum import crc32c
from engine.raft.membership import decode_configuration
from engine.raft.messages import AppendEntries, AppendReply, InstallSnapshot, Message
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
    """Return whether the node can handle this message safely."""
    if type(message) is AppendReply:
        if min(message) < 0 or max(message) >= NUMBER_MAX:
            return False
        # A follower cannot match entries beyond the leader's last index.
        return message.match <= raft.log.last or message.term != raft.term
    if type(message) is AppendEntries:
        numbers = message[:-1]
        if min(numbers) < 0 or max(numbers) >= NUMBER_MAX or message.previous_term > message.term:
            return False
        if message.entries and not _entries_are_valid(raft, message):
            return False
        return _sender_may_lead(raft, message)
    if not isinstance(message, Message):
        return False
    if any(type(value) is int and not 0 <= value < NUMBER_MAX for value in message):
        return False
    if type(message) is InstallSnapshot:
        if not message.last or message.offset + len(message.data) > message.size:
            return False
        return message.last_term <= message.term and _sender_may_lead(raft, message)
    return True


def _sender_may_lead(raft: Raft, message: AppendEntries | InstallSnapshot) -> bool:
    """Return whether the sender may be the leader: a term has only one."""
    return message.term != raft.term or raft.leader in (0, message.sender)


def _entries_are_valid(raft: Raft, request: AppendEntries) -> bool:
    """Return whether terms do not decrease, checksums match, and no committed entry would
    change."""
    term = request.previous_term
    for entry_term, kind, crc, body in request.entries:
        if not term <= entry_term <= request.term or crc32c(body) != crc:
            return False
        if kind not in PLAIN_KINDS and not (kind == CONFIG and _configuration_is_valid(body)):
            return False
        term = entry_term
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
