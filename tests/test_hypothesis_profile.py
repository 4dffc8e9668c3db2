"""The verdict of a Hypothesis test does not depend on the time that it takes (`conftest.py`).

Hypothesis reads a clock that these tests advance, so they are slow only by that clock.
"""

import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.errors import DeadlineExceeded, FailedHealthCheck
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

OURS = settings(max_examples=20, database=None)
TIMED = settings(settings.get_profile("default"), max_examples=20, database=None)


@pytest.fixture
def slowly(monkeypatch):
    """A function that returns its argument a minute later."""
    delay, perf_counter = 0, time.perf_counter

    def advance(value):
        nonlocal delay
        delay += 60
        return value

    monkeypatch.setattr(time, "perf_counter", lambda: perf_counter() + delay)
    return advance


def run_slow_generation(slowly, profile, seen):
    @profile
    @given(st.integers().map(slowly))
    def check(number):
        seen.append(number)

    check()


def run_slow_body(slowly, profile, seen):
    @profile
    @given(st.integers())
    def check(number):
        seen.append(slowly(number))

    check()


def run_slow_state_machine(slowly, profile, seen):
    class Machine(RuleBasedStateMachine):
        @rule(number=st.integers().map(slowly))
        def step(self, number):
            seen.append(number)

    run_state_machine_as_test(Machine, settings=settings(profile, stateful_step_count=3))


@pytest.mark.parametrize(
    ("run", "error"),
    [
        (run_slow_generation, FailedHealthCheck),
        (run_slow_body, DeadlineExceeded),
        (run_slow_state_machine, FailedHealthCheck),
    ],
)
def test_slow_test_passes_that_fails_with_the_default_profile(slowly, run, error):
    with pytest.raises(error):
        run(slowly, TIMED, [])
    seen = []
    run(slowly, OURS, seen)
    assert len(seen) >= OURS.max_examples
