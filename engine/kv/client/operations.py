"""Requests of the store's clients: each function builds a `PreparedRequest`, which `Store.run` and
`AsyncStore.run` send.

Keys and values are bytes; text is encoded as UTF-8. `PreparedRequest.decode` converts the response
into the result of the call, or raises an error of `engine.errors`: RefusedError and its subclasses
mean that nothing was done, OutcomeUnknown that the request may have been carried out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from engine.arguments import as_integer, as_list, as_seconds, invalid_argument
from engine.errors import OutcomeUnknown, RefusedError, UsageError
from engine.kernels.records import construct_natively
from engine.kv import commands
from engine.kv.client.kinds import WrongKind, key_text, kind_of, with_kind
from engine.kv.client.response_errors import NO_LEASE_FOR_KEY, unwrap
from engine.kv.client.response_errors import CompareFailed as CompareFailed
from engine.kv.commands import Answer
from engine.kv.commands import Text as Text
from engine.kv.commands import as_bytes as as_bytes
from engine.kv.commands import as_optional_bytes as as_optional_bytes
from engine.kv.containers import KIND_NAMES, VERSION_MASK
from engine.kv.messages import LOCAL, READ, WRITE
from engine.kv.state.leases import TTL_MS_MAX
from engine.kv.state.limits import by_position
from engine.kv.validation import (
    READS,
    TXN_OPERATIONS,
    UNPACK_ERRORS,
    WRITES,
    well_formed_command,
    well_formed_compare,
)
from engine.record import Record

__all__ = [
    "PreparedRequest", "append", "cas", "cas_revision", "compact", "configure", "delete",
    "delete_all", "delete_range", "get", "info", "lease_grant", "lease_keep_alive", "lease_revoke",
    "lease_time_to_live", "limits", "page", "put", "put_version", "txn",
]  # fmt: skip

Decode = Callable[[Answer, int], Any]
LEASE_SECONDS_MAX = TTL_MS_MAX // 1000
_MODES = WRITE, READ, LOCAL
_KEY_WRITES = commands.operations_with("key").keys() & WRITES.keys()


class KeyValue(Record):
    """Key and its value, with the revisions that created and last modified it, the number of writes
    since its creation (`version`), and the id of its lease, or 0."""

    key: bytes
    value: bytes
    created: int
    modified: int
    version: int
    lease: int

    @property
    def kind(self) -> str:
        """Return the type of the key's data: "string", "hash", "list", "set", "zset" or "stream".
        For all but a string, `value` is empty."""
        return kind_of(self.value)


class Page(Record):
    """One page of a range read: the keys `found` at `revision`. If `more` is set, the range
    continues at `commands.next_key` of the last key. `total` is the number of keys in the whole
    range."""

    revision: int
    found: tuple[KeyValue, ...]
    more: bool
    total: int


class Txn(Record):
    """Result of a transaction. `succeeded` is true if all compares held.

    `answers` has a tuple for each operation that ran, which begins with a result code of
    `engine.kv.commands`. The tuple for a `get` is (OK, revision, value, created, modified, version,
    lease), or begins with NOT_FOUND if the key does not exist.
    """

    revision: int
    succeeded: bool
    answers: tuple[Answer, ...]


class Info(Record):
    """Statistics of the whole store: its revision, its clock `time` in nanoseconds, the `size` of
    its data in bytes, and its numbers of keys, sessions and leases. The event history has been
    discarded up to the revision `compacted`."""

    revision: int
    time: int
    keys: int
    size: int
    sessions: int
    leases: int
    compacted: int


class LeaseInfo(Record):
    """Lease with its ttl and its remaining time in seconds, and its number of keys."""

    id: int
    ttl: float
    remaining: float
    keys: int


class VersionUnknown(OutcomeUnknown):
    """A retry of `put_version` found a different version. The first attempt may have caused that
    change, so it is unknown whether the put succeeded."""


class PreparedRequest(Record):
    """Request that is ready to be sent with `Store.run`.

    `mode` is `WRITE`, `READ` or `LOCAL`. With `deduplicate`, the store carries out `command` only
    once, however often it is sent. `decode(answer, attempts)` converts the response into the
    result. In a sharded store, `key` selects the shard for a command that names no key itself.
    """

    mode: int
    command: commands.Command
    deduplicate: bool
    decode: Decode
    key: bytes | None = None


class CheckedRequest(PreparedRequest):
    """Request that is known to be well formed, so that running it costs no further check."""

    __slots__ = ()

    def _replace(self, **named: Any) -> Any:
        if len(named) == 1 and "decode" in named:
            return CheckedRequest(*self[:3], named["decode"], self.key)
        return PreparedRequest(*self)._replace(**named)


construct_natively(CheckedRequest)


def checked(plan: PreparedRequest) -> PreparedRequest:
    """Validate a request that the caller may have built by hand, and return it as a
    `CheckedRequest`. Raises UsageError if it is malformed, since a replica would drop it together
    with all requests in the same message."""
    if not isinstance(plan, PreparedRequest) or not callable(plan.decode):
        raise invalid_argument("plan", "a request of `engine.kv.client.operations`", plan)
    mode, command = as_integer(plan.mode, "mode", min(_MODES), max(_MODES)), plan.command
    if not _can_be_sent(command):
        raise invalid_argument("command", "a command of `engine.kv.commands`", command)
    key = as_optional_bytes(plan.key)
    return CheckedRequest(mode, command, bool(plan.deduplicate), plan.decode, key)


def all_checked(plans: Sequence[PreparedRequest]) -> list[PreparedRequest]:
    """Validate each request in a list with `checked`, and return them. Raises UsageError."""
    listed = as_list(plans, "plans", "a list of requests")
    return [plan if type(plan) is CheckedRequest else checked(plan) for plan in listed]


def _can_be_sent(command: Any) -> bool:
    """Return whether a command is well formed. A command with an unknown op code passes if it can
    be encoded, and the replica decides about it."""
    if type(command) is not tuple or not command or type(command[0]) is not int:
        return False
    if command[0] == commands.COMPACT and len(command) == 2:  # it may name all shards' revisions
        return type(command[1]) is int and command[1] >= 0
    if command[0] == commands.RANGE and type(flags := command[-1]) is int and flags > 0:
        # The flags may hold the revisions of all shards too.
        command = *command[:-1], flags & commands.INTEGER_MAX
    if command[0] in commands.OPERATIONS:
        return well_formed_command(command, WRITES if command[0] in WRITES else READS)
    try:
        commands.pack_frame(0, command)
    except UNPACK_ERRORS:
        return False
    return True


def watched_range(start: Text, end: Text | None, prefix: bool) -> tuple[bytes, bytes | None]:
    """Return the first key and the end of the range that `Store.watch` watches."""
    begin = as_bytes(start)
    return begin, commands.prefix_end(begin) if prefix else as_optional_bytes(end)


# --- decoding of responses ------------------------------------------------------------------------


def _decode_revision(answer: Answer, attempts: int) -> int:
    return int(unwrap(answer, attempts, NO_LEASE_FOR_KEY)[0])


def _decode_count(answer: Answer, attempts: int) -> int:
    return int(unwrap(answer, attempts)[1])


def _decode_success(answer: Answer, attempts: int) -> bool:
    if answer[0] == commands.COMPARE_FAILED:
        return False
    unwrap(answer, attempts, NO_LEASE_FOR_KEY)
    return True


def _decode_for_string(key: bytes, decode: Decode, answer: Answer, attempts: int) -> Any:
    if answer[0] == commands.WRONG_KIND:
        raise WrongKind(key, KIND_NAMES[answer[2]])
    return decode(answer, attempts)


def _with_kinds(answer: Answer) -> Answer:
    """Return the answer to a RANGE inside a transaction with its keys in the form that programs
    see: the value of a Redis container (hash, list, …) becomes a `NoValue` that names its type."""
    return *answer[:4], tuple([with_kind(row, 1, 4) for row in answer[4]])


# --- requests -------------------------------------------------------------------------------------


def _write(command: commands.Command, decode: Decode) -> PreparedRequest:
    return CheckedRequest(WRITE, command, True, decode, None)


def _read(command: commands.Command, decode: Decode, *, local: bool = False) -> PreparedRequest:
    return CheckedRequest(LOCAL if local else READ, command, False, decode, None)


def put(key: Text, value: Text, lease: int = 0) -> PreparedRequest:
    """Write a key; the result is the new revision."""
    return CheckedRequest(WRITE, commands.put(key, value, lease), True, _decode_revision, None)


def put_with_ttl(key: Text, value: Text, lease: int, ttl: float) -> PreparedRequest:
    """Write a key that expires after `ttl` seconds; `lease` must be 0. The result is the new
    revision."""
    if lease is not None and commands.as_lease(lease):
        raise UsageError("A put with a ttl gets a lease of its own: give a ttl or a lease.")
    command = commands.PUT_TTL, as_bytes(key), as_bytes(value), _ttl_ms(ttl)
    return CheckedRequest(WRITE, command, True, _decode_revision, None)


def append(key: Text, value: Text) -> PreparedRequest:
    """Add to the end of a value; the result is the new revision."""
    command = commands.append(key, value)
    return _write(command, partial(_decode_for_string, command[1], _decode_revision))


def delete(key: Text) -> PreparedRequest:
    """Delete a key; the result is 1 if it existed, and otherwise 0."""
    return _write(commands.delete(key), _decode_count)


def delete_range(start: Text, end: Text | None) -> PreparedRequest:
    """Delete a range with one request, which is refused for more than `ROWS_MAX` keys."""
    return _write(commands.delete_range(start, end), _decode_count)


def delete_all() -> PreparedRequest:
    """Delete every key with one request, which is refused for more than `ROWS_MAX` keys."""
    return _write(commands.delete_all(), _decode_count)


def cas(key: Text, expected: Text | None, value: Text, lease: int = 0) -> PreparedRequest:
    """Write a key if it has the value `expected`, or with `expected=None` if the key does not
    exist. The result is whether it was written."""
    command = commands.cas_value(key, expected, value, lease)
    return _write(command, partial(_decode_for_string, command[1], _decode_success))


def cas_revision(key: Text, expected: int, value: Text, lease: int = 0) -> PreparedRequest:
    """Write a key if it last changed at revision `expected`, or with `expected=0` if the key does
    not exist. The result is whether it was written."""
    return _write(commands.cas_revision(key, expected, value, lease), _decode_success)


def put_version(key: Text, value: Text, version: int) -> PreparedRequest:
    """Write a key if it has this version, like `Store.put_version`; the result is its new
    version."""

    def decode(answer: Answer, attempts: int) -> int:
        if answer[0] in (commands.COMPARE_FAILED, commands.NOT_FOUND) and attempts > 1:
            raise VersionUnknown(
                "The version has changed, by an earlier attempt of this put or by another write."
            )
        return int(unwrap(answer, attempts)[1])

    return CheckedRequest(WRITE, commands.put_version(key, value, version), False, decode, None)


def txn(
    compares: Sequence[commands.Command],
    then: Sequence[commands.Command],
    otherwise: Sequence[commands.Command] = (),
) -> PreparedRequest:
    """Run a transaction, as `Store.txn`; the result is a `Txn`."""

    def decode(answer: Answer, attempts: int) -> Txn:
        if answer[0] == commands.WRONG_KIND:
            raise _append_error(command, KIND_NAMES[answer[2]])
        revision, succeeded, answers = unwrap(answer, attempts, NO_LEASE_FOR_KEY)
        ops = [operation[0] for operation in command[2 if succeeded else 3]]
        if commands.RANGE in ops:
            pairs = zip(ops, answers, strict=True)
            answers = tuple(
                [_with_kinds(one) if op == commands.RANGE else one for op, one in pairs]
            )
        return Txn(revision, succeeded, answers)

    command = commands.txn(compares, then, otherwise)
    _check_parts(command[1], "compares", well_formed_compare)
    for branch in command[2:]:
        _check_parts(branch, "operations", partial(well_formed_command, known=TXN_OPERATIONS))
        _check_written_once(branch)
    return _write(command, decode)


def _check_parts(
    parts: Sequence[object], name: str, is_well_formed: Callable[[object], bool]
) -> None:
    """Raise UsageError if `parts`, a list of a transaction's compares or operations, is too long or
    has a malformed item."""
    if len(parts) > commands.TXN_OPS_MAX:
        raise UsageError(
            f"A transaction has at most {commands.TXN_OPS_MAX} {name} in a list, not {len(parts)}."
        )
    for position, part in enumerate(parts):
        if not is_well_formed(part):
            builders = "put, append, delete, delete_range, get or key_range"
            expected = f"built by {'compare' if name == 'compares' else builders}"
            raise invalid_argument(f"{name}[{position}]", f"{expected} of `commands`", part)


def _append_error(command: commands.Command, kind: str) -> RefusedError:
    """Return the error of a transaction that appends to a container."""
    keys = sorted({one[1] for one in commands.operations_in(command) if one[0] == commands.APPEND})
    if len(keys) == 1:
        return WrongKind(keys[0], kind)
    names = ", ".join(map(key_text, keys))
    return RefusedError(
        f"Nothing was done: one of {names:.500} holds a {kind}: do not append to it."
    )


def _check_written_once(branch: Sequence[commands.Command]) -> None:
    """Raise UsageError if two operations of a transaction write the same key."""
    written: set[bytes] = set()
    for op, *arguments in branch:
        if op in _KEY_WRITES:
            if arguments[0] in written:
                key = arguments[0][:40].decode("utf-8", "surrogateescape")
                raise UsageError(
                    f"A transaction may write a key only once, but writes {key!a} twice."
                )
            written.add(arguments[0])


def get(key: Text, *, local: bool = False) -> PreparedRequest:
    """Read a key; the result is a `KeyValue`, or None if it is missing."""
    command = commands.get(key)
    name = command[1]

    def decode(answer: Answer, attempts: int) -> KeyValue | None:
        if answer[0] == commands.OK:
            return KeyValue(name, *answer[2:])
        if answer[0] != commands.NOT_FOUND:
            _decode_for_string(name, unwrap, answer, attempts)
        return None

    return CheckedRequest(LOCAL if local else READ, command, False, decode, None)


def get_or_kind(key: bytes, *, local: bool = False) -> PreparedRequest:
    """Read a key like `get`, but if it holds a container, return the `WrongKind` error as the
    result instead of raising it."""
    request = get(key, local=local)

    def decode(answer: Answer, attempts: int) -> object:
        try:
            return request.decode(answer, attempts)
        except WrongKind as error:
            return error

    return request._replace(decode=decode)


def page(
    start: Text,
    end: Text | None,
    limit: int = 0,
    flags: int = 0,
    *,
    local: bool = False,
    revision: int | None = None,
) -> PreparedRequest:
    """Read the first keys of a range (see `commands.key_range`); the result is a `Page`."""

    def decode(answer: Answer, attempts: int) -> Page:
        current, more, total, rows, *_ = unwrap(answer, attempts)
        found = [
            KeyValue(*row) if row[4] <= VERSION_MASK else KeyValue(*with_kind(row, 1, 4))
            for row in rows
        ]
        return Page(current if revision is None else revision, tuple(found), more, total)

    command = commands.key_range(start, end, limit, flags)
    if revision is not None:
        revision = commands.as_revision(revision)
        of_all_shards = revision > commands.INTEGER_MAX
        wanted = revision if of_all_shards else min(revision, commands.REVISION_MAX)
        command = commands.at_revision(command, wanted)
    return _read(command, decode, local=local)


def info() -> PreparedRequest:
    """Read the store's revision, size and other statistics; the result is an `Info`."""
    return _read(commands.get_info(), lambda answer, attempts: Info(*unwrap(answer, attempts)))


