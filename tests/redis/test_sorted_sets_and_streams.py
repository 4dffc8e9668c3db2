"""Commands for sorted sets and streams, in what a comparison with Redis cannot show: their cost,
what they write, how they wait, and where they differ on purpose."""

from __future__ import annotations

import pytest

from engine.kv.containers import ID_MIN, SORTED_SET, STREAM
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.datatypes import keyspace, sorted_sets, streams
from engine.redis.datatypes.command import WouldBlockError
from engine.redis.datatypes.keyspace import ANY_SLOT, Keyspace
from engine.redis.replies import CommandError, PairMap

COMMANDS = {command.name: command for command in (*sorted_sets.COMMANDS, *streams.COMMANDS)}
NOW, SIZE = 1_800_000_000_000, 300
FIELDS = [b"field", b"value"]


def run(space, line):
    words = line.encode().split()
    space.begin(0, ANY_SLOT)
    reply = COMMANDS[line.split()[0]].run(space, words)
    space.end_command()
    return reply


@pytest.fixture
def space():
    """A keyspace with the sorted set `z` and the stream `s`, both numbered from 1 to `SIZE`."""
    space = Keyspace(KvStateMachine(), NOW, 0, ID_MIN)
    for number in range(1, SIZE + 1):
        run(space, f"zadd z {number} {number:03}")
        run(space, f"xadd s {number} field value")
    return space


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("zrangebyscore z -inf +inf limit 200 2", [b"201", b"202"]),
        ("zrevrangebyscore z +inf (5 limit 200 2", [b"100", b"099"]),
        ("zrange z [010 + bylex limit 200 1", [b"210"]),
        ("zrange z 150 150", [b"151"]),
        ("zcount z (10 290", 280),
        ("zlexcount z - (200", 199),
        ("zrevrank z 100", 200),
        ("zpopmax z", (b"300", 300.0)),
        ("zremrangebyscore z -inf +inf", SIZE),
        ("xrevrange s 200 - count 1", [[b"200-0", FIELDS]]),
        ("xread count 1 streams s 200", PairMap([(b"s", [[b"201-0", FIELDS]])])),
        ("xadd s maxlen 300 301 a b", b"301-0"),
    ],
)
def test_a_command_reads_only_the_rows_of_its_result(space, monkeypatch, line, reply):
    monkeypatch.setattr(keyspace, "ROWS_READ_MAX", 2)
    assert run(space, line) == reply


def test_an_intersection_reads_only_its_smallest_operand_and_stops_at_its_limit(space, monkeypatch):
    run(space, "zadd small 1 007 1 other")
    monkeypatch.setattr(keyspace, "ROWS_READ_MAX", SIZE - 1)
    assert run(space, "zinter 2 z small withscores") == [(b"007", 8.0)]
    assert run(space, "zdiff 2 small z") == [b"other"]
    assert run(space, "zintercard 2 z z limit 5") == 5


@pytest.mark.parametrize(
    "line",
    [
        "zadd z 1 001",
        "zadd z gt 0 001",
        "zadd missing xx 1 a",
        "zincrby z 0 001",
        "zrem z other",
        "zremrangebyscore z 5 4",
        "zremrangebyrank z 500 600",
        "zpopmin z 0",
        "zinterstore missing 2 z missing",
        "xadd missing nomkstream * a b",
        "xdel s 500",
        "xtrim s maxlen 300",
        "xtrim s minid 1",
    ],
)
def test_a_command_that_changes_nothing_writes_nothing(space, line):
    savepoint = space.savepoint()
    run(space, line)
    assert space.written_since(savepoint) == []


@pytest.mark.parametrize(
    "line", ["zadd new 1 a x b", "zunionstore z 2 z s", "xdel s 1 x", "xadd s maxlen 0 5 a b"]
)
def test_a_command_that_fails_writes_nothing(space, line):
    savepoint = space.savepoint()
    with pytest.raises(CommandError):
        run(space, line)
    assert space.written_since(savepoint) == []


def test_a_scan_returns_every_member_although_scores_change(space):
    cursor, found = b"0", []
    while cursor != b"0" or not found:
        cursor, page = run(space, f"zscan z {cursor.decode()} count 50")
        assert len(page) == 2 * 50
        found += page[::2]
        run(space, f"zadd z -{len(found)} {SIZE + 1 - len(found):03}")
    assert found == [b"%03d" % number for number in range(1, SIZE + 1)]


@pytest.mark.parametrize(
    ("line", "kind", "timeout"),
    [
        ("bzpopmin a b 1.5", SORTED_SET, 1500),
        ("bzmpop 0 2 a b max", SORTED_SET, 0),
        ("xread count 1 block 20 streams a b 0 $", STREAM, 20),
    ],
)
def test_a_blocking_command_names_its_keys_and_its_timeout(space, line, kind, timeout):
    command, words = COMMANDS[line.split()[0]], line.encode().split()
    with pytest.raises(WouldBlockError) as blocked:
        run(space, line)
    assert (blocked.value.kind, blocked.value.keys) == (kind, [b"a", b"b"])
    assert (command.keys(words), command.find_timeout(words)) == ([b"a", b"b"], timeout)


def test_xread_waits_for_entries_after_those_of_its_first_run(space):
    with pytest.raises(WouldBlockError) as blocked:
        run(space, "xread block 0 streams s new $ $")
    again = b" ".join(blocked.value.words).decode()
    assert again == "xread block 0 streams s new 300-0 0-0"
    run(space, "xadd s 301 a b")
    assert run(space, again) == PairMap([(b"s", [[b"301-0", [b"a", b"b"]]])])


def test_ids_grow_when_the_clock_goes_back_and_the_stream_is_empty(space):
    assert run(space, "xadd s maxlen 0 * a b") == b"%d-0" % NOW
    space.now -= 5
    assert run(space, "xadd s * a b") == b"%d-1" % NOW


def test_approximate_trimming_is_exact_up_to_its_limit(space, monkeypatch):
    monkeypatch.setattr(streams, "TRIM_ENTRIES_MAX", 100)
    assert run(space, "xtrim s maxlen ~ 5") == 100
    assert run(space, "xtrim s minid ~ 290 limit 7") == 7
    assert run(space, "xtrim s maxlen ~ 5 limit 0") == SIZE - 112


def test_a_range_by_member_ignores_the_scores(space):
    run(space, "zadd mixed 3 a 1 b 2 c")
    assert run(space, "zrangebylex mixed - [b") == [b"a", b"b"]
