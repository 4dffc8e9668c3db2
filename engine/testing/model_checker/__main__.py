"""Command line of the Raft model checker, and the bounds of its searches.

Usage: `python -m engine.testing.model_checker`. `search` defines the states, the events and the
invariants.
"""

from __future__ import annotations

from engine.storage.entries import NOOP, Entry
from engine.terminal import print_lines, print_text
from engine.testing.model_checker.node_state import DurableState, StepOptions
from engine.testing.model_checker.search import Bounds, ModelChecker, SearchResult


def _log_of(*terms: int) -> tuple[Entry, ...]:
    return tuple([Entry(term, NOOP, 0, b"") for term in terms])


_FAST_DISK = StepOptions(slow_disk=False)
_SINGLE_ENTRIES = StepOptions(slow_disk=False, entries_max=1)
BOUNDS: dict[str, Bounds] = {
    # Slow disks, one of which loses unsynced writes: finds messages that are sent too early.
    "power": Bounds(),
    # Small enough for a complete search: 700 000 states.
    "whole": Bounds(commands=1, heartbeats=0, in_flight=2, losses=True),
    # Every write is durable at once, which leaves steps for a third election.
    "quick": Bounds(elections=3, power_losses=0, options=_FAST_DISK),
    # Several messages with entries in flight to one follower, and one duplicate.
    "stream": Bounds(
        power_losses=0, duplicates=1, options=StepOptions(slow_disk=False, window=2, entries_max=1)
    ),
    "pre-vote": Bounds(power_losses=0, options=StepOptions(slow_disk=False, pre_vote=True)),
    # Loop iterations that handle two messages.
    "together": Bounds(message_pairs=True, in_flight=4),
    # Figure 8 of the Raft paper: node 1 led term 1 and node 2 led term 2, without replicating
    # anything.
    "old terms": Bounds(
        power_losses=0,
        commands=0,
        options=_SINGLE_ENTRIES,
        disks=(DurableState(2, 0, _log_of(1)), DurableState(2, 2, _log_of(2)), DurableState(2, 2)),
    ),
    # The same, but node 1 has two more commands in its log.
    "long log": Bounds(
        power_losses=0,
        commands=0,
        options=_SINGLE_ENTRIES,
        disks=(
            DurableState(2, 0, _log_of(1, 1, 1)),
            DurableState(2, 2, _log_of(2)),
            DurableState(2, 2),
        ),
    ),
}
"""Named sets of search bounds. There are several because no single set is both small enough to
search completely and able to reach every behaviour."""


def check_bounds(name: str, mutant: str, states: int) -> SearchResult:
    """Visit up to `states` states within the bounds called `name`. `mutant` names a known bug of
    `engine.testing.simulations.raft.mutants` to patch in, or is "".

    With a mutant, the core's own `check` is off, since a real mistake might be in it too. The
    assertions inside the core's operations remain.
    """
    from engine.testing.simulations.raft.mutants import MUTANTS
    from engine.testing.simulator.mutation import apply_patches

    bounds = BOUNDS[name]
    if not mutant:
        return ModelChecker(bounds).search(states)
    bounds = bounds._replace(options=bounds.options._replace(check=False))
    with apply_patches(MUTANTS[mutant]):
        return ModelChecker(bounds).search(states)


def main(arguments: list[str] | None = None) -> int:
    import argparse
    import time

    from engine.testing.simulations.raft.mutants import MUTANTS

    parser = argparse.ArgumentParser(
        prog="python -m engine.testing.model_checker",
        description="Visit all states of a three-node Raft cluster, breadth first.",
    )
    add = parser.add_argument
    add("--states", type=int, default=100_000, help="number of states to visit")
    add("--bounds", choices=list(BOUNDS), default="power", help="bounds of the search")
    add("--with-bug", default="", metavar="NAME", help="known bug, as in `engine sim raft --help`")
    options = parser.parse_args(arguments)
    if options.states < 1:
        parser.error("--states must be 1 or more")
    if options.with_bug not in ("", *MUTANTS):
        parser.error(f"--with-bug {options.with_bug} is unknown: see `engine sim raft --help`")
    started = time.perf_counter()
    result = check_bounds(options.bounds, options.with_bug, options.states)
    rate = result.states / (time.perf_counter() - started)
    complete = ", and there are no more" if result.complete else ""
    print_lines(
        f"{result.states} states, all of {result.depth} steps{complete}; {rate:.0f} states/s"
    )
    print_lines(f"{result.steps_run} steps executed by the core")
    if result.problem:
        print_text("\n".join(map(str, [*result.steps, result.problem])))
    return 1 if result.problem else 0


if __name__ == "__main__":
    raise SystemExit(main())
