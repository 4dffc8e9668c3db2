"""Batches of client request frames: split into writes and reads, packed into log entries, answered
(`ext/store/request_frames.pyx`). `engine.kv.commands` documents frames and entries, and
`engine.kv.messages` the messages around them."""

from collections.abc import Callable, Iterable
from typing import TypeVar

Link = TypeVar("Link")

def split_requests(
    batch: Iterable[tuple[Link, bytes]],
    writes: list[tuple[Link, bytes]],
    reads: list[tuple[Link, bytes]],
    frame_max: int,
    sharded: bool = False,
    operations: int = 0,
) -> list[tuple[Link, bytes]]:
    """Append the frames of `ClientRequest` and `ClientRequests` bodies, each with its link, to the
    writes and the reads.

    Returns all other bodies: those with another mode, longer than `frame_max` bytes, malformed, or
    not in the shortest msgpack form; also those that name a shard, unless the store is `sharded`,
    and those that may have an op code of the other mode, or one without its bit in `operations`
    (0: no check). After such a write, the later writes of its link follow it, to keep their order.
    Such a frame of a well-formed `ClientRequests` is returned as the body of a `ClientRequest`.
    """

def encode_entry(
    group: int, time: int, batch: list[tuple[Link, bytes]], first: int, bytes_max: int
) -> tuple[bytes, int]:
    """Pack frames of the batch, from index `first` on, into the body of one log entry.

    The entry has at least one frame, and more as long as they fit in `bytes_max` bytes. Returns the
    body and the index of the first frame that is not in it. All principals are 0.
    """

def decode_entry(entry: bytes) -> tuple[int, int, list[bytes]] | None:
    """Return (group, time, frames) of an entry's body, or None if it is malformed."""

def slot_of(key: bytes) -> int:
    """Return the hash slot of a key, as in Redis Cluster: that of its {tag} if it has a non-empty
    one."""

def shard_of_frame(frame: bytes) -> int:
    """Return the shard that the number of a frame names (`engine.kv.sharding`), or -1 if there is
    none or the frame is malformed."""

def group_by_shard(frames: list[bytes]) -> dict[int, tuple[list[int], list[bytes]]]:
    """Return the positions of the frames and the frames themselves by the shard that their number
    names (`engine.kv.sharding`); the others, also malformed ones, are under -1."""

def answer_frames(
    read: Callable[[bytes], bytes], requests: list[tuple[Link, bytes]], bytes_max: int
) -> list[bytes]:
    """Return what `read` answers to the frames of (link, frame) pairs, until the answers have
    `bytes_max` bytes; the last one may exceed that."""

def count_requests(frames: Iterable[bytes]) -> int:
    """Return the number of requests or responses in frames, from the headers of their arrays."""

def pack_responses(
    header: bytes, requests: list[tuple[Link, bytes]], responses: list[bytes], bytes_max: int
) -> tuple[list[tuple[Link, bytes]], int, int]:
    """Pack response frames into one `ClientResponse` body for each link.

    `responses` are in the order of `requests`. `header` is the packed beginning of the message: its
    array header and sender. If all responses together exceed `bytes_max` bytes, each one gets a
    message of its own.

    Returns the messages with their links, the number of answered requests, and the number of empty
    responses (b""), which are not sent. ValueError if there are not as many responses as requests.
    """
