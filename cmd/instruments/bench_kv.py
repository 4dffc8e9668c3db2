"""`engine bench kv`: throughput, latency, CPU time and failover of a store or of a Redis server."""

from __future__ import annotations

import os
from argparse import ArgumentTypeError, Namespace
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any

from engine.bench.store_search import RateSearch
from engine.bench.store_workload import CONNECTIONS, DISTRIBUTIONS, MIXES, RATE_MAX
from engine.errors import RefusedError, UsageError
from engine.kv.store_files import store_files
from engine.terminal import print_notice
from engine_cmd.flags import Parser, connection_flags, float_between, int_between
from engine_cmd.instruments.bench_kv_servers import is_redis_url, open_server, program_of
from engine_cmd.instruments.bench_report import (
    judge_flag,
    page_file,
    print_report,
    show_progress,
    threshold_flag,
)
from engine_cmd.instruments.verdicts import run_check

if TYPE_CHECKING:
    from engine.bench.results import Report
    from engine.bench.store_benchmark import StoreCase, StoreRounds
    from engine.bench.store_cpu import CpuMeter
    from engine.bench.store_target import Target
    from engine.storage.result_file import ResultFile
    from engine.testing.kill_tests.temporary_store import TemporaryStore


DESCRIPTION = """\
Put load on a temporary store, your own store or a Redis server, and print throughput, latencies and
the server's CPU time for each operation. Each client sends one request at a time. A LIST is
separated by commas, and each combination of the listed values gives one row of the result.

With --against, compare two servers or two builds by that CPU time. The defaults are then mix W, 512
clients, 1 connection, and rounds of 1 s until there is a verdict. Exit codes: 0 ok, 1 worse, 5
undecided.

On your own server, only keys below a new prefix are written, and they are removed at the end.

mixes (A, B, C and F are modelled on YCSB, but results are not comparable):
""" + "".join(f"  {name}  {mix.summary}\n" for name, mix in MIXES.items())
OUTSTANDING_BYTES_MAX = 256 << 20
FAILOVER_RATE_MIN = 100
ROUNDS = 5
TEMPORARY_FLAGS = ("kill_leader", "replicas", "groups", "dir")


def add_arguments(parser: Parser) -> None:
    parser.description = DESCRIPTION
    option, lists = parser.option, _list_of
    option("--cluster", "STORE", "load this store (default: a temporary one, not $ENGINE_CLUSTER)")
    option("--redis", "URL", "load this Redis server: redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB]")
    help_text = (
        "compare with this baseline: a store, a Redis URL, or the `engine` or the Python of "
        "another installation, which then runs a temporary store"
    )
    option("--against", "OTHER", help_text)
    threshold_flag(parser, None)
    judge_flag(parser, "cpu; memory is not measured")
    option(
        "--mix",
        "LIST",
        "mixes of reads and writes, as listed above (default: A,B,C,F)",
        type=lists(_one_of(MIXES)),
    )
    help_text = "how keys are chosen: zipfian, uniform (default: zipfian)"
    option("--distribution", "LIST", help_text, type=lists(_one_of(DISTRIBUTIONS)))
    help_text = "sizes of values, such as 100,4K (default: 256)"
    option("--value-bytes", "LIST", help_text, type=lists(_value_bytes), default=[256])
    help_text = (
        "numbers of clients (default: 1,16,64,256; 64 with --rate, --max-p99 or --kill-leader)"
    )
    option("--clients", "LIST", help_text, type=lists(int_between(1, 10_000)))
    help_text = (
        "send at these fixed rates, in operations a second; latency then counts from when a "
        "request was due (default: as fast as possible)"
    )
    option("--rate", "LIST", help_text, type=lists(int_between(1, RATE_MAX)), default=[0])
    help_text = "search for the highest rate whose p99 latency is at most MS ms (default mix: A)"
    option("--max-p99", "MS", help_text, type=float_between(0.001, 86_400_000))
    help_text = "number of keys (default: 10000)"
    option("--records", "N", help_text, type=int_between(1, 10_000_000), default=10_000)
    help_text = f"maximum number of connections, which the clients share (default: {CONNECTIONS})"
    option("--connections", "N", help_text, type=int_between(1, 10_000))
    help_text = (
        "how long each row is measured in each round (default: 0.5; 2 with --rate, --max-p99 or "
        "--kill-leader)"
    )
    option("--seconds", "S", help_text, type=float_between(0.01, 86_400))
    option("--rounds", "N", f"number of rounds (default: {ROUNDS})", type=int_between(1, 1000))
    parser.flag("--kill-leader", "kill the temporary store's leader in each round (default mix: A)")
    help_text = "replicas of each group of the temporary store (default: 3)"
    option("--replicas", "N", help_text, type=int_between(1, 9))
    option("--groups", "N", "shard the temporary store over N groups", type=int_between(1, 16))
    option("--dir", "DIR", "put the temporary store in this folder, to measure its disk")
    help_text = "timeout of a request in seconds (default: 10)"
    option("--timeout", "S", help_text, type=float_between(0.01, 86_400), default=10.0)
    connection_flags(parser, "")


