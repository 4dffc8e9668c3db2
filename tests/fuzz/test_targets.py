"""A short seeded run of each fuzz target; `long_run.py` makes the long ones."""

from __future__ import annotations

from importlib import import_module

import pytest
from mutation import mutants
from support import ci_or_full
from targets import NAMES, first_inputs


@pytest.mark.parametrize("name", NAMES)
def test_target_passes_its_seeds_and_their_mutations(name: str) -> None:
    target = import_module(f"targets.{name}")
    rounds = ci_or_full(target.ROUNDS // 3, 50 * target.ROUNDS)
    for data in mutants(name, first_inputs(name), rounds, target.TOKENS):
        try:
            target.check(data)
        except Exception as error:
            pytest.fail(f"{name}: {error!r} for {data.hex()}")
