"""Frames between processes: envelopes, messages, ZeroMQ frames, and the store's requests.

The first byte of an input selects the check.
"""

from __future__ import annotations

import atexit
from collections.abc import Iterator
from functools import cache
from unittest.mock import patch

import msgpack
import zmq
from mutation import ODD_BYTES, corpus
from sample_messages import sample_messages

from engine.kernels.request_frames import decode_entry, shard_of_frame, split_requests
from engine.kernels.zmq_frames import FrameSocket
from engine.kv import commands
from engine.kv.messages import READ, WRITE
from engine.kv.sharding import UNSHARDED, number_for, shard_in
from engine.kv.state import state_machine
from engine.wire import codec, envelope
from engine.wire.frames import decode_body, decode_plain_frame, encode_frame
from targets import cut

KERNELS = ("plain_messages", "zmq_frames", "request_frames", "kv_get", "kv_put", "key_table")
ROUNDS = 10_000
TOKENS = ODD_BYTES
CLUSTER, LINK, KIND, ROUTE = 0x0102, 0x0304, 160, b"route"
SESSION = commands.new_session(1, b"12345678")
REQUEST = envelope.pack(KIND, CLUSTER, LINK, b"body")
FRAME_MAX = 300
WRITES = (
    commands.delete_range(b"a", None), commands.cas_revision(b"k", 1, b"w"), commands.compact(1),
    commands.put_version(b"k", b"w", 1), commands.lease_revoke(1), commands.lease_keep_alive(1),
    commands.configure([9] + [None] * 9), commands.end_session(),
    commands.txn([commands.compare(b"k", commands.VALUE, commands.EQUAL, b"v")], [], []),
    (commands.SCAN, b"", b"z", 1, commands.WITH_MEMBERS), (commands.SCAN, b"k", None, 1, 264),
)  # fmt: skip
READS = (commands.lease_get(1), commands.leases(1), commands.get_limits(), commands.get_info())
READS += (commands.at_revision(commands.key_range(b"k", None), 1),)
READS += commands.key_range(b"", b"", 1, commands.HOLD), (commands.MEMBERS_AT, b"k", b"", 0, 1)


def seeds() -> Iterator[bytes]:
    for message in sample_messages():
        frame = encode_frame(message, CLUSTER, LINK)  # this also registers a plain layout
        yield b"\0" + frame[5:6] + frame[envelope.HEADER_BYTES :]
    yield from (b"\1" + frame for frame in (REQUEST, *corpus("frames").values()))
    requests = [*corpus("requests").values(), commands.pack_frame(number_for(1, 2), (32, b"k"))]
    puts = [commands.request(SESSION, number, commands.put(b"k", b"w")) for number in (2, 3)]
    requests += [commands.pack_frame(1, puts[0]), commands.pack_frame(1, *puts)]
    requests += [commands.pack_frame(1, commands.request(SESSION, 2, one)) for one in WRITES]
    requests += [commands.pack_frame(1, one) for one in READS]
    for frame in requests:
        yield b"\2" + msgpack.packb((WRITE, frame))
        yield b"\3" + commands.pack_entry(1, 5, [(0, frame), (7, b"")])
        yield b"\4" + frame


def check(data: bytes) -> None:
    checks = check_message, check_frame, check_client_request, check_entry, check_request_frame
    checks[sum(data[:1]) % len(checks)](data[1:])


# --- the wire ------------------------------------------------------------------------------------


def check_message(data: bytes) -> None:
    """Check a kind and a body in a valid envelope."""
    check_decoding(envelope.pack(sum(data[:1]), CLUSTER, LINK, data[1:]))


def check_decoding(frame: bytes) -> None:
    """Compare the kernel with the codec, and encode an accepted message again with both."""
    try:
        kind, cluster, link, body = envelope.unpack(frame)
        assert envelope.pack(kind, cluster, link, bytes(body)) == frame
        message = decode_body(kind, body)
    except codec.DecodeError:
        assert decode_plain_frame(frame, CLUSTER) is None
        return
    plain = decode_plain_frame(frame, cluster)
    assert plain is None or repr(plain) == repr((kind, link, message))  # types too
    _, encoded = codec.encode(message)
    assert encode_frame(message, cluster, link) == envelope.pack(kind, cluster, link, encoded)
    assert repr(unpack(encoded)) == repr(unpack(body))


