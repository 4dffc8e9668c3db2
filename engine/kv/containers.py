"""Containers: keys that hold a hash, a list, a set, a sorted set or a stream instead of a string.

The record of such a key states its *kind*, and its value is the container's *ID*: 8 bytes, of which
the first is at least 0x80. The members are *rows* in a second ordered table, whose keys begin with
that ID. So a change of one member takes the same time in a container of any size, and renaming or
deleting a container touches only its key. Every change of a row also rewrites the key, whose
revision therefore covers all members.

A row costs about 50 bytes beside its content. So a small container is *packed*: the value of its
key holds all rows in place of an ID. A container that has grown too large for that is never packed
again::

    packed = 0x00 msgpack {row: value, …}

Grammar of rows after the ID, big-endian so that they sort as their numbers do::

    kind        row                          value
    hash        field                        value
    set         member                       nothing
    list        position:u64 fraction        element; only the order of the rows matters
    sorted set  "m" member                   score
                "s" score member             nothing
    stream      nothing                      last:id added:u64 greatest deleted:id
                id                           msgpack [field, value, …]
                G "c" name(group) consumer   seen:u64
                G "g" group                  last delivered:id read:i64 (-1 if unknown)
                G "p" name(group) id         delivered:u64 deliveries:u64 consumer
                G "q" name(group) name(consumer) id      nothing

    G     = 16 bytes 0xff, so that consumer groups follow all entries; from format level 4 on
    name  = length:u32 bytes
    id    = milliseconds:u64 sequence:u64
    score = the bits of a double; the sign is inverted if it is positive, and otherwise all bits

The rows "p" and "q" are a group's pending entries. `seen` and `delivered` are Unix times in
milliseconds.

Worked example: member `a` with score 1 has the rows 6d 61 and 73 bf f0 00 00 00 00 00 00 61.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable, Mapping

import msgpack  # type: ignore[import-untyped]

STRING, HASH, LIST, SET, SORTED_SET, STREAM = range(6)
KIND_NAMES = ("string", "hash", "list", "set", "zset", "stream")
"""Name of each kind of value, as the Redis command TYPE returns it."""
KIND_SHIFT = 56
"""Bit position at which a key's kind (string, hash, list, …) is stored within its 64-bit version.
This holds in stored records, in rows of RANGE and in watch events."""
VERSION_MASK = (1 << KIND_SHIFT) - 1

ID_BYTES = 8
ID_MIN, ID_MAX = 1 << 63, (1 << 64) - 2
PACKED = b"\0"
PACKED_ROWS_MAX, PACKED_BYTES_MAX = 32, 512
"""Limits on the rows and the bytes of a container that is stored packed, as one value in its key.
They are small, since every change of a packed container rewrites all its rows."""

FIRST_POSITION = 1 << 63
POSITION_STEP = 1 << 16
"""List elements are ordered by a position number. The first element of a new list gets
`FIRST_POSITION`, and each pushed element lies `POSITION_STEP` away from its neighbour."""
BY_MEMBER, BY_SCORE = b"m", b"s"
STREAM_HEAD = struct.Struct(">16sQ16s")
STREAM_ID_BYTES = 16
CONSUMER_ROWS, GROUP_ROWS, PENDING_ROWS, OWNED_ROWS = (
    b"\xff" * STREAM_ID_BYTES + tag for tag in (b"c", b"g", b"p", b"q")
)
"""Prefixes of the row keys in which a stream stores its consumer groups. They sort after the
stream's head and all its entries."""
GROUP_VALUE, CONSUMER_VALUE = struct.Struct(">16sq"), struct.Struct(">Q")
UNKNOWN_READ_COUNT = -1

_DOUBLE, _BITS = struct.Struct(">d"), struct.Struct(">Q")
_PENDING, _NAME_LENGTH = struct.Struct(">QQ"), struct.Struct(">I")
_SIGN, _ALL_BITS = 1 << 63, (1 << 64) - 1
_pack = msgpack.Packer().pack


def is_container_id(value: bytes) -> bool:
    return len(value) == ID_BYTES and ID_MIN <= int.from_bytes(value) <= ID_MAX


def pack_rows(rows: Mapping[bytes, bytes]) -> bytes | None:
    """Encode the rows of a small container as one value, to be stored in its key. Return None if
    the rows are too many or too large for that."""
    if len(rows) > PACKED_ROWS_MAX or sum(map(len, rows.values())) > PACKED_BYTES_MAX:
        return None
    packed: bytes = PACKED + _pack(rows)
    return packed if len(packed) <= PACKED_BYTES_MAX else None


