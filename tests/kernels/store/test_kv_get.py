"""Fast path for gets, compared with the general path for all requests."""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest
from support import ci_or_full

from engine.kernels.key_table import OrderedHashTable
from engine.kernels.kv_get import execute_gets
from engine.kernels.request_frames import answer_frames
from engine.kv.commands import GET, INFO, READ_BYTES_MAX, ROWS_MAX
from engine.kv.sharding import number_for
from engine.kv.state import state_machine as machines
from engine.kv.state.key_table import pack_record
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link
from engine.shards.group.group_state import GroupState

NUMBERS = (0, 1, 127, 128, 255, 256, 65_535, 65_536, 1 << 32, (1 << 63) - 1)


def _machine(rng: random.Random) -> KvStateMachine:
    machine = KvStateMachine()
    machine.revision = rng.choice(NUMBERS)
    for n in range(20):
        numbers = [rng.choice(NUMBERS) for _ in range(3)]
        value = bytes(rng.choice((0, 1, 255, 256, 65_535, 70_000, 600_000)))
        lease = rng.choice((0, 0, 1, (1 << 63) - 1))
        machine.key_table.write(b"%d" % n, pack_record(*numbers, lease, value))
    return machine


def _random_gets(rng: random.Random) -> list[Any]:
    count = rng.choice((1, 1, 1, 2, 15, 16, 17, 40))
    requests: list[Any] = [(GET, b"%d" % rng.randrange(25)) for _ in range(count)]
    if rng.random() < 0.2:
        requests[rng.randrange(count)] = rng.choice(
            ((INFO,), (GET,), (GET, "text"), (GET, None), (GET, b"0", 1), GET, (True, b"0"), ())
        )
    return requests


def _frame(rng: random.Random, numbers: tuple[int, ...] = NUMBERS) -> bytes:
    """Return a random frame. About half of them are like those of clients."""
    number = rng.choice((*numbers, -1, 1 << 63, "number"))
    frame = bytearray(msgpack.packb((number, *_random_gets(rng))))
    match rng.randrange(10):
        case 0:
            frame[rng.randrange(len(frame))] ^= 1 << rng.randrange(8)
        case 1:
            del frame[rng.randrange(len(frame)) :]
        case 2:
            frame += b"\0"
    return bytes(frame)


@pytest.mark.parametrize("seed", range(ci_or_full(60, 20_000)))
def test_responses_equal_the_state_machine(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    machine = _machine(rng)
    for _ in range(12):
        frame = _frame(rng)
        answer = machine.read(frame)
        with monkeypatch.context() as patch:
            patch.setattr(machines, "execute_gets", lambda *_: None)
            assert answer == machine.read(frame), frame


@pytest.mark.parametrize("seed", range(ci_or_full(10, 2000)))
def test_frames_of_many_shards_are_answered_like_single_ones(seed: int) -> None:
    rng, state = random.Random(seed), GroupState(1, 1, 400)
    for shard in (0, 300):
        state.add_served(shard, _machine(rng), 0)
    numbers = tuple([number_for(n, shard) for n in range(3) for shard in (0, 1, 300, 400)])
    frames = [(Link("client", 1, 0), _frame(rng, numbers)) for _ in range(40)]
    for limit in (1, 100_000, 1 << 40):
        assert state.read_frames(frames, limit) == answer_frames(state.read, frames, limit)


def test_plain_gets_of_a_served_shard_stay_in_the_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    state = GroupState(1, 1, 2)
    state.add_served(0, KvStateMachine(), 0)
    monkeypatch.setattr(state, "read", lambda _: b"left")
    frames = [msgpack.packb((number_for(1, shard), (GET, b"k"))) for shard in (0, 1)]
    answers = state.read_frames([(Link("client", 1, 0), frame) for frame in frames], 1000)
    assert [answer == b"left" for answer in answers] == [False, True]


def test_most_get_frames_take_the_fast_path() -> None:
    rng, table = random.Random(1), OrderedHashTable()
    assert (
        400 < sum(execute_gets(_frame(rng), table, 1, 1, 1) is not None for _ in range(1000)) < 700
    )


@pytest.mark.parametrize(("limit", "requests"), [(1024, 1024), (1025, 1025)])
def test_frame_beyond_the_request_limit_is_left(limit: int, requests: int) -> None:
    frame = msgpack.packb((1, *[(GET, b"k")] * requests))
    answer = execute_gets(frame, OrderedHashTable(), 1, READ_BYTES_MAX, ROWS_MAX)
    assert (answer is None) == (requests > 1024)
    assert (KvStateMachine().read(frame) == b"") == (requests > 1024)


def test_first_row_always_fits() -> None:
    table = OrderedHashTable()
    table[b"k"] = pack_record(1, 1, 1, 0, b"value")
    cut = (5, "answer")
    for room, rows, whole in ((0, 0, 1), (30, 9, 1), (60, 9, 2), (999, 2, 2), (999, 9, 3)):
        answer = execute_gets(msgpack.packb((7, *[(GET, b"k")] * 3)), table, 1, room, rows)
        assert answer is not None
        found = msgpack.unpackb(answer, use_list=False)
        right = (0, 1, b"value", 1, 1, 1, 0)
        assert found == (7, *[right] * whole, *[cut] * (3 - whole)), (room, rows)
