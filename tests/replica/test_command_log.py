"""Command log: encoding of batches, count, checksum and snapshots."""

from __future__ import annotations

import random

import pytest

from engine.kernels.checksum import crc32c
from engine.replica import command_log
from engine.replica.client_messages import Reconfigure, RequestTransfer
from engine.replica.command_log import CommandLog, command_count, decode_commands, encode_commands
from engine.sansio import Link, Received
from engine.storage.entries import COMMAND, CONFIG, NOOP, Entry


def entry(body: bytes, kind: int = COMMAND) -> Entry:
    return Entry(1, kind, crc32c(body), body)


def test_documented_example_is_encoded() -> None:
    body = bytes.fromhex("02000000 01000000 02000000 61 62 63")
    assert encode_commands([b"a", b"bc"]) == body
    assert decode_commands(body) == [b"a", b"bc"]


def test_commands_survive_encoding() -> None:
    rng = random.Random(1)
    for _ in range(300):
        commands = [rng.randbytes(rng.randrange(9)) for _ in range(rng.randrange(20))]
        body = encode_commands(commands)
        assert decode_commands(body) == commands
        assert command_count(body) == len(commands)


@pytest.mark.parametrize(
    "body",
    [b"", b"\x01", b"\x01\0\0", b"\xff" * 4, b"\xff" * 40, b"\x01\0\0\0\x05\0\0\0abc",
     b"\x01\0\0\0\x02\0\0\0abc", b"\x02\0\0\0\x01\0\0\0a"],
)  # fmt: skip
def test_invalid_body_holds_no_commands(body: bytes) -> None:
    assert decode_commands(body) == []


def test_corrupt_body_never_raises() -> None:
    body = encode_commands([b"a", b"bc", b""])
    for at in range(len(body)):
        for value in (0, 1, 0x7F, 0xFF):
            wrong = body[:at] + bytes([value]) + body[at + 1 :]
            decode_commands(wrong)
            CommandLog().apply(entry(wrong))


def test_command_log_counts_and_checksums() -> None:
    log = CommandLog()
    bodies = [encode_commands([b"a", b"bc"]), encode_commands([]), encode_commands([b"d"])]
    for body in bodies:
        log.apply(entry(b"of no interest", NOOP))
        log.apply(entry(body))
        log.apply(entry(body, CONFIG))
    assert log.commands == 3
    assert log.digest == crc32c(b"".join(bodies))


def test_digest_depends_on_order() -> None:
    states = []
    for order in ([b"a", b"b"], [b"b", b"a"]):
        log = CommandLog()
        for command in order:
            log.apply(entry(encode_commands([command])))
        states.append(log.digest)
    assert states[0] != states[1]


def test_snapshot_restores_state() -> None:
    log, other = CommandLog(), CommandLog()
    log.apply(entry(encode_commands([b"a"])))
    pieces = log.snapshot_chunks()
    log.apply(entry(encode_commands([b"b"])))  # not part of the snapshot
    other.restore(pieces)
    assert other.commands == 1
    other.apply(entry(encode_commands([b"b"])))
    assert (other.commands, other.digest) == (log.commands, log.digest)


@pytest.mark.parametrize("message", [RequestTransfer(1, 2), Reconfigure(1, ())])
def test_retry_of_pending_admin_request_is_dropped(message: object) -> None:
    """Raft would refuse the copy, and a slow leader would answer with that refusal first."""
    events = [Received(Link("admin", node), message) for node in (1, 1, 2)]
    assert len(command_log.CommandLogHandler().translate_events(events, 0)) == 2
