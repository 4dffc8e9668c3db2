"""The kernel for plain messages, compared with `engine.wire.codec` and `envelope`."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.kernels.plain_messages import Layout
from engine.kv.messages import ClientResponse
from engine.raft.messages import AppendEntries, AppendReply
from engine.storage.entries import Entry
from engine.wire import codec, envelope, handshake
from engine.wire.frames import decode_plain_frame, encode_frame

CLUSTER, LINK = 2**64 - 3, 2**63 + 5
EDGES = [n + d for n in (0x80, 1 << 8, 1 << 16, 1 << 32, 1 << 63) for d in (-1, 0)]
numbers = st.sampled_from([0, *EDGES, 2**64 - 1, -1]) | st.integers(0, 2**63 - 1)
bodies = st.binary(max_size=8) | st.sampled_from([255, 256, 65535, 65536]).map(bytes)
entries = st.lists(st.builds(Entry, numbers, numbers, numbers, bodies), max_size=17).map(tuple)
messages = st.one_of(
    st.builds(AppendEntries, *[numbers] * 7, entries),
    st.builds(AppendReply, *[numbers] * 5, st.booleans(), *[numbers] * 3, *[st.booleans()] * 2),
    st.builds(ClientResponse, numbers, st.lists(bodies, max_size=3).map(tuple)),
    st.just(handshake.KeepAlive()),
)
APPEND = AppendEntries(3, 1, 2, 300, 3, 299, 0, (Entry(3, 1, 1 << 31, b"abc"),))
REPLY = AppendReply(3, 2, 1, 300, 0, True, 301, 0, 0, False, False)


def reference_frame(message) -> bytes:
    kind, body = codec.encode(message)
    return envelope.pack(kind, CLUSTER, LINK, body)


def assert_decoded_as_by_reference(frame: bytes) -> None:
    if (found := decode_plain_frame(frame, CLUSTER)) is not None:
        kind, cluster, link, body = envelope.unpack(frame)
        assert cluster == CLUSTER
        assert repr(found) == repr((kind, link, codec.decode(kind, body)))  # types too


@settings(max_examples=ci_or_full(ci=150, full=20_000))
@given(messages)
def test_frames_equal_those_of_the_codec(message) -> None:
    expected = reference_frame(message)
    assert [encode_frame(message, CLUSTER, LINK) for _ in range(2)] == [expected, expected]
    assert_decoded_as_by_reference(expected)


@pytest.mark.parametrize("message", [APPEND, REPLY])
def test_messages_of_raft_use_the_kernel(message, monkeypatch: pytest.MonkeyPatch) -> None:
    frame = encode_frame(message, CLUSTER, LINK)
    monkeypatch.delattr(codec, "encode")
    assert encode_frame(message, CLUSTER, LINK) == frame
    assert decode_plain_frame(frame, CLUSTER) == (frame[5], LINK, message)
    assert decode_plain_frame(frame, CLUSTER - 1) is None


@pytest.mark.parametrize("message", [APPEND, REPLY])
def test_damaged_frames_are_never_decoded_differently(message) -> None:
    frame = encode_frame(message, CLUSTER, LINK)
    for at in range(len(frame)):
        for byte in range(256):
            assert_decoded_as_by_reference(frame[:at] + bytes([byte]) + frame[at + 1 :])
        assert decode_plain_frame(frame[:at], CLUSTER) is None
    body = frame[envelope.HEADER_BYTES :]
    for wrong in (*[body[:size] for size in range(len(body))], body + b"\0"):
        assert decode_plain_frame(envelope.pack(frame[5], CLUSTER, LINK, wrong), CLUSTER) is None


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"term": True}, TypeError),
        ({"term": 1.0}, TypeError),
        ({"term": 2**64}, OverflowError),
        ({"entries": [APPEND.entries[0]]}, TypeError),
        ({"entries": ((3, 1, 0, b""),)}, TypeError),
        ({"entries": (Entry(3, 1, 0, "text"),)}, TypeError),
        ({"entries": (Entry(3, 1, 0, bytes(envelope.BODY_MAX)),)}, codec.DecodeError),
    ],
)
def test_invalid_values_raise_the_errors_of_the_codec(change: dict, error: type) -> None:
    encode_frame(APPEND, CLUSTER, LINK)
    with pytest.raises(error):
        encode_frame(APPEND._replace(**change), CLUSTER, LINK)


@pytest.mark.parametrize("arguments", [(str,), (tuple,), (tuple, (int,)), (Entry, (None,))])
def test_invalid_layouts_are_refused(arguments: tuple) -> None:
    with pytest.raises(TypeError):
        Layout(*arguments)
