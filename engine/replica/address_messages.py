"""Messages with which replicas find each other's addresses, and clients find the replicas."""

# No `annotations` import: the codec reads the annotations as types.
from engine.record import Record
from engine.wire.codec import register_message


@register_message(210)
class FindMember(Record):
    """Probe that checks whether member `to` runs at the destination address; if so, that member
    replies with `MemberFound`.

    A sender that may have moved lists in `addresses` where the receiver should look for it. A plain
    probe has no addresses.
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
    """Random number that identifies the sender's process. It distinguishes two processes that run
    on copies of the same data directory."""
    recorded: str
    """Address of the sender according to its own log."""
    recorded_index: int
    recorded_term: int
    """Index and term of the sender's log entry with its current membership, from which `recorded`
    is taken. If that entry was compacted, they are those of the base of the log."""
    last_term: int
    last_index: int
    """Term and index of the last entry in the sender's log."""
    is_damaged: bool
    """True if the sender's log lacks entries because its disk was damaged."""
    leader: int
    members: tuple[tuple[int, str], ...]
    """Pairs of (member ID, address at which the sender currently contacts that member)."""
    reaches: str
    """Address at which the sender has reached the receiver, or "" if it has had no reply yet."""


@register_message(212)
class GroupReplaced(Record):
    """Notice that the receiver's group was replaced with `--force-new-cluster`. The survivor sends
    it in reply to any message for its old member ID, which is `sender`."""

    sender: int
    to: int


@register_message(213)
class GetMembers(Record):
    """Subscription of a client to the list of members. The replica sends `Members` at once, and
    again after each change while the client stays connected."""


@register_message(214)
class Members(Record):
    """List of the members of the sender's group and their client endpoints, which a replica sends
    to subscribed clients."""

    sender: int
    commit: int
    """Commit index of the sender. Of two lists from the same group, the one with the higher index
    is newer."""
    endpoints: tuple[tuple[int, str], ...]
    """Client endpoint of each member; "" if it has not announced one."""
    keys: str
    """Public keys of the replicas: the lines of the sender's list of allowed keys that have the
    role `replica`."""
    configuration: int
    """Number of the sender's shard configuration, or -1 if the store is not sharded. The shard
    configuration lists the endpoints of all groups."""


@register_message(215)
class ClientEndpoint(Record):
    """Message with which a member announces to the other members the address at which clients reach
    it."""

    sender: int
    address: str
