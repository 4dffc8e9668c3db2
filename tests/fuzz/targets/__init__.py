"""Fuzz targets: one module for each family of parsers.

`test_targets.py` runs each target on seeded mutations, and `long_run.py` under libFuzzer. A target
defines:

* `seeds()`, which yields valid inputs
* `check(data)`, which raises an exception if the parsers mishandle these bytes. It catches the
  errors that they declare, and depends on nothing but `data`
* `TOKENS`, byte strings of the format that mutations insert
* `KERNELS`, the kernels that a long run builds with sanitizers and coverage counters
* `ROUNDS`, the number of inputs in CI

Both first try the inputs in `tests/fuzz/regressions/TARGET`, where a long run saves a failure.
"""

from __future__ import annotations

import os
import pkgutil
import random
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from itertools import pairwise
from pathlib import Path

NAMES = [module.name for module in pkgutil.iter_modules(__path__)]
REGRESSIONS = Path(__file__).parent.parent / "regressions"


def first_inputs(name: str) -> list[bytes]:
    """Return the seeds of a target, and the inputs for which it has failed."""
    failed = [path.read_bytes() for path in sorted((REGRESSIONS / name).glob("*"))]
    return [*import_module(f"targets.{name}").seeds(), *failed]


def cut(data: bytes) -> list[bytes]:
    """Cut bytes into up to nine chunks, at offsets that depend only on the bytes."""
    rng = random.Random(data)
    offsets = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randint(1, 8)))
    return [data[start:end] for start, end in pairwise([0, *offsets, len(data)]) if start < end]


def rows(data: bytes, width: int, limit: int) -> list[bytes]:
    """Return up to `limit` rows of `width` bytes, for a target that reads bytes as instructions."""
    return [data[at : at + width] for at in range(0, len(data) - width + 1, width)][:limit]


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Create a temporary folder, if possible in memory, where a sync takes no time."""
    in_memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=in_memory) as folder:
        yield Path(folder)
