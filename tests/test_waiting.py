"""`engine.waiting`, on a clock that only its sleeps advance."""

from types import SimpleNamespace

import pytest

from engine import waiting
from engine.waiting import Deadline, wait_until


@pytest.fixture
def sleeps(monkeypatch):
    found = []
    clock = SimpleNamespace(sleep=found.append, monotonic=lambda: sum(found))
    monkeypatch.setattr(waiting, "time", clock)
    return found


@pytest.mark.parametrize(
    ("timeout", "result", "count"), [(None, "yes", 3), (6, "yes", 3), (3, "", 2), (0, None, 0)]
)
def test_wait_ends_with_a_true_result_or_the_timeout(sleeps, timeout, result, count):
    assert wait_until(iter([None, 0, "", "yes"]).__next__, timeout, poll=2) == result
    assert sleeps == [2] * count


def test_renewed_deadline_allows_the_whole_timeout_again(sleeps):
    deadline = Deadline(2, poll=1)
    for _ in range(2):
        assert [deadline.wait() for _ in range(3)] == [True, True, False]
        deadline.renew()
    assert sleeps == [1] * 4


def test_interval_grows_with_the_time_waited_up_to_its_limit(sleeps):
    deadline = Deadline(None, poll=8, poll_max=10)
    assert all(deadline.wait() for _ in range(12))
    assert sleeps == [8] * 9 + [9, 10, 10]
