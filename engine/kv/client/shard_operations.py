"""Requests to a sharded store: which shard a command belongs to, and how a command for all shards
is divided and its answers merged.

Each shard counts its own revisions. So the revision in the answer to a command for all shards is
one large integer that packs the revisions of all of them. It can be passed to a watch or a
compaction like any other revision.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from random import Random
from typing import Any

from engine.errors import OutcomeUnknown, UsageError
from engine.kernels.request_frames import slot_of
from engine.kv import commands
from engine.kv.commands import Answer, Command
from engine.kv.sharding import shard_of
from engine.kv.state.leases import ALL_SHARDS_LEASE

KEY_OPERATIONS = commands.operations_with("key")
RANGE_OPERATIONS = commands.operations_with("start")
ROWS_MIN = 64
"""Smallest page size that is requested from each shard when a range without a limit is read,
however many shards there are."""


# --- revisions ------------------------------------------------------------------------------------


def pack_revisions(revisions: Sequence[int]) -> int:
    """Pack the revisions of all shards into one integer. It is greater than any revision of a
    single shard, unless there is only one shard.

    Its fields, from the lowest bit: the width of a difference (8 bits), the number of shards (15
    bits), the lowest revision (64 bits), each shard's difference from that revision, and a final 1
    bit.
    """
    if len(revisions) == 1:
        return revisions[0]
    lowest = min(revisions)
    width, packed = (max(revisions) - lowest).bit_length(), 1
    for revision in reversed(revisions):
        packed = packed << width | revision - lowest
    return ((packed << 64 | lowest) << 15 | len(revisions)) << 8 | width


def unpack_revisions(packed: int, shard_count: int) -> list[int]:
    """Unpack the result of `pack_revisions` into the revision of each shard; 0 stands for revision
    0 in all shards. Raises UsageError for a plain revision, such as that of a single key."""
    if packed == 0 or (shard_count == 1 and packed <= commands.INTEGER_MAX):
        return [packed] * shard_count
    width, count, lowest = packed & 255, packed >> 8 & 0x7FFF, packed >> 23 & (1 << 64) - 1
    differences, mask = packed >> 87, (1 << width) - 1
    if count != shard_count or differences >> count * width != 1:
        raise UsageError(
            "The revision of one key says nothing about the other shards of a sharded store: use "
            "the revision of a range, of `info` or of an earlier watch."
        )
    revisions = [lowest + (differences >> shard * width & mask) for shard in range(shard_count)]
    if max(revisions) > commands.INTEGER_MAX:
        raise UsageError("This is no revision: use that of a range, of `info` or of a watch.")
    return revisions


def shard_count_of(revision: int) -> int:
    """Return the number of shards whose revisions are in `revision`; 1 for a plain revision."""
    return 1 if revision <= commands.INTEGER_MAX else revision >> 8 & 0x7FFF


def revision_of_key(revision: int, key: bytes) -> int:
    """Return the revision of a key's shard, given that of a whole store, plain or sharded."""
    shard_count = shard_count_of(revision)
    return unpack_revisions(revision, shard_count)[shard_of(key, shard_count)]


def has_packed_revision(command: Command) -> bool:
    """Return whether a command has a revision that combines those of all shards in one integer
    (`pack_revisions`)."""
    if command[0] in (commands.RANGE, commands.SCAN):
        return bool(command[4] > commands.INTEGER_MAX)
    return bool(command[0] == commands.COMPACT and command[1] > commands.INTEGER_MAX)


def at_shard_revisions(command: Command, shard_count: int) -> list[Command]:
    """Return a copy of a RANGE or SCAN for each shard. If the command reads at a revision that
    combines those of all shards (`pack_revisions`), each copy reads at its own shard's revision.
    Raises UsageError."""
    revision = commands.revision_to_read(command)
    # A scan with a plain revision began before the store was sharded, and that is in every shard.
    if revision is None or (command[4] & commands.IN_SCAN and revision <= commands.INTEGER_MAX):
        return [command] * shard_count
    revisions = unpack_revisions(revision, shard_count)
    return [commands.at_revision(command, min(one, commands.REVISION_MAX)) for one in revisions]


# --- routing --------------------------------------------------------------------------------------


def find_shard(command: Command, shard_count: int) -> int | None:
    """Return the shard of a command, or None if it concerns all shards. Raises UsageError for a
    transaction whose keys are in different slots."""
    op = command[0]
    if op in KEY_OPERATIONS or (op in RANGE_OPERATIONS and command[2] is None):
        return shard_of(command[1], shard_count)
    if op == commands.TXN:
        return _find_txn_shard(command, shard_count)
    if op == commands.COMPACT and has_packed_revision(command):
        return None  # no frame can carry it before it is divided
    return 0 if op == commands.LIMITS or shard_count == 1 else None


