"""`engine bench kv --against`: compares two servers, or two builds of engine, by their CPU time."""

from __future__ import annotations

import sys
import tempfile
from argparse import Namespace
from contextlib import ExitStack

from engine.bench.machine import describe_machine
from engine.bench.results import Report
from engine.bench.store_benchmark import StoreCase
from engine.bench.store_builds import Build, python_of
from engine.bench.store_comparison import comparison_report
from engine.bench.store_load import LoadGenerator
from engine.bench.store_lockstep import Lockstep, unknown_cpu_time
from engine.bench.store_sides import FreshStores, OwnServer, Side
from engine.errors import UsageError
from engine.terminal import print_notice
from engine_cmd.instruments.bench_kv_servers import is_redis_url, open_server, program_of
from engine_cmd.instruments.bench_report import THRESHOLD, show_progress
from engine_cmd.instruments.bench_rounds import finish


def compare(flags: Namespace, cases: list[StoreCase]) -> int:
    """Run the comparison, print its report, and return the exit code of its verdict."""
    threshold = (THRESHOLD if flags.threshold is None else flags.threshold) / 100
    rounds, interruption = None, None
    try:
        with ExitStack() as stack:
            stack.callback(show_progress, "")
            sides = _open_sides(flags, stack)
            rounds = Lockstep(sides, cases, flags.seconds, threshold, flags.judge or ["cpu"])
            rounds.run(flags.rounds, show_progress)
    except KeyboardInterrupt as error:
        if rounds is None or not rounds.finished:
            raise
        interruption = error
    assert rounds is not None
    old, new = (side.name for side in rounds.sides)
    settings = {name: getattr(flags, name) for name in ("records", "connections", "seconds")}
    settings |= {"server": new, "against": old}
    machine = describe_machine(flags.dir or tempfile.gettempdir())
    title = f"A is {old}, B is {new}: {flags.records:,} keys"
    blank = Report("kv", title, settings, machine, [], [], [], [])
    report = comparison_report(blank, rounds, interrupted=interruption is not None)
    return finish(flags, report, interruption)


def _open_sides(flags: Namespace, stack: ExitStack) -> list[Side]:
    """Return the sides A and B. Raises EngineError, before anything is written, if they are the
    same or if the CPU time of one is unknown."""
    old: Side
    new: Side
    seen: set[object] = set()
    if program := program_of(flags.against):
        old = _fresh_stores(flags, stack, seen, flags.against, python_of(program))
    elif is_redis_url(flags.against):
        old = _own_server(flags, stack, seen, None, flags.against)
    else:
        old = _own_server(flags, stack, seen, flags.against, None)
    if flags.cluster is None and flags.redis is None:
        new = _fresh_stores(flags, stack, seen, "this installation", [sys.executable])
    else:
        new = _own_server(flags, stack, seen, flags.cluster, flags.redis)
    return [old, new]


def _fresh_stores(
    flags: Namespace, stack: ExitStack, seen: set[object], name: str, python: list[str]
) -> Side:
    build = stack.enter_context(Build(name, python))
    if build.folder in seen:
        raise UsageError(
            f"{flags.against} runs the same files as this installation, in {build.folder}: install "
            "the other build on its own, neither editable nor through $PYTHONPATH."
        )
    seen.add(build.folder)
    options = {"replicas": flags.replicas, "groups": flags.groups or 0, "dir": flags.dir}
    return FreshStores(name, build, options, flags.records, flags.timeout)


def _own_server(
    flags: Namespace, stack: ExitStack, seen: set[object], cluster: str | None, url: str | None
) -> Side:
    target, meter = open_server(flags, cluster, url)
    stack.enter_context(meter)
    generator = stack.enter_context(LoadGenerator(target, flags.records, meter=meter))
    target.name = cluster or target.name
    if (reading := meter.read()) is None:
        raise unknown_cpu_time(generator)
    if reading.processes & seen:
        raise UsageError(f"Both sides are the server {target.name}: give --against another one.")
    seen |= reading.processes
    print_notice(f"writing only below {generator.prefix} in {target.name}")
    return OwnServer(target.name, generator)
