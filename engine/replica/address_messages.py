"""Messages with which replicas find each other, beside those of Raft, and clients find replicas.

A replica that does not know `FindMember`, `GetMembers` or `ClientEndpoint` counts it as malformed
and does not reply. The other messages are only sent as replies.
"""

# No `annotations` import: the codec reads the annotations as types.
from engine.record import Record
from engine.wire.codec import register_message


@register_message(210)
class FindMember(Record):
    """Request for a `MemberFound` if member `to` runs at the address that this is sent to.

    `addresses` are those at which the receiver should look for the sender; a mere probe has none.
    """

    sender: int
    to: int
    addresses: tuple[str, ...] = ()


@register_message(211)
class MemberFound(Record):
    """Reply to `FindMember`."""

    sender: int
    to: int
    process: int
    """Random number of the sender's process; it tells two copies of a data directory apart."""
    recorded: str
    """Address of the sender according to its own log."""
    recorded_index: int
    recorded_term: int
    """Entry with that configuration, or the base of the log."""
    last_term: int
    last_index: int
    """End of the sender's log."""
    is_damaged: bool
    """True if the sender's log lacks entries because its disk was damaged."""
    leader: int
    members: tuple[tuple[int, str], ...]
    """Address to which the sender sends its messages, for each member."""
    reaches: str
    """Address at which the sender has reached the receiver, or "" if it has had no reply yet."""


@register_message(212)
class GroupReplaced(Record):
    """Reply to any message for member `sender`, whose data has become that of a new group."""

    sender: int
    to: int


@register_message(213)
class GetMembers(Record):
    """Request of a client for `Members`, now and after each change while it stays connected."""


@register_message(214)
class Members(Record):
    """Members of the sender's group, for a client."""

    sender: int
    commit: int
    """Commit index of the sender, which orders the lists of a group."""
    endpoints: tuple[tuple[int, str], ...]
    """Client endpoint of each member; "" if it has not announced one."""
    keys: str
    """Entries of the sender's allowed keys that have the role `replica`, one in each line."""
    configuration: int
    """Number of the shard configuration, which has the endpoints of a sharded store; else -1."""


@register_message(215)
class ClientEndpoint(Record):
    """Announcement of a member to the others: clients reach it at this address."""

    sender: int
    address: str
