"""Commands in the log of a group: their format, and entries that are none."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from shards.memory_groups import endpoints, first_configurations

from engine.kernels.request_frames import decode_entry
from engine.kv import commands as c
from engine.shards.group.log_commands import (
    COMMAND_VERSION,
    SNAPSHOT_CHUNK,
    AdoptConfiguration,
    DeleteShard,
    EnableSharding,
    FreezeShard,
    LoadShard,
    LogCommand,
    ResumeShard,
    decode_command,
    encode_command,
)

ITEMS = (SNAPSHOT_CHUNK, (b"chunk",)), (7, ()), (8, (b"frame", b"\xc1"))
COMMANDS: tuple[LogCommand, ...] = (
    EnableSharding(1, 2, 64, endpoints(1).peers, True),
    AdoptConfiguration(1, first_configurations(4, 1, 2)[-1]),
    LoadShard(1, 2, 3, 1 << 32 | 1, 5, ITEMS, None),
    LoadShard(1, 2, 3, 4, 5, (), 0xFFFFFFFF),
    FreezeShard(1, 2, 3, 4),
    ResumeShard(1, 2, 3),
    DeleteShard(1, 2, 3),
)


def test_an_entry_by_its_bytes() -> None:
    assert encode_command(FreezeShard(5, 2, 3, 4)) == bytes.fromhex("02 c1 94 05 02 03 04")


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
def test_command_is_decoded(command: LogCommand) -> None:
    entry = encode_command(command)
    assert decode_command(entry) == command
    assert decode_entry(entry) is None, "it would also be an entry of the store"
    for size in range(len(entry)):
        assert decode_command(entry[:size]) is None
    assert decode_command(entry + b"\0") is None


@pytest.mark.parametrize(
    "entry",
    [
        b"",
        bytes((COMMAND_VERSION,)),
        c.pack_entry(1, 5, [(0, c.pack_frame(1, c.request(b"", 1, c.put(b"k", b"v"))))]),
        bytes((COMMAND_VERSION + 1,)) + encode_command(COMMANDS[-1])[1:],
        bytes((COMMAND_VERSION, 196)) + encode_command(COMMANDS[-1])[2:],
        bytes((COMMAND_VERSION, 189, 0x91, 1)),  # a message of another kind
    ],
)
def test_other_entries_are_no_commands(entry: bytes) -> None:
    assert decode_command(entry) is None


@given(st.integers(190, 195), st.binary(max_size=60))
def test_arbitrary_bytes_are_decoded_or_ignored(kind: int, body: bytes) -> None:
    entry = bytes((COMMAND_VERSION, kind)) + body
    command = decode_command(entry)
    assert command is None or decode_command(encode_command(command)) == command