def _list_of[T](parse: Callable[[str], T]) -> Callable[[str], list[T]]:
    return lambda text: list(dict.fromkeys(parse(word.strip()) for word in text.split(",")))


def _one_of(names: Iterable[str]) -> Callable[[str], str]:
    def parse(text: str) -> str:
        for name in names:
            if name.lower() == text.lower():
                return name
        raise ArgumentTypeError(f"{text!r} is not one of {', '.join(names)}")

    return parse


def _value_bytes(text: str) -> int:
    from engine.corpora.generate import parse_size

    return parse_size(text)


def _complete(flags: Namespace) -> None:
    """Check how the flags combine, and set the defaults that depend on others."""
    if flags.cluster is not None and flags.redis is not None:
        raise UsageError("Give --cluster or --redis, not both: each run loads one server.")
    if is_redis_url(flags.cluster or ""):
        raise UsageError("--cluster takes a store of engine: give the URL of Redis with --redis.")
    is_temporary = flags.cluster is None and flags.redis is None
    if flags.against is not None:
        _complete_comparison(flags)
        is_temporary = is_temporary or program_of(flags.against) is not None
    elif flags.threshold is not None or flags.judge:
        name = "judge" if flags.judge else "threshold"
        raise UsageError(f"--{name} is for a comparison: name the baseline with --against.")
    else:
        flags.rounds = flags.rounds or ROUNDS
    for name in TEMPORARY_FLAGS:
        if getattr(flags, name) and not is_temporary:
            raise UsageError(
                f"--{name.replace('_', '-')} is only for a temporary store, since your own server "
                "is never stopped or changed: leave out --cluster and --redis."
            )
    if flags.dir is not None and not os.path.isdir(flags.dir):
        raise UsageError(f"--dir {flags.dir}: there is no such folder; make it first.")
    flags.replicas = flags.replicas or 3
    if flags.kill_leader:
        _check_failover(flags)
    if flags.max_p99 and (flags.kill_leader or flags.rate != [0]):
        other = "--kill-leader" if flags.kill_leader else "--rate"
        raise UsageError(f"--max-p99 tries its own rates on a healthy server: leave out {other}.")
    is_sweep = not flags.kill_leader and not flags.max_p99 and flags.rate == [0]
    flags.mix = flags.mix or (["A"] if flags.kill_leader or flags.max_p99 else ["A", "B", "C", "F"])
    flags.distribution = flags.distribution or [DISTRIBUTIONS[0]]
    flags.clients = flags.clients or ([1, 16, 64, 256] if is_sweep else [64])
    flags.seconds = flags.seconds or (0.5 if is_sweep else 2.0)
    flags.connections = 0 if flags.kill_leader else flags.connections or CONNECTIONS
    if max(flags.clients) * max(flags.value_bytes) > OUTSTANDING_BYTES_MAX:
        raise UsageError(
            f"The outstanding values would take more than {OUTSTANDING_BYTES_MAX >> 20} MiB: give "
            "fewer --clients, or smaller --value-bytes."
        )


def _complete_comparison(flags: Namespace) -> None:
    others = {"rate": flags.rate != [0], "max-p99": flags.max_p99, "kill-leader": flags.kill_leader}
    for name in filter(others.get, others):
        raise UsageError(f"--against sends both servers the same batches: leave out --{name}.")
    if "memory" in (flags.judge or ()):
        raise UsageError("The memory of a server is not measured: give --judge cpu or elapsed.")
    other = flags.against
    if not (os.path.exists(other) or program_of(other) or "://" in other):
        # The value is not quoted, since it may be a mistyped URL with a password.
        raise UsageError("--against names no store, Redis URL or program: check its path.")
    flags.mix, flags.clients = flags.mix or ["W"], flags.clients or [512]
    flags.connections, flags.seconds = flags.connections or 1, flags.seconds or 1.0


def _check_failover(flags: Namespace) -> None:
    if flags.replicas < 3:
        raise UsageError("--kill-leader needs --replicas 3 or more, so that a majority survives.")
    if flags.connections:
        raise UsageError("--kill-leader uses one client library: leave out --connections.")
    if 0 < min(flags.rate) < FAILOVER_RATE_MIN:
        raise UsageError(
            f"--kill-leader needs a --rate of {FAILOVER_RATE_MIN} or more, or the failover could "
            "pass between two requests."
        )


def check_page(flags: Namespace) -> ResultFile:
    inputs = [*store_files(flags.cluster, flags.token), *store_files(flags.against, None)]
    return page_file(flags, inputs)


