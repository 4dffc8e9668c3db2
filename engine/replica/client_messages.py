"""Messages between a replica and its clients and administrators.

The client chooses the `number` of a request, and the reply repeats it.
"""

# No `annotations` import: the codec reads the annotations as types.
from engine.record import Record
from engine.wire.codec import AnyMessage, register_message

SUBMIT, SUBMITTED = 144, 145
CLIENT_ROLES = ("client", "admin")
COMMAND_BYTES_MAX = 1 << 20


# --- clients -------------------------------------------------------------------------------------


@register_message(SUBMIT)
class Submit(Record):
    """Request to append a command to the log. The reply is `Submitted` once the command is
    committed and applied, otherwise `Rejected`."""

    number: int
    command: bytes


@register_message(SUBMITTED)
class Submitted(Record):
    """Reply of member `sender` to `Submit` requests whose commands were applied. `done` has a pair
    for each: (number of the request, number of the command in the log)."""

    sender: int
    done: tuple[tuple[int, int], ...]


@register_message(146)
class Rejected(Record):
    """Reply that the requests with these `numbers` were not executed, or, if `unknown` is set, that
    their outcome is unknown. `leader` is the member to try instead, 0 if unknown. If `numbers` is
    empty, the message only explains why the client's reads are still waiting."""

    sender: int
    numbers: tuple[int, ...]
    reason: str
    leader: int
    unknown: bool


@register_message(147)
class GetCount(Record):
    """Request for the number of commands in the log, including all that were completed before the
    request. The reply is `Count`."""

    number: int


@register_message(148)
class Count(Record):
    """Reply with the number of commands, and a checksum of all entries
    (`engine.replica.command_log`)."""

    sender: int
    number: int
    commands: int
    digest: int


@register_message(208)
class Forward(Record):
    """A request for the leader, which a follower passes on instead of rejecting it. See
    `engine.replica.forwarding`."""

    request: AnyMessage


@register_message(142)
class ForwardedRequest(Record):
    """Request that the follower `sender` passes to its leader, for the connection that it numbers
    `client`. `key_role` is the role of that client's key if it limits its rights, and else ""."""

    sender: int
    client: int
    key_role: str
    key_name: str
    request: AnyMessage


@register_message(143)
class ForwardedReply(Record):
    """Encoded reply to a `ForwardedRequest`."""

    sender: int
    client: int
    kind: int
    body: bytes


# --- administrators ------------------------------------------------------------------------------


@register_message(149)
class GetStatus(Record):
    """Request for the `Status` of the replica."""

    number: int


class MemberStatus(Record):
    """Status of one member of a group. `match` (its last replicated index), `state` (of its
    replication) and `silent_ms` (the time since its last reply) are as the leader sees them."""

    id: int
    address: str
    role: str
    match: int
    state: str
    silent_ms: int


class SlowRequest(Record):
    """Entry of a replica's slow log (`engine.kv.server.slowlog`). `number` increases with each
    entry.

    `waited` names the phase that took longest, and `ended` the outcome. `others` is the number of
    further slow requests in the same batch. `key` is truncated if `cut` is set; `session` is the
    end of the client's session ID.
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
    """Status of a replica, the reply to `GetStatus`.

    `lost` is set if a part of its log was damaged; it does not vote until it has received that part
    again. `full` is set if its disk is full. `log_bytes` is the size of the entries still in the
    log, `disk_bytes` that of all files. `counters` only increase while the process runs, whereas
    `figures` are current values. `slow` lists recent slow requests, and `redis` is the address for
    Redis clients, "" if there is none.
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
    """Request for up to `limit` applied entries that follow entry `after`. The reply,
    `AppliedEntries`, is sent as soon as there is at least one."""

    number: int
    after: int
    limit: int


@register_message(152)
class AppliedEntries(Record):
    """Reply to `ReadApplied`: log entries from index `first` on, each as (term, kind, body).

    If the requested entries were compacted into a snapshot, `entries` is empty. The reader then
    continues after entry `first` - 1; `commands` and `digest` describe the state at that entry.
    """

    number: int
    first: int
    entries: tuple[tuple[int, int, bytes], ...]
    commands: int
    digest: int


@register_message(153)
class Start(Record):
    """Request to append a command without waiting for its result, like `Start` in MIT's labs. The
    reply is `Started`."""

    number: int
    command: bytes


@register_message(154)
class Started(Record):
    """Reply to `Start`. `command_number` is the number that the command will have if its entry gets
    committed, or 0 if this member is not the leader."""

    number: int
    command_number: int
    term: int


@register_message(155)
class Reconfigure(Record):
    """Request to replace the group's member list by `members`, each as (id, address, whether it
    votes). The reply is `AdminReply`."""

    number: int
    members: tuple[tuple[int, str, bool], ...]


@register_message(156)
class RequestTransfer(Record):
    """Request to transfer leadership to the member `target`, or with 0 to the most up-to-date
    member. The `AdminReply` only confirms that the transfer was started."""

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
    """Request to check, before a restart, that the installed version of engine can start. The reply
    is `AdminReply`. See `engine.kv.server.restart`."""

    number: int


@register_message(205)
class Restart(Record):
    """Request to restart after `PrepareRestart`. The replica closes the connection, or refuses with
    an `AdminReply`."""

    number: int
