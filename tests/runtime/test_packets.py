"""Packets on a pair of sockets: whole, cut off, with descriptors, and without blocking."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from engine.runtime.packets import (
    PacketChannel,
    PacketReader,
    receive_packet,
    receive_with_descriptors,
    send_packet,
)

LARGE = bytes(range(256)) * 20_000
"""A packet that exceeds the buffer of a socket."""
FRAMED = b"\0\0\0\3abc"


@pytest.fixture
def pair():
    near, far = socket.socketpair()
    with near, far:
        yield near, far


def test_descriptors_arrive_with_their_packet(pair):
    near, far = pair
    with open(__file__, "rb") as file, ThreadPoolExecutor(1) as sender:
        send_packet(near, b"first")
        sender.submit(send_packet, near, LARGE, [file.fileno()])
        sender.submit(send_packet, near, b"last")
        first, (large, copies), last = (receive_with_descriptors(far) for _ in range(3))
        assert (first, large, last) == ((b"first", []), LARGE, (b"last", []))
        assert [os.path.sameopenfile(copy, file.fileno()) for copy in copies] == [True]
    os.close(copies[0])


@pytest.mark.parametrize("size", range(len(FRAMED)))
def test_partial_packet_of_a_closed_end_is_dropped(pair, size):
    near, far = pair
    near.sendall(FRAMED + FRAMED[:size])
    near.close()
    assert (receive_packet(far), receive_packet(far)) == (b"abc", b"")


def test_descriptors_of_a_partial_packet_are_closed(pair):
    near, far = pair
    kept, sent = socket.socketpair()
    with kept:
        with near, sent:
            socket.send_fds(near, [FRAMED[:2]], [sent.fileno()])
        assert receive_with_descriptors(far) == (b"", [])
        assert kept.recv(1) == b""


def test_reader_does_not_wait_for_the_rest_of_a_packet(pair):
    near, far = pair
    reader = PacketReader(far)
    for byte in FRAMED[:-1]:
        near.sendall(bytes([byte]))
        assert reader.read() == []
    near.sendall(FRAMED[-1:] + FRAMED)
    assert (reader.read(), reader.has_ended) == ([b"abc", b"abc"], False)


def test_channel_queues_packets_until_the_other_end_reads(pair):
    near, far = map(PacketChannel, pair)
    near.send(LARGE)
    near.send(b"last")
    received = far.receive()
    assert received == []
    while near.has_unsent:
        near.flush()
        received += far.receive()
    assert received == [LARGE, b"last"]


def test_channel_delivers_the_last_packets_of_a_closed_end(pair):
    near, far = map(PacketChannel, pair)
    near.send(b"whole")
    near.send(LARGE)
    near.socket.close()
    far.send(b"lost")
    assert (far.receive(), far.has_ended, far.has_unsent) == ([b"whole"], True, False)