def watch_start(start: bytes, end: bytes | None) -> PreparedRequest:
    """Read the current revision, at which a watch without `after` starts; the result is an `Info`.
    For a watch of one key, only that key's shard is asked."""
    return in_shard_of(start if end is None else None, info())


def limits() -> PreparedRequest:
    """Read the store's limits. The result has their values in this order: `key_bytes`,
    `value_bytes`, `request_bytes`, `sessions`, `leases`, `lease_keys`, `history_events`,
    `history_bytes`, `state_bytes`, `session_timeout`."""
    return _read(commands.get_limits(), lambda answer, attempts: unwrap(answer, attempts)[1])


def old_lock_keys() -> PreparedRequest:
    """Ask a shard for the keys of the locks that were taken before the store was sharded, and that
    may still be held. The result is None if the replica that answers has no such list."""

    def decode(answer: Answer, attempts: int) -> tuple[bytes, ...] | None:
        _, _, _, *keys = unwrap(answer, attempts)
        return keys[0] if keys else None

    return _read(commands.leases(0), decode)


def configure(values: Mapping[str, int] | Sequence[int | None]) -> PreparedRequest:
    """Change limits of the store. `values` is a dict with the names in docs/reference.md#the-store,
    or a list in the order of `limits`, with None for each limit that stays. Raises UsageError."""
    if isinstance(values, Mapping):
        values = by_position(values)
    return _write(commands.configure(values), _decode_revision)


