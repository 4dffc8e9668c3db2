"""Table of rights: which role may send each operation and each message to a replica.

A replica refuses a request that the table does not allow, before it proposes or changes anything.
Rights are not checked again when a log entry is applied. The sender's role follows from the
endpoint and from its key:

    reader    client endpoint, key of the role `reader`
    client    client endpoint, key of the role `client`; the Redis port
    admin     client endpoint, key of an admin or a replica, a token, or a private socket
    operator  admin endpoint, which accepts only an admin's key, a token, or a private socket
    peer      peer endpoint, and the connections that the replica opens to other replicas

The table refers to operations and messages by name, since most are defined in higher layers.
"""

from __future__ import annotations

from engine.record import Record
from engine.sansio import Link
from engine.wire.key_roles import CLIENT, READ_ONLY_KEY, READER, ClientLink, ReaderLink

ADMIN, OPERATOR, PEER = "admin", "operator", "peer"
ROLES = (READER, CLIENT, ADMIN, OPERATOR, PEER)


class Right(Record):
    """Row of the table of rights: the `roles` that may send these operations and messages.
    `subject` describes the right in error messages.

    `operations` are names from `engine.kv.commands.OPERATIONS`, or "call" for a command of a
    replicated class, or "execute" for a frame of Redis commands. `messages` are class names.
    """

    subject: str
    roles: tuple[str, ...]
    operations: tuple[str, ...] = ()
    messages: tuple[str, ...] = ()


RIGHTS = (
    Right(
        "read",
        (READER, CLIENT, ADMIN),
        # Each operation in a transaction needs its own right.
        operations=(
            "get", "range", "members", "lease get", "leases", "limits", "info", "txn", "scan",
        ),
        messages=("ClientRequest", "ClientRequests", "Forward"),
    ),
    Right(
        "watch, and find replicas and shards",
        (READER, CLIENT, ADMIN, OPERATOR),
        messages=(
            "Watch", "GetWatchStatus", "GetTime", "GetCount", "GetGroups", "GetGroupDetails",
            "GetShards", "GetMembers",
        ),
    ),
    Right("read the configuration of shards", ROLES, messages=("GetConfiguration",)),
    Right(
        "write",
        (CLIENT, ADMIN),
        operations=(
            "put", "append", "delete", "delete range", "cas", "put version", "lease grant",
            "lease revoke", "lease alive", "compact", "end session", "effects", "call", "execute",
        ),
        messages=("Submit",),
    ),
    Right("find Redis ports", (CLIENT, ADMIN, OPERATOR), messages=("GetRedisAddress",)),
    Right("set limits and the quota", (ADMIN,), operations=("configure", "expire")),
    Right(
        "read the status, snapshots and the log",
        (OPERATOR,),
        messages=("GetStatus", "GetHash", "TakeSnapshot", "FetchSnapshot", "ReadApplied"),
    ),
    Right(
        "change members and the leader, shard, restart",
        (OPERATOR,),
        messages=(
            "Reconfigure", "RequestTransfer", "RequestSharding", "PrepareRestart", "Restart",
            "Start",
        ),
    ),
    Right(
        "replicate",
        (PEER,),
        messages=(
            "VoteRequest", "VoteReply", "AppendEntries", "AppendReply", "InstallSnapshot",
            "SnapshotReply", "TimeoutNow", "FindMember", "MemberFound", "GroupReplaced",
            "AnnounceMember", "GetStartState", "ReserveLevel", "LevelSupport", "MemoryReport",
            "StateDigest", "ClientEndpoint", "CommandTrail", "GetClassDigest", "ClassDigest",
            "GetClassState", "ClassState", "DiskReport", "OpenReserve", "ForwardedRequest",
            "ForwardedReply",
        ),
    ),
    Right(
        "admit groups and move shards",
        (PEER,),
        messages=(
            "GetAdmission", "Admission", "Configuration", "Addressed", "FetchShard", "ShardPart",
            "GetTakeovers", "TakeoverStates", "OldLocks",
        ),
    ),
)  # fmt: skip

_ROWS = {name: row for row in RIGHTS for name in (*row.operations, *row.messages)}
PEER_MESSAGES = frozenset(name for name, row in _ROWS.items() if PEER in row.roles)

_ENDPOINTS = {OPERATOR: "admin", PEER: "peer"}


def role_of(link: Link) -> str:
    """Return the role (READER, CLIENT, ADMIN or OPERATOR) of the sender on a connection to the
    client or admin endpoint."""
    if link.role == "admin":
        return OPERATOR
    if type(link) is ReaderLink:
        return READER
    return CLIENT if type(link) is ClientLink or link.role != "client" else ADMIN


def refusal(role: str, name: str) -> str:
    """Return why a role may not send an operation or a message; "" if it may."""
    row = _ROWS.get(name)
    if row is not None and role in row.roles:
        return ""
    if role == READER:
        return READ_ONLY_KEY
    if row is None:
        return f"a replica accepts no {name}"
    if role == CLIENT and ADMIN in row.roles:
        return f"this key has the role client, but only the admin's key may {row.subject}"
    return f"{name} is accepted only at the {_ENDPOINTS.get(row.roles[0], 'client')} endpoint"