def spans_shards(command: Command) -> bool:
    """Return whether a store of several shards would divide a command among them, or refuse it
    because its keys are in different slots."""
    try:
        return find_shard(command, 2) is None
    except UsageError:
        return True


def _find_txn_shard(command: Command, shard_count: int) -> int:
    keys = [compare[0] for compare in command[1]]
    for operation in commands.operations_in(command):
        if operation[0] in RANGE_OPERATIONS and operation[2] is not None:
            raise UsageError(
                "A transaction in a sharded store cannot use a range of keys, since they are in "
                "different slots: name each key, and give all keys the same {hash tag}."
            )
        keys.append(operation[1])
    if len({slot_of(key) for key in keys}) > 1:
        raise UsageError(
            "The keys of a transaction in a sharded store must be in the same slot: give them a "
            "common hash tag, as in {user1}.name and {user1}.age."
        )
    return shard_of(keys[0], shard_count) if keys else 0


# --- commands for all shards ----------------------------------------------------------------------


class MergedAnswer(tuple[Any, ...]):
    """Successful answer to a command for all shards; `parts` has the answer of each shard."""

    parts: Sequence[Answer]


@cache
def routing_keys(shard_count: int) -> list[bytes]:
    """Return a key of each shard, by which a request can be sent to that shard alone."""
    keys: dict[int, bytes] = {}
    candidates = (b"%d" % number for number in itertools.count())
    while len(keys) < shard_count:
        key = next(candidates)
        keys.setdefault(shard_of(key, shard_count), key)
    return [keys[shard] for shard in range(shard_count)]