def unpack(data: bytes | memoryview) -> object:
    return msgpack.unpackb(data, raw=True, object_pairs_hook=list, strict_map_key=False)


@cache
def sockets() -> tuple[zmq.Socket, FrameSocket]:
    """Return a sender and a receiver within this process, where messages arrive at once."""
    context = zmq.Context(io_threads=0)
    router, dealer = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
    atexit.register(context.destroy, linger=0)
    dealer.routing_id = ROUTE
    router.bind("inproc://frames")
    dealer.connect("inproc://frames")
    router.poll(0)  # accepts the connection
    return dealer, FrameSocket(router, routed=True)


def check_frame(frame: bytes) -> None:
    """Check that only a whole, valid frame of a known sender is received as a request."""
    check_decoding(frame)
    sender, receiver = sockets()
    receiver.malformed = 0
    sender.send_multipart([b"", b"", *cut(frame)][-max(2, len(frame) % 5) :])
    sender.send(frame)
    known_senders = {REQUEST[: envelope.PREFIX_BYTES]: (ROUTE, "link")}
    body = frame[envelope.HEADER_BYTES :]
    is_request = frame == envelope.pack(KIND, CLUSTER, LINK, body)
    expected = ([("link", body)], []) if is_request else ([], [(ROUTE, frame)])
    assert receiver.receive(10, 1 << 20, known_senders) == expected
    assert receiver.malformed == 1


# --- requests of the store -----------------------------------------------------------------------


def check_client_request(body: bytes) -> None:
    """Compare the kernel with msgpack; it may leave unusual spellings to the codec."""
    found: dict[int, list[tuple[str, bytes]]] = {WRITE: [], READ: []}
    rest = split_requests([("link", body)], found[WRITE], found[READ], FRAME_MAX, True)
    if rest == [("link", body)]:
        assert found == {WRITE: [], READ: []}
        return
    mode, content = msgpack.unpackb(body)
    queued = [frame for _, frame in found.pop(mode, [])]
    others = [msgpack.unpackb(single) for _, single in rest]
    assert not any(found.values())
    assert all(len(frame) <= FRAME_MAX for frame in queued)
    assert all(other_mode == mode for other_mode, _ in others)
    frames = content if type(content) is list else [content]
    assert sorted(queued + [frame for _, frame in others]) == sorted(frames)


def check_entry(body: bytes) -> None:
    entry = commands.unpack_entry(body)
    assert decode_entry(body) == (entry and (entry.group, entry.time, entry.frames))


def check_request_frame(frame: bytes) -> None:
    """Compare a store that has the kernels for gets and puts with one that has not."""
    answers, snapshot = execute(frame)
    state_machine.KvStateMachine(1).restore(snapshot)
    with (
        patch.object(state_machine, "execute_gets", lambda *_: None),
        patch.object(state_machine, "execute_puts", lambda _, at, *rest: (at, rest[6], 0, 0)),
    ):
        assert execute(frame) == (answers, snapshot)
    if (shard := shard_of_frame(frame)) != UNSHARDED:
        unpacker = msgpack.Unpacker()
        unpacker.feed(frame)
        unpacker.read_array_header()
        assert shard == shard_in(unpacker.unpack())


def execute(frame: bytes) -> tuple[object, list[bytes]]:
    """Return the answers to a frame, as a read and twice as a write, and the state after it."""
    store = state_machine.KvStateMachine(1)
    first = commands.pack_frame(1, commands.request(SESSION, 1, commands.put(b"k", b"v")))
    store.apply(commands.pack_entry(1, 1, [(0, first)]))
    answers = store.read(frame), store.apply(commands.pack_entry(1, 2, [(0, frame)] * 2))
    return answers, list(store.snapshot_chunks())
