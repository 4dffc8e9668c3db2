"""Simulation runner: runs seeds, replays one, counts seeds until a mutant is found, and parses the
command line.

Equal seeds give equal replays; the digest in the last line makes them easy to compare.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from engine.record import Record
from engine.terminal import print_data, print_lines, printable
from engine.testing.simulator.event_queue import EventQueue, StepLimitReached
from engine.testing.simulator.mutation import Patch, apply_patches

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace


class InvariantViolation(AssertionError):
    """Raised when a simulation finds that an invariant does not hold."""


class Simulation(Protocol):
    """Simulated cluster of one seed; `run` raises if anything is wrong."""

    queue: EventQueue
    events: int
    counters: Counter[str]

    def run(self) -> None: ...


class SimulationFactory(Protocol):
    """Creates the simulation of a seed.

    `checked` enables the invariant checks of the protocol logic itself. `unsupported_fault` names a
    fault that the service is not designed to survive.
    """

    def __call__(
        self, seed: int, *, keep: bool, trace: bool, checked: bool, unsupported_fault: str
    ) -> Simulation: ...


class SeedReport(Record):
    """Result of one seed."""

    seed: int
    problem: str
    """Description of the failure, or ""."""
    events: int
    counters: dict[str, int]
    """Number of times that each kind of event happened. A count of 0 means that the run looked for
    the event and never saw it."""
    digest: str
    """Digest of the trace, if tracing was on."""
    lines: tuple[str, ...]
    """Trace, if it was kept."""
    stopped: bool = False
    """True if the step limit ended the run before any failure."""

    def as_json(self) -> str:
        """Return one line of JSON, with the trace if it was kept."""
        import json

        report: dict[str, Any] = {
            "seed": self.seed,
            "problem": self.problem,
            "events": self.events,
            "seen": self.counters,
            "digest": self.digest,
        }
        if self.lines:
            report["table"] = self.lines
        return json.dumps(report)

    def as_table(self) -> str:
        """Return the trace, the failure if any, and the digest."""
        success = f"stopped after {self.events} events" if self.stopped else "no problem"
        return "\n".join((*self.lines, self.problem or success, self.digest))


class SimulationRunner:
    """Runner for one service: creates its simulations, and knows its mutants."""

    def __init__(
        self,
        name: str,
        make: SimulationFactory,
        mutants: Mapping[str, tuple[Patch, ...]],
        unsupported_faults: Mapping[str, str] | None = None,
    ) -> None:
        self.name, self.mutants = name, mutants
        self.unsupported_faults = dict(unsupported_faults or {})
        """Faults that the service is not designed to survive, each with its visible effect."""
        self._make = make

    def run_seed(
        self,
        seed: int,
        mutant: str | None = None,
        *,
        trace: bool = False,
        keep: bool = False,
        unsupported_fault: str = "",
        steps: int | None = None,
    ) -> SeedReport:
        """Run one seed. Any exception counts as a failure, not only an InvariantViolation.

        `steps` ends the run after that many events.
        """
        with apply_patches(self.mutants[mutant] if mutant else ()):
            simulation = self._make(
                seed,
                keep=keep,
                trace=trace,
                checked=mutant is None,
                unsupported_fault=unsupported_fault,
            )
            problem, stopped = "", False
            if steps is not None:
                simulation.queue.should_stop = lambda: simulation.events >= steps
            try:
                simulation.run()
            except StepLimitReached:
                stopped = True
            except Exception as error:
                # Report any exception with its seed, since the seed is needed to replay it.
                problem = f"{type(error).__name__}: {error}"
        digest = simulation.queue.digest() if trace or keep else ""
        counters, lines = dict(simulation.counters), tuple(simulation.queue.lines)
        return SeedReport(seed, problem, simulation.events, counters, digest, lines, stopped)

    def seeds_until_found(self, mutant: str, seeds: Sequence[int]) -> int | None:
        """Return the number of seeds tried until a mutant is found; None if no seed finds it."""
        for tried, seed in enumerate(seeds, 1):
            if self.run_seed(seed, mutant).problem:
                return tried
        return None

    def replay(self, seed: int, mutant: str | None = None) -> str:
        """Run the simulation with this seed, and return its events as a table. The last line has a
        hash of all events, by which runs can be compared."""
        return self.run_seed(seed, mutant, keep=True).as_table()

    def main(self, argv: Sequence[str] | None = None) -> int:
        """Run `engine sim NAME`, which prints the events of one seed, runs many seeds, or counts
        how many seeds it takes to find each planted bug. Returns 1 on failure."""
        options = self._parse_arguments(argv)
        if options.hunt:
            return self._measure_mutants(options.seed, options.seeds or 300, options.json)
        if options.seeds is not None:
            seeds = range(options.seed, options.seed + options.seeds)
            return self._run_seeds(seeds, options.with_bug, options.beyond, options.json)
        report = self.run_seed(
            options.seed,
            options.with_bug,
            keep=True,
            unsupported_fault=options.beyond,
            steps=options.steps,
        )
        if options.json:
            print_data(report.as_json())
        else:
            print_lines(*report.as_table().split("\n"))
        return 1 if report.problem else 0

    def parser(self) -> ArgumentParser:
        """Return the parser of `engine sim NAME`."""
        import argparse

        parser = argparse.ArgumentParser(
            prog=f"engine sim {self.name}",
            description=f"Run {self.name} in the simulator.",
            color=False,
        )
        add = parser.add_argument
        add("--seed", type=int, default=1, help="replay this seed (default 1)")
        add(
            "--with-bug",
            choices=sorted(self.mutants),
            metavar="BUG",
            help="patch a known bug into the code: %(choices)s",
        )
        add("--seeds", type=int, metavar="N", help="run N seeds, starting with --seed")
        add("--hunt", action="store_true", help="count the seeds until each known bug is found")
        add("--steps", type=int, metavar="M", help="stop the replay after M events")
        add("--json", action="store_true", help="print a JSON object for each seed, or bug")
        if self.unsupported_faults:
            faults = "; ".join(f"{name}: {text}" for name, text in self.unsupported_faults.items())
            add(
                "--beyond",
                choices=sorted(self.unsupported_faults),
                default="",
                help=f"enable a fault that the service does not survive: {faults}",
            )
        else:
            parser.set_defaults(beyond="")
        return parser

    def _parse_arguments(self, argv: Sequence[str] | None) -> Namespace:
        parser = self.parser()
        # argparse repeats unknown arguments in its error, and no valid one has a control character.
        options = parser.parse_args([*map(printable, sys.argv[1:] if argv is None else argv)])
        if options.steps is not None and (options.hunt or options.seeds is not None):
            parser.error("--steps only applies to the replay of one seed")
        if options.steps is not None and options.steps < 0:
            parser.error("--steps must be 0 or more")
        if options.seeds is not None and options.seeds < 1:
            parser.error("--seeds must be 1 or more")
        return options

    def _run_seeds(self, seeds: Sequence[int], mutant: str | None, fault: str, json: bool) -> int:
        failed = 0
        for seed in seeds:
            report = self.run_seed(seed, mutant, unsupported_fault=fault, trace=json)
            if report.problem:
                failed += 1
            if json:
                print_data(report.as_json())
            elif report.problem:
                print_lines(*f"seed {seed}: {report.problem}".split("\n"))
        if not json:
            print_lines(f"{len(seeds)} seeds, {failed} with a problem")
        return 1 if failed else 0

    def _measure_mutants(self, first: int, limit: int, as_json: bool) -> int:
        """Measure how many seeds it takes to find each mutant, in nine separate ranges of `limit`
        seeds, and print the median and the worst result. Return 1 if any search missed its mutant.
        """
        import json

        if not as_json:
            print_lines(
                f"{'bug':<32} {'median':>6} {'worst':>6}   seeds until found, at most {limit}"
            )
        missed = 0
        for mutant in self.mutants:
            starts = range(first, first + 9 * limit, limit)
            ranges = [range(start, start + limit) for start in starts]
            found = [self.seeds_until_found(mutant, seeds) for seeds in ranges]
            missed += found.count(None)
            tried = sorted(count or limit + 1 for count in found)
            if as_json:
                print_data(json.dumps({"bug": mutant, "median": tried[4], "worst": tried[-1]}))
            else:
                print_lines(f"{mutant:<32} {tried[4]:>6} {tried[-1]:>6}")
        return 1 if missed else 0
