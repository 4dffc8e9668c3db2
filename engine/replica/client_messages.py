"""Messages between a replica and its clients and administrators.

The client chooses the `number` of a request, and the reply repeats it.
"""

# No `annotations` import: the codec reads the annotations as types.
from engine.record import Record
from engine.wire.codec import register_message

SUBMIT, SUBMITTED = 144, 145
CLIENT_ROLES = ("client", "admin")
COMMAND_BYTES_MAX = 1 << 20


# --- clients -------------------------------------------------------------------------------------


@register_message(SUBMIT)
class Submit(Record):
    """Append this command. The reply is `Submitted` once it is committed and applied, else
    `Rejected`."""

    number: int
    command: bytes


@register_message(SUBMITTED)
class Submitted(Record):
    """Reply of member `sender`: for each request its number, and the number of the command in the
    log."""

    sender: int
    done: tuple[tuple[int, int], ...]


@register_message(146)
class Rejected(Record):
    """Reply: the requests were not executed, or with `unknown` they may be. `leader` is the member
    to try instead, 0 if unknown. Without `numbers` it only says why the reads of a client wait."""

    sender: int
    numbers: tuple[int, ...]
    reason: str
    leader: int
    unknown: bool


@register_message(147)
class GetCount(Record):
    """Return the number of commands, including all that were completed before."""

    number: int


@register_message(148)
class Count(Record):
    """Reply with the number of commands, and a checksum of all entries
    (`engine.replica.command_log`)."""

    sender: int
    number: int
    commands: int
    digest: int


# --- administrators ------------------------------------------------------------------------------


@register_message(149)
class GetStatus(Record):
    """Return the `Status` of the replica."""

    number: int


class MemberStatus(Record):
    """Member of a group; `match`, `state` and `silent_ms` are the leader's view of it."""

    id: int
    address: str
    role: str
    match: int
    state: str
    silent_ms: int


class SlowRequest(Record):
    """Slow request, see `engine.kv.server.slowlog`. `number` increases with each one.

    `waited` names the phase that took longest, `ended` the outcome, `others` the number of slow
    requests in the same batch. `key` is truncated if `cut` is set; `session` is the end of the
    client's session ID.
    """

    number: int
    ago_ms: int
    took_ms: int
    verb: str
    key: bytes
    cut: bool
    client: str
    session: str
    waited: str
    ended: str
    others: int


@register_message(150)
class Status(Record):
    """Status of a replica.

    `lost`: a part of its log was damaged, and it does not vote until it has that part again.
    `full`: its disk is full. `log_bytes` is the size of live entries, `disk_bytes` that of all
    files. `counters` only increase while the process runs, `figures` are current values, `slow` are
    recent slow requests, and `redis` is the address for Redis clients, "" if there is none.
    """

    number: int
    member: int
    pid: int
    clients: str
    group: int
    role: str
    term: int
    leader: int
    commit: int
    applied: int
    last: int
    durable: int
    base: int
    snapshot: int
    commands: int
    digest: int
    seats: tuple[MemberStatus, ...]
    joint: bool
    lost: bool
    full: bool
    log_bytes: int
    disk_bytes: int
    up_ms: int
    counters: tuple[tuple[str, int], ...]
    figures: tuple[tuple[str, int], ...] = ()
    slow: tuple[SlowRequest, ...] = ()
    redis: str = ""


@register_message(151)
class ReadApplied(Record):
    """Return up to `limit` entries applied after entry `after`, as soon as there are any. The reply
    is `AppliedEntries`."""

    number: int
    after: int
    limit: int


@register_message(152)
class AppliedEntries(Record):
    """Reply with entries from `first` on: (term, kind, body).

    If the entries after `after` are covered by a snapshot, there are none: continue after entry
    `first` - 1, with this number of `commands` and this `digest`.
    """

    number: int
    first: int
    entries: tuple[tuple[int, int, bytes], ...]
    commands: int
    digest: int


@register_message(153)
class Start(Record):
    """Append a command without waiting for its result (Start in MIT's labs). The reply is
    `Started`."""

    number: int
    command: bytes


@register_message(154)
class Started(Record):
    """Reply: `command_number` is the number of the command if its entry is committed; 0 if this
    member is not the leader."""

    number: int
    command_number: int
    term: int


@register_message(155)
class Reconfigure(Record):
    """Change the members to these (id, address, votes). The reply is `AdminReply`."""

    number: int
    members: tuple[tuple[int, str, bool], ...]


@register_message(156)
class RequestTransfer(Record):
    """Transfer leadership to this member; 0 selects the most up-to-date one. The `AdminReply` only
    confirms the attempt."""

    number: int
    target: int


@register_message(157)
class AdminReply(Record):
    """Reply with the `reason` for a refusal, "" if the request was accepted. `leader` is the member
    to try instead, 0 if unknown."""

    number: int
    reason: str
    leader: int


@register_message(204)
class PrepareRestart(Record):
    """Request to check that the installed code starts, answered with `AdminReply`: see
    `engine.kv.server.restart`."""

    number: int


@register_message(205)
class Restart(Record):
    """Request to restart after `PrepareRestart`. The replica closes the connection, or refuses with
    an `AdminReply`."""

    number: int
