"""State machine against the reference implementation: answers, state, reads, watches and
snapshots."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kv.random_requests import run_random_requests, small_limits
from support import ci_or_full

from engine.kv.state.state_machine import KvStateMachine


@settings(max_examples=ci_or_full(40, 1000))
@given(st.randoms(use_true_random=False), st.integers(1, 8))
def test_short_random_requests_match_reference(rng: random.Random, entries: int) -> None:
    with small_limits():
        run_random_requests(KvStateMachine(), rng, entries)


@pytest.mark.parametrize("seed", range(ci_or_full(60, 3000)))
def test_random_requests_match_reference(seed: int) -> None:
    with small_limits():
        run_random_requests(KvStateMachine(), random.Random(seed), 60)


@pytest.mark.parametrize("seed", range(1000, 1000 + ci_or_full(20, 1000)))
def test_random_requests_match_reference_with_default_limits(seed: int) -> None:
    run_random_requests(KvStateMachine(), random.Random(seed), 60)