def compact(revision: int) -> PreparedRequest:
    """Discard the event history up to a revision, as `Store.compact`."""
    return _write(commands.compact(revision), _decode_count)


def in_shard_of(key: Text | None, request: PreparedRequest) -> PreparedRequest:
    """Return `request` restricted to the shard of `key`. It is meant for requests that name no key,
    such as those about leases. With `key=None`, the request goes to all shards."""
    return request._replace(key=as_optional_bytes(key))


def or_none(request: PreparedRequest) -> PreparedRequest:
    """Wrap a request that uses a lease, so that its result is None if the lease has ended, instead
    of a NotFoundError."""

    def decode(answer: Answer, attempts: int) -> object:
        return None if answer[0] == commands.NOT_FOUND else request.decode(answer, attempts)

    return request._replace(decode=decode)


def _ttl_ms(ttl: float) -> int:
    """Validate a ttl in seconds, and convert it to milliseconds. Raises UsageError."""
    if type(ttl) is int and 0 < ttl <= LEASE_SECONDS_MAX:
        return ttl * 1000
    ttl = ttl if type(ttl) is float else as_seconds(ttl, "ttl")
    if not 0 < ttl <= LEASE_SECONDS_MAX:
        raise UsageError(
            "The ttl of a lease is a positive number of seconds, at most "
            f"{LEASE_SECONDS_MAX} (10 years), not {ttl:.12g}."
        )
    return round(ttl * 1000) or 1


