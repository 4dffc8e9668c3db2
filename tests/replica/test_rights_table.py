"""The table of rights is complete, SECURITY.md shows it, and the kernel agrees with it."""

from __future__ import annotations

import random
import re
from importlib import import_module

import msgpack  # type: ignore[import-untyped]
import pytest
from code_rules import ROOT, python_files, sources

from engine.kernels.request_frames import split_requests
from engine.kv import commands
from engine.kv.messages import READ, WRITE
from engine.kv.server.frame_rights import CLIENT_OPERATIONS, OPERATION_NAMES, check_frame
from engine.replica.rights import CLIENT, RIGHTS, ROLES, Right
from engine.replicated.calls import CALL
from engine.wire.codec import class_by_kind

PACKAGES = ("engine/raft", "engine/replica", "engine/kv", "engine/shards", "engine/replicated")
NOT_FOR_REPLICAS = """
    ClientResponse Time WatchEvents WatchStatus WatchProgress WrongShard Groups SnapshotTaken
    SnapshotChunk Hash Submitted Rejected Count Status AppliedEntries Started AdminReply StartState
    GroupShards GroupDetails RedisAddress Members

    ShardConfiguration Registry GroupHead ShardHead EnableSharding AdoptConfiguration LoadShard
    FreezeShard ResumeShard DeleteShard RecordIdentities RecordOldLocks
"""
"""Replies to clients, and records that are only stored."""
PUT, CONFIGURE = commands.put(b"k", b"v"), commands.configure([1])


def test_every_operation_has_one_row() -> None:
    listed = [name for row in RIGHTS for name in row.operations]
    assert sorted(listed) == sorted({*OPERATION_NAMES.values(), "execute"})
    assert OPERATION_NAMES.keys() == {*commands.OPERATIONS, CALL}


def test_every_message_has_one_row() -> None:
    """A new message fails here until it is in the table, or is declared not to be for replicas."""
    for source in sources():
        if python_files(*PACKAGES)(source.path) and "@register_message" in source.text:
            import_module(str(source.path).removesuffix(".py").replace("/", "."))
    modules = tuple(f"{package.replace('/', '.')}." for package in PACKAGES)
    known = {cls.__name__ for cls in class_by_kind.values() if cls.__module__.startswith(modules)}
    listed = [name for row in RIGHTS for name in row.messages] + NOT_FOR_REPLICAS.split()
    assert len(listed) == len(set(listed))
    assert known <= set(listed)


def test_security_page_shows_the_table() -> None:
    (table,) = re.findall(r"^\| right \|.*?\n\n", (ROOT / "SECURITY.md").read_text(), re.M | re.S)
    head, _, *lines = [
        [cell.strip() for cell in line.split("|")[1:-1]] for line in table.strip().splitlines()
    ]
    assert tuple(head[1:-2]) == ROLES
    shown = [
        Right(
            subject,
            tuple(role for role, mark in zip(ROLES, marks, strict=True) if mark),
            *[tuple(filter(None, names.split(", "))) for names in (operations, messages)],
        )
        for subject, *marks, operations, messages in lines
    ]
    assert shown == list(RIGHTS)


def is_queued_by_kernel(mode: int, frame: bytes) -> bool:
    batch = [("link", msgpack.packb((mode, frame)))]
    return not split_requests(batch, [], [], len(frame), True, CLIENT_OPERATIONS)


def test_ordinary_frames_are_not_decoded_in_python() -> None:
    txn = commands.txn([commands.compare(b"k", 0, 0, None)], [PUT], [commands.get(b"k")])
    writes = [PUT, txn, commands.put(b"k", b"v", -1), (CALL, (b"m",), (b"",)), PUT]
    requests = [commands.request(bytes(16), 1 << 40, write) for write in writes]
    assert is_queued_by_kernel(WRITE, commands.pack_frame(1 << 62, *requests))
    reads = commands.get(b"k"), commands.key_range(b"", None), commands.get_info()
    assert is_queued_by_kernel(READ, commands.pack_frame(1, *reads))


def pack_anyhow(value: object, rng: random.Random) -> bytes:
    """Encode integers, byte strings and arrays in any of their msgpack forms."""
    if type(value) is int and 0 <= value < 128 and (form := rng.randrange(12)) < 8:
        return bytes([0xCC + form]) + value.to_bytes(1 << form % 4)
    if type(value) is bytes:
        form = rng.randrange(3)
        return bytes([0xC4 + form]) + len(value).to_bytes(1 << form) + value
    if type(value) is tuple:
        size = len(value)
        heads = [bytes([0x90 + size]), b"\xdc" + size.to_bytes(2), b"\xdd" + size.to_bytes(4)]
        return rng.choice(heads) + b"".join([pack_anyhow(item, rng) for item in value])
    return bytes(msgpack.packb(value))


@pytest.mark.parametrize(
    "forbidden", [CONFIGURE, commands.txn([], [PUT, CONFIGURE]), commands.txn([], [], [CONFIGURE])]
)
def test_no_encoding_or_position_hides_an_operation(forbidden: commands.Command) -> None:
    rng = random.Random(1)
    for _ in range(1000):
        writes = rng.choices([PUT, commands.txn([], [PUT], [PUT])], k=rng.randrange(3))
        writes.insert(position := rng.randint(0, len(writes)), forbidden)
        message = 5, *[commands.request(b"", 1, write) for write in writes]
        frame = pack_anyhow(message, rng)
        assert msgpack.unpackb(frame, use_list=False) == message
        assert not is_queued_by_kernel(WRITE, frame)
        verdict = check_frame(CLIENT, WRITE, frame, is_controller=False)
        assert verdict.frame is None
        assert verdict.answer is not None
        assert commands.unpack_answers(verdict.answer)[1][position][0] == commands.REFUSED
        assert not is_queued_by_kernel(WRITE, frame[: rng.randrange(len(frame))])
