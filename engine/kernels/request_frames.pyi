"""Handles batches of client requests in a replica (`ext/store/request_frames.pyx`): sorts them into
writes and reads, packs the writes into log entries, and packs the responses.

A *frame* holds one or more requests of a client, and a *link* identifies that client's connection.
`engine.kv.commands` documents frames and entries, and `engine.kv.messages` the messages that carry
them.
"""

from collections.abc import Callable, Iterable

def split_requests[Link](
    batch: Iterable[tuple[Link, bytes]],
    writes: list[tuple[Link, bytes]],
    reads: list[tuple[Link, bytes]],
    frame_max: int,
    sharded: bool = False,
    operations: int = 0,
) -> list[tuple[Link, bytes]]:
    """Sort incoming client messages into `writes` and `reads`, to which their frames are appended
    as (link, frame).

    `batch` has (link, body) for each `ClientRequest` or `ClientRequests`. The messages that need a
    closer look in Python are returned instead:

    * those that are malformed, are not in the shortest msgpack form, have an unknown mode, or are
      longer than `frame_max` bytes;
    * those that name a shard, unless the store is `sharded`;
    * those that may have an op code of the other mode, or one whose bit is not set in `operations`.
      An `operations` of 0 turns this check off.

    Once a write from a client connection (link) is returned, so are all later writes from that
    connection, which keeps their order. If only one frame of a well-formed `ClientRequests` needs a
    closer look, that frame is returned as the body of a `ClientRequest`.
    """

def encode_entry[Link](
    group: int, time: int, batch: list[tuple[Link, bytes]], first: int, bytes_max: int
) -> tuple[bytes, int]:
    """Pack clients' encoded requests (frames) from `batch`, from index `first` on, into the body of
    one Raft log entry.

    The entry gets at least one frame, and more as long as they fit into `bytes_max` bytes. Returns
    the body, and the index of the first frame that is not in it. The entry's field for the sender
    of each frame (`principal`) is always 0.
    """

def decode_entry(entry: bytes) -> tuple[int, int, list[bytes]] | None:
    """Decode the body of a Raft log entry into (number of the Raft group, the entry's time, the
    clients' encoded requests). Returns None if it is malformed."""

def slot_of(key: bytes) -> int:
    """Return the hash slot of a key, as Redis Cluster computes it. If the key has a non-empty
    `{tag}`, only that tag is hashed."""

def shard_of_frame(frame: bytes) -> int:
    """Return the shard to which an encoded batch of client requests is addressed. The shard is part
    of the number with which the batch begins (see `engine.kv.sharding`). Returns -1 if the batch
    names no shard or is malformed."""

def group_by_shard(frames: list[bytes]) -> dict[int, tuple[list[int], list[bytes]]]:
    """Group request frames by the shard to which they are addressed. Return {shard: (indexes in
    `frames`, the frames)}.

    Frames that name no shard, or are malformed, are under the key -1.
    """

def answer_frames[Link](
    read: Callable[[bytes], bytes], requests: list[tuple[Link, bytes]], bytes_max: int
) -> list[bytes]:
    """Answer `requests`, each of which is (client's connection, encoded batch of requests), by
    calling `read` on each batch. Return the responses in order. Stops once they have `bytes_max`
    bytes, which the last one may exceed."""

def count_requests(frames: Iterable[bytes]) -> int:
    """Return the total number of requests, or of responses, in these frames. Only the header of
    each frame's array is read."""

def pack_responses[Link](
    header: bytes, requests: list[tuple[Link, bytes]], responses: list[bytes], bytes_max: int
) -> tuple[list[tuple[Link, bytes]], int, int]:
    """Pack response frames into one `ClientResponse` body for each client connection (link).

    `responses` are in the order of `requests`. `header` is the packed beginning of the message: its
    array header and sender. If all responses together exceed `bytes_max` bytes, each one gets a
    message of its own.

    Returns the messages with their links, the number of answered requests, and the number of empty
    responses (b""), which are not sent. Raises ValueError if there are not as many responses as
    requests.
    """
