"""Swarm testing: every seed draws its own subset of fault kinds, with its own rates.

A test that always enables all faults at medium rates keeps testing the same mixture. A bug may only
show in a run with nothing but stopped workers, or nothing but a slow disk (Groce et al., "Swarm
Testing", ISSTA 2012). A tenth of the seeds has no faults: their runs must be uneventful.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

FAULT_FREE_SHARE = 0.1
"""Share of seeds without any fault."""
FAULT_PROBABILITY = 0.45
"""Probability that a seed with faults has a given kind, if there are few kinds. With many kinds a
lower value is needed, or nothing would make progress."""


def draw_plan(
    rng: random.Random,
    shape: Mapping[str, Sequence[object]],
    faults: Mapping[str, Sequence[object]],
    fault_probability: float = FAULT_PROBABILITY,
) -> dict[str, Any]:
    """Draw a value for every name.

    `shape` lists the values of parameters that are not faults (sizes, timings). `faults` lists the
    values of every fault kind; the first one means that the fault does not happen.
    """
    drawn = {name: rng.choice(values) for name, values in shape.items()}
    fault_free = rng.random() < FAULT_FREE_SHARE
    for name, values in faults.items():
        is_present = rng.random() < fault_probability
        value = rng.choice(values[1:])
        drawn[name] = value if is_present and not fault_free else values[0]
    return drawn
