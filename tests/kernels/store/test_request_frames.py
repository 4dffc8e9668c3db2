"""Batches of request frames, compared with msgpack and `engine.kv.commands`."""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support import ci_or_full

from engine.kernels.request_frames import (
    count_requests,
    decode_entry,
    encode_entry,
    group_by_shard,
    pack_responses,
    shard_of_frame,
    split_requests,
)
from engine.kv.commands import DELETE, PUT, TIME_MAX, pack_entry, unpack_entry
from engine.kv.messages import LOCAL, READ, WRITE, ClientRequest, ClientRequests, ClientResponse
from engine.kv.sharding import UNSHARDED, number_for, shard_in
from engine.wire.codec import DecodeError, decode_as, encode

FRAME_MAX = 300
FRAMES = st.lists(st.binary(max_size=40), max_size=20)


# --- requests ------------------------------------------------------------------------------------


def _reference_split(bodies: list[bytes]) -> tuple[list[bytes], list[bytes], list[bytes]]:
    """Return writes, reads, and all other bodies, which are not in the codec's exact encoding."""
    found: tuple[list[bytes], list[bytes], list[bytes]] = ([], [], [])
    for body in bodies:
        try:
            how, frame = msgpack.unpackb(body, use_list=False)
            as_written = type(frame) is bytes and encode(ClientRequest(how, frame))[1] == body
        except ValueError, TypeError:
            how, frame, as_written = -1, b"", False
        if as_written and how in (WRITE, READ) and len(frame) <= FRAME_MAX:
            found[how].append(frame)
        else:
            found[2].append(body)
    return found


def _bodies(rng: random.Random) -> list[bytes]:
    bodies = []
    for _ in range(rng.randrange(12)):
        how = rng.choice((WRITE, WRITE, READ, LOCAL, 3, 200))
        frame = rng.randbytes(rng.choice((0, 1, 20, 255, 256, FRAME_MAX, FRAME_MAX + 1, 70_000)))
        body = bytearray(msgpack.packb((how, rng.choice((frame, frame, frame, "text", None, 7)))))
        match rng.randrange(8):
            case 0:
                del body[rng.randrange(len(body)) :]
            case 1:
                body += b"\0"
            case 2:
                body[rng.randrange(min(8, len(body)))] ^= 1 << rng.randrange(8)
        bodies.append(bytes(body))
    return bodies


@pytest.mark.parametrize("seed", range(ci_or_full(100, 30_000)))
def test_requests_are_split_into_writes_and_reads(seed: int) -> None:
    bodies = _bodies(random.Random(seed))
    writes: list[tuple[int, bytes]] = []
    reads: list[tuple[int, bytes]] = []
    rest = split_requests(list(enumerate(bodies)), writes, reads, FRAME_MAX)
    right = _reference_split(bodies)
    found = [frame for _, frame in writes], [frame for _, frame in reads]
    assert (*found, [body for _, body in rest]) == right
    assert all(bodies[n].endswith(frame) for n, frame in (*writes, *reads))
    assert all(bodies[n] == body for n, body in rest)


def test_writes_of_a_link_stay_behind_one_that_needs_a_check() -> None:
    put, delete = [msgpack.packb((1, (b"", 1, op, b"key"))) for op in (PUT, DELETE)]
    sent = [("a", put), ("a", delete), ("b", put), ("a", put)]
    batch = [(link, msgpack.packb((WRITE, frame))) for link, frame in sent]
    writes: list[tuple[str, bytes]] = []
    assert split_requests(batch, writes, [], FRAME_MAX, operations=1 << PUT) == batch[1::2]
    assert writes == sent[::2]


def test_split_appends_to_existing_lists() -> None:
    writes, reads = [("a", b"1")], [("b", b"2")]
    assert split_requests([("c", msgpack.packb((WRITE, b"3")))], writes, reads, FRAME_MAX) == []
    assert (writes, reads) == ([("a", b"1"), ("c", b"3")], [("b", b"2")])


# --- shards --------------------------------------------------------------------------------------


