"""The lag and the count of read entries of a consumer group, which Redis 7.0 gets wrong. The
expected figures are those of Redis 8.8, unless a client has set a wrong count."""

from __future__ import annotations

from random import Random

import pytest
from support import ci_or_full
from test_consumer_groups import NOW, run

from engine.kv.containers import ID_MIN
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.datatypes.keyspace import Keyspace

READ_ONE, READ_ALL = "xreadgroup group g c count 1 streams s >", "xreadgroup group g c streams s >"


@pytest.fixture
def space():
    """A keyspace with the stream `s` from 1 to 5, of which the group `g` has read the first."""
    state = KvStateMachine()
    state.format_level = CURRENT_LEVEL
    space = Keyspace(state, NOW, 0, ID_MIN)
    run(space, "xgroup create s g 0 mkstream")
    for number in range(1, 6):
        run(space, f"xadd s {number} field value")
    run(space, READ_ONE)
    return space


def figures(space):
    """Return `entries-read` and `lag`, on which both forms of XINFO must agree."""
    groups = run(space, "xinfo groups s") + run(space, "xinfo stream s full")[b"groups"]
    (found,) = {(group[b"entries-read"], group[b"lag"]) for group in groups}
    return found


@pytest.mark.parametrize(
    ("line", "at_once", "after_one", "after_all"),
    [
        ("xtrim s maxlen 1", (1, 1), (5, 0), (5, 0)),
        ("xtrim s maxlen 0", (1, 0), (1, 0), (1, 0)),
        ("xtrim s minid 4", (1, 2), (4, 1), (5, 0)),
        ("xtrim s minid 2", (1, 4), (2, 3), (5, 0)),
        ("xadd s maxlen 2 6 a b", (1, 2), (5, 1), (6, 0)),
        ("xadd s minid 4 6 a b", (1, 3), (4, 2), (6, 0)),
        ("xdel s 1 2", (1, 3), (3, 2), (5, 0)),
        ("xdel s 2", (1, None), (None, None), (5, 0)),
        ("xsetid s 9", (1, 4), (2, 3), (5, 0)),
        ("xgroup setid s g 0", (None, 5), (1, 4), (5, 0)),
        ("xgroup setid s g 3", (None, None), (None, None), (5, 0)),
        ("xgroup setid s g 3 entriesread 3", (3, 2), (4, 1), (5, 0)),
    ],
)
def test_figures_after_a_change_and_further_reads(space, line, at_once, after_one, after_all):
    for command, expected in ((line, at_once), (READ_ONE, after_one), (READ_ALL, after_all)):
        run(space, command)
        assert figures(space) == expected, command


def test_lag_is_right_despite_a_wrong_count_of_release_0_4(space):
    run(space, "xtrim s maxlen 1")
    run(space, "xgroup setid s g 5 entriesread 2")  # the row that 0.4 wrote at the next read
    assert figures(space)[1] == 0
    run(space, "xadd s 6 a b")
    assert figures(space)[1] == 1


@pytest.mark.parametrize("only_trims", [True, False])
def test_lag_is_the_number_of_unread_entries_after_random_commands(space, only_trims):
    random, known = Random(1), 0
    numbers = range(6, ci_or_full(1000, 50_000))
    for number in numbers:
        recent, length = random.randint(number - 6, number - 1), random.randint(0, 6)
        lines = [f"xadd s {trim} {number} a b" for trim in ("", "", "maxlen 4", f"minid {recent}")]
        lines += [READ_ONE, READ_ONE, f"xtrim s maxlen {length}", f"xtrim s minid {recent}"]
        if not only_trims:
            lines += [f"xdel s {recent}", f"xgroup setid s g {recent}", f"xsetid s {number}"]
        run(space, random.choice(lines))

        (read, lag), stream = figures(space), run(space, "xinfo stream s full")
        last = stream[b"groups"][0][b"last-delivered-id"].decode()
        unread = len(run(space, f"xrange s ({last} +"))
        assert lag == unread or (lag is None and not only_trims)
        if only_trims and run(space, f"xrange s {last} {last}"):
            assert read + lag == stream[b"entries-added"]
        known += lag is not None
    assert known > len(numbers) / 2
