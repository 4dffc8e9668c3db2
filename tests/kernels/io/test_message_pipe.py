"""Tests of messages over a pair of pipes (`ext/io/message_pipe.pyx`)."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from engine.kernels.message_pipe import MessagePipe


@pytest.fixture
def ends():
    """Two pipes: the end for reading and the end for writing of each, as unbuffered files."""
    pairs = os.pipe(), os.pipe()
    files = [
        open(fd, mode, 0) for pair in pairs for fd, mode in zip(pair, ("rb", "wb"), strict=True)
    ]
    yield files
    for file in files:
        file.close()


def test_messages_of_any_size_come_back(ends):
    own_input, their_output, their_input, output = [file.fileno() for file in ends]
    os.set_blocking(output, False)
    ours, theirs = MessagePipe(own_input, output), MessagePipe(their_input, their_output)
    messages = [os.urandom(size) for size in (0, 1, 16380, 16381, 65532, 65533, 5 << 20, 7)]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: [theirs.send(theirs.wait()) for _ in messages])
        for message in messages:
            ours.send(message)
            pauses = 0
            while (echo := ours.receive(1000)) is None:
                pauses += 1
            assert echo == message
            assert pauses or len(message) < 1 << 20


def test_messages_are_found_wherever_they_are_cut(ends):
    pipe, received = MessagePipe(ends[0].fileno(), ends[3].fileno()), []
    for byte in b"\2\0\0\0ab\0\0\0\0":
        assert not pipe.is_ready()
        ends[1].write(bytes([byte]))
        assert pipe.is_ready()
        received.append(pipe.receive(0))
    assert received == [None] * 5 + [b"ab", None, None, None, b""]
    ends[1].write(b"\1\0\0\0c\1\0\0\0d\1\0")
    ends[1].close()
    assert [pipe.receive(0), pipe.wait()] == [b"c", b"d"]
    with pytest.raises(ConnectionResetError):
        pipe.receive(0)


def test_failed_system_call_raises_its_error(ends):
    ends[2].close()
    with pytest.raises(BrokenPipeError):
        MessagePipe(ends[0].fileno(), ends[3].fileno()).send(b"")