def _numbered_frames(rng: random.Random) -> list[bytes]:
    """Return frames with and without a shard, some of them malformed."""
    frames = []
    for _ in range(rng.randrange(30)):
        number = rng.choice((0, 5, 200, (1 << 62) - 1, number_for(rng.randrange(1 << 40), 3)))
        if rng.random() < 0.5:
            number = number_for(rng.randrange(1 << 40), rng.choice((0, 1, 16_383)))
        frame = bytearray(msgpack.packb((number, *[b"request"] * rng.choice((0, 1, 14, 15, 300)))))
        match rng.randrange(10):
            case 0:
                del frame[rng.randrange(min(12, len(frame))) :]
            case 1:
                frame[rng.randrange(min(10, len(frame)))] ^= 1 << rng.randrange(8)
        frames.append(bytes(frame))
    return frames


def _reference_shard(frame: bytes) -> int:
    """Return the shard that the number after the header of a frame's array names."""
    unpacker = msgpack.Unpacker()
    unpacker.feed(frame)
    try:
        unpacker.read_array_header()
        number = unpacker.unpack()
    except ValueError, msgpack.OutOfData:
        return UNSHARDED
    return shard_in(number) if type(number) is int and 0 <= number < 1 << 63 else UNSHARDED


@pytest.mark.parametrize("seed", range(ci_or_full(50, 20_000)))
def test_frames_are_grouped_by_their_shards(seed: int) -> None:
    frames = _numbered_frames(random.Random(seed))
    groups = group_by_shard(frames)
    found = {position: shard for shard, (positions, _) in groups.items() for position in positions}
    assert found == {position: _reference_shard(frame) for position, frame in enumerate(frames)}
    for shard, (positions, batch) in groups.items():
        assert positions == sorted(positions)
        assert batch == [frames[position] for position in positions]
        assert {shard_of_frame(frame) for frame in batch} == {shard}


def _split(bodies: list[bytes], sharded: bool) -> list[list[tuple[str, bytes]]]:
    writes: list[tuple[str, bytes]] = []
    reads: list[tuple[str, bytes]] = []
    batch = [("client", body) for body in bodies]
    return [writes, reads, split_requests(batch, writes, reads, FRAME_MAX, sharded)]