def run(flags: Namespace) -> int:
    _complete(flags)
    if flags.against is not None:
        from engine_cmd.instruments.bench_kv_against import compare

        return run_check(lambda _: compare(flags, _cases(flags)), [])
    from engine.bench.machine import busy_warnings

    warnings, rounds = busy_warnings(), None
    search = RateSearch(flags.max_p99, flags.rounds, flags.seconds) if flags.max_p99 else None
    try:
        with ExitStack() as stack:
            stack.callback(show_progress, "")
            target, meter, temporary = _open_target(flags, stack)
            blank = _blank_report(flags, target, temporary, warnings)
            rounds = _prepare_rounds(flags, target, meter, temporary, stack)
            if search:
                rounds.search(search)
            else:
                rounds.run(flags.rounds)
    except RefusedError as error:
        if rounds is None or "the store is full" not in str(error):
            raise
        raise RefusedError(
            f"The benchmark's keys do not fit into the quota of {target.name}, and were "
            "removed: give fewer --records or smaller --value-bytes."
        ) from None
    except KeyboardInterrupt:
        if rounds and rounds.finished:
            with suppress(OSError):  # the signal may have ended the reader of the output too
                print_report(flags, _report(blank, rounds, search, interrupted=True))
        raise
    return print_report(flags, _report(blank, rounds, search, interrupted=False))


def _prepare_rounds(
    flags: Namespace,
    target: Target,
    meter: CpuMeter,
    temporary: TemporaryStore | None,
    stack: ExitStack,
) -> StoreRounds:
    from engine.bench.store_benchmark import StoreRounds, measure_failover
    from engine.bench.store_load import LoadGenerator

    generator = LoadGenerator(target, flags.records, meter=stack.enter_context(meter))
    stack.enter_context(target if temporary else generator)
    if temporary is None:
        print_notice(f"writing only below {generator.prefix}")
    measure = partial(generator.measure, seconds=flags.seconds)
    if temporary and flags.kill_leader:
        measure = partial(measure_failover, generator, temporary, seconds=flags.seconds)
    return StoreRounds(generator, measure, _cases(flags), show_progress)


def _cases(flags: Namespace) -> list[StoreCase]:
    from engine.bench.store_benchmark import StoreCase

    lists = flags.mix, flags.distribution, flags.value_bytes, flags.clients, flags.rate
    return [
        StoreCase(mix, distribution, size, clients, rate, min(clients, flags.connections))
        for mix, distribution, size, clients, rate in product(*lists)
    ]


def _open_target(
    flags: Namespace, stack: ExitStack
) -> tuple[Target, CpuMeter, TemporaryStore | None]:
    from engine.bench.store_cpu import StoreMeter
    from engine.bench.store_engine import StoreTarget
    from engine.testing.kill_tests.temporary_store import TemporaryStore

    if flags.cluster is not None or flags.redis is not None:
        return *open_server(flags, flags.cluster, flags.redis), None
    show_progress("starting a temporary store")
    store = TemporaryStore(flags.replicas, groups=flags.groups or 0, proxy=False, dir=flags.dir)
    stack.enter_context(store)
    target = StoreTarget(store.cluster, timeout=flags.timeout)
    return target, StoreMeter(store.cluster, timeout=flags.timeout), store


def _blank_report(
    flags: Namespace, target: Target, temporary: TemporaryStore | None, warnings: list[str]
) -> Report:
    """Return a report with the settings and the machine, but no results yet. Call it while the
    temporary store exists, since it looks at that store's file system."""
    from engine.bench.machine import IN_MEMORY, describe_machine
    from engine.bench.results import Report

    machine, server = describe_machine(temporary.cluster if temporary else "."), target.name
    if temporary:
        groups = f"{flags.groups} groups of " if flags.groups else ""
        server = f"a temporary store of {groups}{flags.replicas} replicas"
        if machine["filesystem"] in IN_MEMORY:
            warnings.append(
                "The temporary store is in memory, where a sync costs nothing: name a folder on a "
                "disk with --dir."
            )
    names = "records", "connections", "seconds", "kill_leader"
    settings: dict[str, Any] = {"server": server, **{name: getattr(flags, name) for name in names}}
    if flags.max_p99:
        settings["max_p99_ms"] = flags.max_p99
    title = f"Load on {server}: {flags.records:,} keys"
    return Report("kv", title, settings, machine, [], [], warnings, [])


def _report(
    blank: Report, rounds: StoreRounds, search: RateSearch | None, *, interrupted: bool
) -> Report:
    from engine.bench import store_report
    from engine.bench.store_plots import plots

    results, count, warnings = rounds.results(), len(rounds.finished), [*blank.warnings]
    details: dict[str, Any] = {"interrupted": interrupted}
    if interrupted:
        finished = "1 finished round" if count == 1 else f"{count} finished rounds"
        warnings.insert(0, f"Interrupted: the figures are from {finished}.")
    if search:
        results, cases = {case: results[case] for case in sorted(results)}, rounds.cases
        length = f"rounds of {search.seconds:g} s"
        answer = [store_report.search_finding(search, case, results) for case in cases]
        findings = []
        details["searches"] = [store_report.search_json(search, case, results) for case in cases]
    else:
        length = f"{count} × {blank.settings['seconds']:g} s a row"
        answer, findings = [*store_report.answer(results)], [*store_report.findings(results)]
        warnings += store_report.load_warnings(results)
    return blank._replace(
        title=f"{blank.title}, {length}",
        answer=answer,
        cases=store_report.rows(results),
        findings=[*findings, *store_report.remarks(results)],
        warnings=[*warnings, *store_report.warnings(results)],
        plots=plots(results),
        tables=(*store_report.tables(results),),
        details=details,
    )