def unpack_rows(value: bytes) -> dict[bytes, bytes]:
    """Decode the value that `pack_rows` has made of a small container. The rows are in no
    particular order."""
    rows: dict[bytes, bytes] = msgpack.unpackb(value[1:])
    return rows


def end_of_rows(container: bytes) -> bytes:
    """Return the smallest row key after all rows of the container with this ID, for use as the end
    of a range."""
    return (int.from_bytes(container) + 1).to_bytes(ID_BYTES)


def pack_score(score: float) -> bytes:
    """Encode the score of a sorted set so that the bytes sort like the numbers. It must not be NaN;
    0.0 and -0.0 get the same encoding."""
    (bits,) = _BITS.unpack(_DOUBLE.pack(score + 0.0))
    return _BITS.pack(bits ^ (_ALL_BITS if bits >= _SIGN else _SIGN))


def unpack_score(packed: bytes) -> float:
    (bits,) = _BITS.unpack(packed)
    score: float = _DOUBLE.unpack(_BITS.pack(bits ^ (_SIGN if bits >= _SIGN else _ALL_BITS)))[0]
    return score


def _name(name: bytes) -> bytes:
    return _NAME_LENGTH.pack(len(name)) + name


def group_row(group: bytes) -> bytes:
    """Return the row key under which a stream stores a consumer group. The row's value is a
    `GROUP_VALUE`."""
    return GROUP_ROWS + group


def consumer_row(group: bytes, consumer: bytes = b"") -> bytes:
    """Return the row key under which a stream stores a consumer of a group; the row's value is a
    `CONSUMER_VALUE`. Without `consumer`, return the prefix of the keys of all the group's
    consumers."""
    return CONSUMER_ROWS + _name(group) + consumer


def pending_row(group: bytes, entry_id: bytes = b"") -> bytes:
    """Return the row key under which a stream stores a pending entry of a group; `pack_pending`
    encodes the row's value. Without `entry_id`, return the prefix of the keys of all the group's
    pending entries."""
    return PENDING_ROWS + _name(group) + entry_id


def owned_row(group: bytes, consumer: bytes | None = None, entry_id: bytes = b"") -> bytes:
    """Return the row key that indexes a pending stream entry by the consumer that owns it. Without
    `entry_id`, return the prefix of that consumer's keys; without `consumer`, that of the whole
    group."""
    return OWNED_ROWS + _name(group) + (b"" if consumer is None else _name(consumer) + entry_id)


def pack_pending(delivered: int, deliveries: int, consumer: bytes) -> bytes:
    return _PENDING.pack(delivered, deliveries) + consumer


def unpack_pending(value: bytes) -> tuple[int, int, bytes]:
    """Decode the stored value of a pending stream entry into (time of the last delivery, number of
    deliveries, consumer)."""
    delivered, deliveries = _PENDING.unpack_from(value)
    return delivered, deliveries, value[_PENDING.size :]


def split_group_row(row: bytes) -> tuple[bytes, bytes, bytes]:
    """Split the key of a row about consumer groups into its prefix (such as `PENDING_ROWS`), the
    name of the group, and the remaining bytes."""
    prefix, rest = row[: len(GROUP_ROWS)], row[len(GROUP_ROWS) :]
    if prefix == GROUP_ROWS:
        return prefix, rest, b""
    end = _NAME_LENGTH.size + _NAME_LENGTH.unpack_from(rest)[0]
    return prefix, rest[_NAME_LENGTH.size : end], rest[end:]


def unpack_many_scores(packed: list[bytes]) -> Iterable[float]:
    """Return `unpack_score` of each item, several times faster for a long list."""
    if (count := len(packed)) < 8:
        return map(unpack_score, packed)
    numbers = struct.unpack(f">{count}Q", b"".join(packed))
    restored = array("Q", [bits ^ (_SIGN if bits >= _SIGN else _ALL_BITS) for bits in numbers])
    return memoryview(restored).cast("B").cast("d")


class NoValue(bytes):
    """Empty placeholder that a read or a watch event has as the value of a container (a hash, list,
    set, sorted set or stream). It cannot be written back.

    `kind` names the type of the container. It is stored here because a further field in `KeyValue`
    or `Event` would break programs that unpack those tuples.
    """

    kind: str

    def __repr__(self) -> str:
        return f"<{self.kind}>"

    __str__ = __repr__