@pytest.mark.parametrize("seed", range(ci_or_full(20, 2000)))
def test_frames_of_one_message_are_split_like_single_ones(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(30):
        mode, sharded = rng.choice((WRITE, READ, LOCAL, 300)), rng.random() < 0.7
        body = encode(ClientRequests(mode, tuple(_numbered_frames(rng))))[1]
        cut = rng.randrange(len(body))
        body = rng.choice((body, body, body[:cut], body + b"\0", body[:cut] + body[cut + 1 :]))
        try:
            mode, frames = decode_as(ClientRequests, body)
        except DecodeError:
            assert _split([body], sharded) == [[], [], [("client", body)]]
        else:
            singles = [encode(ClientRequest(mode, frame))[1] for frame in frames]
            assert _split([body], sharded) == _split(singles, sharded)


@pytest.mark.parametrize("mode", [WRITE, READ])
def test_only_a_sharded_store_accepts_frames_that_name_a_shard(mode: int) -> None:
    frames = [msgpack.packb((number, b"request")) for number in (5, number_for(1, 2))]
    batch = [("client", encode(ClientRequest(mode, frame))[1]) for frame in frames]
    for sharded, accepted in ((False, frames[:1]), (True, frames)):
        found: tuple[list[tuple[str, bytes]], list[tuple[str, bytes]]] = ([], [])
        rest = split_requests(batch, *found, FRAME_MAX, sharded)
        assert found[mode] == [("client", frame) for frame in accepted]
        assert (found[1 - mode], rest) == ([], batch[len(accepted) :])


# --- entries -------------------------------------------------------------------------------------


@given(FRAMES, st.integers(0, 65535), st.integers(0, TIME_MAX))
def test_entry_equals_reference_encoding(frames: list[bytes], group: int, time: int) -> None:
    batch = [("link", frame) for frame in frames]
    entry, end = encode_entry(group, time, batch, 0, 1 << 20)
    assert (entry, end) == (pack_entry(group, time, [(0, f) for f in frames]), len(frames))
    assert decode_entry(entry) == (group, time, frames)


@given(st.lists(st.binary(max_size=40), min_size=1, max_size=20), st.integers(0, 200))
def test_entry_is_filled_up_to_its_limit(frames: list[bytes], bytes_max: int) -> None:
    batch, at, parts = [("link", frame) for frame in frames], 0, []
    while at < len(batch):
        entry, end = encode_entry(1, 2, batch, at, bytes_max)
        found = decode_entry(entry)
        assert found is not None
        part = found[2]
        assert part == frames[at:end]
        size = sum(map(len, part))
        assert len(part) == 1 or size <= bytes_max
        assert end == len(frames) or size + len(frames[end]) > bytes_max
        parts += part
        at = end
    assert parts == frames


@pytest.mark.parametrize("seed", range(ci_or_full(50, 20_000)))
def test_malformed_entry_unpacks_to_none(seed: int) -> None:
    rng = random.Random(seed)
    frames = [
        (rng.choice((0, 7)), rng.randbytes(rng.randrange(20))) for _ in range(rng.randrange(5))
    ]
    entry = bytearray(pack_entry(rng.choice((1, 500)), rng.choice((0, TIME_MAX)), frames))
    for _ in range(rng.randrange(3)):
        match rng.randrange(3):
            case 0:
                entry[rng.randrange(len(entry))] ^= 1 << rng.randrange(8)
            case 1:
                del entry[rng.randrange(len(entry)) :]
            case 2:
                entry += rng.randbytes(rng.randrange(9))
        entry = entry or bytearray(b"\1")
    slow = unpack_entry(bytes(entry))
    right = None if slow is None else (slow.group, slow.time, slow.frames)
    assert decode_entry(bytes(entry)) == right


# --- responses ------------------------------------------------------------------------------------


def _reference_responses(me: int, part: list[Any], answers: list[bytes], bytes_max: int) -> Any:
    of: dict[Any, list[bytes]] = {}
    for (link, _), answer in zip(part, answers, strict=True):
        if answer:
            of.setdefault(link, []).append(answer)
    alone = sum(map(len, answers)) > bytes_max
    messages = []
    for link, frames in of.items():
        for some in [[frame] for frame in frames] if alone else [frames]:
            messages.append((link, encode(ClientResponse(me, tuple(some)))[1]))
    requests = [len(msgpack.unpackb(answer)) - 1 for answer in answers if answer]
    return messages, sum(requests), sum(not answer for answer in answers)


@pytest.mark.parametrize("seed", range(ci_or_full(50, 20_000)))
def test_responses_to_one_link_share_a_message(seed: int) -> None:
    rng = random.Random(seed)
    me = rng.choice((1, 200, (1 << 53) - 1))
    count = rng.choice((0, 1, 5, 40, 200))
    part = [(("client", rng.randrange(1 + count // 4)), b"request") for _ in range(count)]
    answers = [
        msgpack.packb(
            (n, *[(0, bytes(rng.choice((0, 9, 300, 70_000))))] * rng.choice((1, 1, 3, 20)))
        )
        if rng.random() < 0.95
        else b""
        for n in range(count)
    ]
    before = msgpack.packb((me, 0))[:-1]
    for bytes_max in (1 << 30, 1000):
        assert pack_responses(before, part, answers, bytes_max) == _reference_responses(
            me, part, answers, bytes_max
        )


def test_response_count_must_match_frame_count() -> None:
    with pytest.raises(ValueError, match="1 responses for 2 frames"):
        pack_responses(b"", [("a", b""), ("b", b"")], [b"x"], 10)


def test_requests_are_counted_by_the_headers_of_their_frames() -> None:
    frames = [msgpack.packb([7, *[b"request"] * count]) for count in (0, 1, 14, 15, 1024)]
    malformed = [b"", b"\x90", b"\xdc\x01", b"\xdc\0\0", b"\xdd\xff\xff\xff\xff", b"text"]
    assert count_requests(frames + malformed) == 1054
