"""Detection of programs that cannot be benchmarked at the same time (in a duet), because they share
a file, a port or a server, or need too much memory together.

It knows only what the warm-up has done, so `RoundRunner` also gives up duets if one fails or
changes an output.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from itertools import permutations
from pathlib import Path

from engine.bench.footprint import Footprint
from engine.mapreduce.units import format_bytes
from engine.record import Record
from engine.runtime.system import available_memory

MEMORY_SHARE = 0.8
"""Share of the available memory that the compared programs may need together if they are to run at
the same time."""


class WarmUp(Record):
    """The footprints of a program's first run and of its preparation, and its peak memory."""

    preparation: Footprint
    run: Footprint
    memory: int

    @property
    def whole(self) -> Footprint:
        return self.run.joined(self.preparation)


def is_within(path: str, *folders: str) -> bool:
    return f"{path}/".startswith(tuple(f"{folder.rstrip('/')}/" for folder in folders))


def changes_files(warm_up: WarmUp, work: Path) -> bool:
    """Return whether a program has changed files outside `work`, which another could read."""
    return any(
        os.path.isabs(one) and not is_within(one, str(work)) for one in warm_up.whole.changed
    )


def find_conflict(warm_ups: Mapping[str, WarmUp], work: Path, tree: str | None) -> str:
    """Return why the programs, by name, cannot run at the same time, as in "A and B share the port
    8000", or "" if they can.

    Files below `work`, the benchmark's own folder, are never shared. `tree` is the working tree if
    only one of the programs runs in it, so that its preparation may change it.
    """

    def outside(names: Iterable[str], *folders: str) -> set[str]:
        return {name for name in names if not is_within(name, str(work), *folders)}

    for name, one in warm_ups.items():
        if gap := one.whole.gap:
            return f"the files of {name} cannot be seen ({gap})"
        if servers := outside(one.whole.servers):
            return f"{name} uses a server that it did not start, at {min(servers)}"
        if changed := outside(one.preparation.lasting, tree or str(work)):
            return f"the preparation of {name} changes {_shown(min(changed))}"
    for first, second in permutations(warm_ups, 2):
        used = _with_folders(warm_ups[second].whole.used)
        if shared := outside(warm_ups[first].whole.changed) & used:
            return f"{first} and {second} share {_shown(min(shared))}"
    needed, available = sum(one.memory for one in warm_ups.values()), available_memory()
    if needed > MEMORY_SHARE * available:
        return f"together they need {format_bytes(needed)} of {format_bytes(available)} free memory"
    return ""


def _with_folders(paths: Iterable[str]) -> set[str]:
    found: set[str] = set()
    for path in paths:
        while path not in found:
            found.add(path)
            path = os.path.dirname(path)
    return found


def _shown(name: str) -> str:
    return f"the file {name}" if name.startswith("/") else name
