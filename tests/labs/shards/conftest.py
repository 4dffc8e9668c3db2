"""Fixtures of the sharded store's labs. A test that uses `make` runs in the simulator (several
seeds in a soak), and once on real processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from labs.shards.shard_process_lab import ProcessShardLab
from labs.shards.shard_simulated_lab import SimulatedShardLab
from support import ci_or_full, first_seed

SEEDS = [pytest.param(number, id=f"simulated{number}") for number in range(ci_or_full(1, 4))]
PROCESSES = pytest.param(
    None, id="processes", marks=[pytest.mark.processes, pytest.mark.real_timeouts]
)


@pytest.fixture
def checked() -> Iterator[Callable[[Any], Any]]:
    """Return a function that starts a lab. Its final checks follow the test, even if it fails."""

    def start(lab: Any) -> Any:
        stack.callback(stack.enter_context(lab).finish)
        return lab

    with ExitStack() as stack:
        yield start


@pytest.fixture(params=[*SEEDS, PROCESSES])
def make(request: pytest.FixtureRequest, checked: Any, tmp_path: Path) -> Callable[..., Any]:
    """Return `make(groups, shards, replicas=…, controllers=…, snapshot_bytes=…)`."""
    if request.param is None:
        create = partial(ProcessShardLab, tmp_path, first_seed())
    else:
        create = partial(SimulatedShardLab, first_seed() + request.param)
    return lambda *shape, **options: checked(create(*shape, **options))