def divide(command: Command, shard_count: int, rng: Random) -> list[Command]:
    """Split a command that concerns all shards into one command for each shard. Raises
    UsageError."""
    op, *arguments = command
    if op == commands.RANGE:
        start, end, limit, flags = arguments
        limit = limit or max(ROWS_MIN, 2 * commands.ROWS_MAX // shard_count)
        return at_shard_revisions(commands.key_range(start, end, limit, flags), shard_count)
    if op == commands.SCAN:
        return at_shard_revisions(command, shard_count)
    if op == commands.COMPACT:
        revisions = unpack_revisions(arguments[0], shard_count)
        return [commands.compact(revision) for revision in revisions]
    if op == commands.LEASE_GRANT and not arguments[1]:
        lease = ALL_SHARDS_LEASE | rng.getrandbits(52)
        return [commands.lease_grant(arguments[0], lease)] * shard_count
    return [command] * shard_count


def merge(command: Command, answers: Sequence[Answer]) -> Answer:
    """Merge the `answers` of all shards into one answer to `command`. Raises OutcomeUnknown if some
    shards have deleted their part of a range and others have refused."""
    op = command[0]
    if op in (commands.LEASE_GET, commands.LEASE_KEEP_ALIVE, commands.LEASE_REVOKE):
        return _merge_lease(command, answers)
    rejected = [answer for answer in answers if answer[0] != commands.OK]
    if rejected:
        if len(rejected) < len(answers) and op == commands.DELETE_RANGE:
            raise OutcomeUnknown("Only a part of the range was deleted: repeat the request.")
        others = [one for one in rejected if one[0] not in (commands.COMPACTED, commands.FUTURE)]
        return others[0] if others else _merge_unavailable(command, answers)
    revision = pack_revisions([answer[1] for answer in answers])
    rest = MERGES[op](command, answers) if op in MERGES else answers[0][2:]
    merged = MergedAnswer((commands.OK, revision, *rest))
    merged.parts = answers
    return merged


def _merge_unavailable(command: Command, answers: Sequence[Answer]) -> Answer:
    """Merge the answers to a range read if some shards cannot read the requested revision.

    The result is FUTURE if any shard has not reached the revision, otherwise COMPACTED.
    """
    current = pack_revisions([answer[1] for answer in answers])
    if any(answer[0] == commands.FUTURE for answer in answers):
        return commands.FUTURE, current
    wanted = unpack_revisions(commands.revision_to_read(command) or 0, len(answers))
    oldest = [
        answer[2] if answer[0] == commands.COMPACTED else revision
        for answer, revision in zip(answers, wanted, strict=True)
    ]
    return commands.COMPACTED, current, pack_revisions(oldest)


def _merge_lease(command: Command, answers: Sequence[Answer]) -> Answer:
    """Merge the shards' answers to the lookup, renewal or revocation of a lease.

    A lease that was granted in all shards, or before the store was sharded, must still exist in
    every shard to be looked up or renewed. If only some shards have it, the answer is NOT_FOUND
    with an explanation.
    """
    found = [answer for answer in answers if answer[0] == commands.OK]
    rejected = [a for a in answers if a[0] not in (commands.OK, commands.NOT_FOUND)]
    if rejected:
        return rejected[0]
    is_shared = command[1] >= ALL_SHARDS_LEASE or len(found) > 1
    everywhere = is_shared and command[0] != commands.LEASE_REVOKE
    if not found:
        return answers[0]
    if everywhere and len(found) < len(answers):
        message = (
            f"Lease {command[1]} exists in only {len(found)} of {len(answers)} shards, since it is "
            "just ending, a group was down when it was granted or revoked, or a group was restored "
            "from an older backup: revoke it, and grant a new one."
        )
        return *next(answer for answer in answers if answer[0] != commands.OK), message
    revision = pack_revisions([answer[1] for answer in answers])
    if command[0] == commands.LEASE_REVOKE:
        return commands.OK, revision, sum([answer[2] for answer in found])
    if command[0] == commands.LEASE_KEEP_ALIVE:
        return commands.OK, revision, min([answer[2] for answer in found])
    remaining, keys = min([answer[3] for answer in found]), sum([answer[4] for answer in found])
    return commands.OK, revision, found[0][2], remaining, keys


def _merge_range(command: Command, answers: Sequence[Answer]) -> Answer:
    """Merge the shards' answers to a RANGE into one sorted page. If a shard has more keys than it
    returned, the page ends at that shard's last key, so that no key is skipped."""
    _, _, _, limit, flags = command
    total = sum([answer[3] for answer in answers])
    reverse = bool(flags & commands.REVERSE)
    rows = sorted([row for answer in answers for row in answer[4]], reverse=reverse)
    cuts = [answer[4][-1][0] for answer in answers if answer[2] and answer[4]]
    if cuts and reverse:
        rows = [row for row in rows if row[0] >= max(cuts)]
    elif cuts:
        rows = [row for row in rows if row[0] <= min(cuts)]
    rows = rows[: min(limit or commands.ROWS_MAX, commands.ROWS_MAX)]
    is_cut = not flags & commands.COUNT_ONLY and len(rows) < total
    if all(len(answer) > 5 for answer in answers):  # no shard has ignored the revision
        return is_cut, total, tuple(rows), commands.revision_to_read(command)
    return is_cut, total, tuple(rows)


def _merge_leases(command: Command, answers: Sequence[Answer]) -> Answer:
    """Merge the shards' lists of leases; a lease that exists in several shards is listed once. If
    the lists are ordered by id and a shard has more, the result ends at that shard's last id, so
    that no lease is skipped."""
    merged: dict[int, Answer] = {}
    for lease, ttl, remaining, keys in [row for answer in answers for row in answer[3]]:
        _, _, least, others = merged.get(lease, (lease, ttl, remaining, 0))
        merged[lease] = lease, ttl, min(least, remaining), keys + others
    cut_off = [answer for answer in answers if answer[2]]
    if command[1] >= commands.AFTER_ID:
        last = min([answer[3][-1][0] for answer in cut_off], default=commands.INTEGER_MAX)
        rows = sorted([row for row in merged.values() if row[0] <= last])
        return bool(cut_off), tuple(rows), command[1] - commands.AFTER_ID
    rows = list(merged.values())[: command[1]]
    return bool(cut_off) or len(rows) < len(merged), tuple(rows)


def _merge_info(_: Command, answers: Sequence[Answer]) -> Answer:
    columns = list(zip(*answers, strict=True))[2:]
    time, *counts, compacted = columns
    return max(time), *map(sum, counts), pack_revisions(compacted)


def _merge_sum(_: Command, answers: Sequence[Answer]) -> Answer:
    return (sum([answer[2] for answer in answers]),)


def _merge_compacted(_: Command, answers: Sequence[Answer]) -> Answer:
    return (pack_revisions([answer[2] for answer in answers]),)


MERGES: Mapping[int, Callable[[Command, Sequence[Answer]], Answer]] = {
    commands.RANGE: _merge_range,
    commands.SCAN: _merge_range,
    commands.LEASES: _merge_leases,
    commands.INFO: _merge_info,
    commands.DELETE_RANGE: _merge_sum,
    commands.COMPACT: _merge_compacted,
}
"""Functions that merge the shards' answers, by op code. Each returns the fields that follow the
revision. For other commands all shards give the same fields, so those of the first are used."""