def lease_grant(ttl: float, lease: int = 0) -> PreparedRequest:
    """Grant a lease of `ttl` seconds; the result is (id, ttl in seconds)."""

    def decode(answer: Answer, attempts: int) -> tuple[int, float]:
        _, number, milliseconds = unwrap(answer, attempts)
        return number, milliseconds / 1000

    return _write(commands.lease_grant(_ttl_ms(ttl), lease), decode)


def lease_revoke(lease: int) -> PreparedRequest:
    """End a lease; the result is the number of keys that were deleted with it."""
    return _write(commands.lease_revoke(lease), _decode_count)


def lease_keep_alive(lease: int) -> PreparedRequest:
    """Renew a lease; the result is its remaining time in seconds. Raises NotFoundError if it has
    ended."""
    command = commands.lease_keep_alive(lease)
    return _write(command, lambda answer, attempts: unwrap(answer, attempts)[1] / 1000)


def lease_time_to_live(lease: int) -> PreparedRequest:
    """Look up a lease; the result is (ttl, remaining time, number of keys), with times in seconds.
    Raises NotFoundError."""

    def decode(answer: Answer, attempts: int) -> tuple[float, float, int]:
        _, ttl, remaining, keys = unwrap(answer, attempts)
        return ttl / 1000, remaining / 1000, keys

    return _read(commands.lease_get(lease), decode)


def leases_after(after: int) -> PreparedRequest:
    """List the active leases with ids above `after`, in order. The result is (leases, the `after`
    of the next page or None)."""

    def decode(answer: Answer, attempts: int) -> tuple[list[LeaseInfo], int | None]:
        _, more, rows, *_ = unwrap(answer, attempts)
        found = [
            LeaseInfo(number, ttl / 1000, remaining / 1000, keys)
            for number, ttl, remaining, keys in sorted(rows)
            if remaining and number > after
        ]
        return found, rows[-1][0] if more else None

    return _read(commands.leases_after(after), decode)
