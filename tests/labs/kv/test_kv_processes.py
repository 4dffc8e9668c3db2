"""Tests of the KV labs (3A and 3B, kvsrv, kvsrv1, lock, kvraft1), by name, on real processes.

`kv_cases` and `kv_memory_cases` have the test cases. They run against the servers of
`kv_process_lab`, or others: `pytest -m 3A --impl module:factory`, where `factory(folder, seed,
servers, **how)` is a context manager with the interface of `KvLab`.

A test mostly waits, so the selected ones run concurrently, each lab in one thread, with its own
folder, processes and proxy. `-v` shows how long each took, and the results of memory tests. Clients
work for a second or two, where the labs' do so three times for five seconds, and pause after each
request; `make soak` uses the labs' numbers and checks their time limits.

`MUTANTS` lists bugs that certain cases must detect, which `make soak` verifies.
"""

from __future__ import annotations

import threading
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from lab_runner import (
    SEEDS_MAX,
    WORKERS,
    Mutant,
    find_error,
    load_factory,
    marked,
    run_selected,
)
from labs.kv import kv_cases
from labs.kv import kv_memory_cases as memory_cases
from labs.kv.kv_mutants import CLERK_BUGS, SERVER_BUGS
from labs.kv.kv_process_lab import KvLab
from support import REPORT_LINES, ci_or_full

from engine.record import Record

pytestmark = pytest.mark.processes

PROGRAM = str(Path(__file__).with_name("kv_mutant_server.py"))
LIMIT = kv_cases.LIMIT
PAUSE = ci_or_full(0.015, 0.0)
SPEED_OPERATIONS = ci_or_full(120, 1000)
LINKS_MAX = 196
"""Maximum number of links of all running cases: each takes five descriptors, and a process has a
thousand."""
MANY_LINKS = 18 * 7
"""Links of 15 clients and seven servers."""


class LabCase(Record):
    """A test case with its arguments."""

    name: str
    lab: str
    run_case: Callable[..., None]
    about: tuple[tuple[str, Any], ...] = ()
    links: int = 30
    """Approximate number of links between clients and servers; each takes some descriptors."""

    def __str__(self) -> str:
        return self.name


LINKS = {"kvsrv": 12, "kvsrv1": 20, "lock": 20}
"""Links of labs with one server."""


def lab_case(lab: str, run_case: Callable[..., None], name: str = "", **about: Any) -> LabCase:
    links = LINKS.get(lab, 30)
    return LabCase(name or run_case.__name__, lab, run_case, tuple(about.items()), links)


def generic_case(lab: str, name: str, clients: int, servers: int, **about: Any) -> LabCase:
    """Return a case that runs the labs' GenericTest, for longer if there are partitions."""
    seconds = 1.0 + about.get("partitions", False)
    how = {
        "rounds": ci_or_full(1, 3),
        "seconds": ci_or_full(seconds, 5.0),
        "pause": PAUSE,
    }
    one = lab_case(lab, kv_cases.generic, name, clients=clients, servers=servers, **how, **about)
    return one._replace(links=(clients + 3) * servers)


UNRELIABLE: dict[str, Any] = {"unreliable": True}
RESTARTS: dict[str, Any] = {"restarts": True}
PARTITIONS: dict[str, Any] = {"partitions": True}
FAULTS = UNRELIABLE | RESTARTS | PARTITIONS
SNAPSHOTS: dict[str, Any] = {"limit": LIMIT}
VERSIONS: dict[str, Any] = {
    "rounds": ci_or_full(1, 3),
    "seconds": ci_or_full(1.5, 1.0),
    "pause": PAUSE,
    "keys": ci_or_full(30, 100),
}


def interleave(listed: list[LabCase]) -> list[LabCase]:
    """Return the cases in an order in which those with many links do not follow each other, because
    they cannot run at the same time."""
    large = [case for case in listed if case.links > LINKS_MAX // 2]
    ordered: list[LabCase] = []
    for position, case in enumerate([case for case in listed if case not in large]):
        if position % WORKERS == 0 and large:
            ordered.append(large.pop(0))
        ordered.append(case)
    return ordered + large


# The longest first, so that none remains at the end.
LISTED = [
    generic_case(
        "3A", "persist_partition_unreliable_linearizable", 15, 7, random_keys=True, **FAULTS
    ),
    generic_case(
        "3B",
        "snapshot_unreliable_recover_concurrent_partition_linearizable",
        15,
        7,
        random_keys=True,
        **FAULTS,
        **SNAPSHOTS,
    ),
    lab_case(
        "kvraft1",
        kv_cases.versions_linearizable,
        "persist_partition_unreliable_linearizable_versions",
        **VERSIONS,
    )._replace(links=MANY_LINKS),
    lab_case(
        "kvraft1",
        kv_cases.versions_linearizable,
        "snapshot_unreliable_recover_concurrent_partition_linearizable_versions",
        **VERSIONS,
        **SNAPSHOTS,
    )._replace(links=MANY_LINKS),
    generic_case("3A", "short_timeouts", 10, 5, random_keys=True, short_timeouts=True, **FAULTS),
    generic_case(
        "3B", "snapshot_unreliable_recover_concurrent_partition", 5, 5, **FAULTS, **SNAPSHOTS
    ),
    generic_case("3A", "persist_partition_unreliable", 5, 5, **FAULTS),
    generic_case("3A", "persist_partition", 5, 5, **RESTARTS, **PARTITIONS),
    lab_case("kvsrv1", kv_cases.unreliable_net),
    lab_case("kvsrv", memory_cases.mem_put_many, clients=ci_or_full(40_000, 100_000)),
    generic_case("3B", "snapshot_recover_many_clients", 20, 5, **RESTARTS, **SNAPSHOTS),
    generic_case("3B", "snapshot_unreliable_recover", 5, 5, **UNRELIABLE, **RESTARTS, **SNAPSHOTS),
    generic_case("3A", "persist_concurrent_unreliable", 5, 5, **UNRELIABLE, **RESTARTS),
    generic_case("3A", "persist_concurrent", 5, 5, **RESTARTS),
    generic_case("3A", "persist_one_client", 1, 5, **RESTARTS),
    generic_case("3B", "snapshot_recover", 1, 5, **RESTARTS, **SNAPSHOTS),
    lab_case("3B", kv_cases.deposed_leader),
    lab_case("lock", kv_cases.locks, "many_clients_unreliable", clients=10, unreliable=True),
    lab_case(
        "lock",
        kv_cases.locks,
        "many_clients_unreliable_by_version",
        clients=10,
        unreliable=True,
        lock=kv_cases.version_lock,
    ),
    lab_case("kvraft1", kv_cases.one_partition_versions),
    generic_case("3A", "many_partitions_many_clients", 5, 5, **PARTITIONS),
    generic_case("3A", "many_partitions_one_client", 1, 5, **PARTITIONS),
    lab_case("3A", kv_cases.one_partition),
    lab_case("3A", kv_cases.unreliable_one_key),
    lab_case("kvsrv", kv_cases.unreliable_one_key, "unreliable_one_key_one_server", servers=1),
    generic_case("3A", "unreliable", 5, 5, **UNRELIABLE),
    generic_case("3B", "snapshot_unreliable", 5, 5, **UNRELIABLE, **SNAPSHOTS),
    lab_case("3A", kv_cases.speed, "speed_3a", operations=SPEED_OPERATIONS),
    lab_case("3B", kv_cases.speed, "speed_3b", operations=SPEED_OPERATIONS, **SNAPSHOTS),
    lab_case("kvraft1", kv_cases.speed_versions, operations=SPEED_OPERATIONS),
    lab_case("3B", kv_cases.snapshot_rpc),
    lab_case("3B", kv_cases.snapshot_size, rounds=ci_or_full(60, 200)),
    lab_case("3B", kv_cases.retry_across_snapshot),
    lab_case("kvraft1", kv_cases.snapshot_rpc_versions),
    lab_case("kvraft1", kv_cases.snapshot_size_versions, rounds=ci_or_full(60, 200)),
    generic_case("3A", "concurrent", 5, 5),
    generic_case("3A", "basic", 1, 5),
    lab_case("lock", kv_cases.locks, "many_clients", clients=10, seconds=ci_or_full(1.0, 2.0)),
    lab_case("lock", kv_cases.locks, "one_client", clients=1, seconds=ci_or_full(1.0, 2.0)),
    lab_case("lock", kv_cases.locks, "one_client_unreliable", clients=1, unreliable=True),
    lab_case("lock", kv_cases.lock_nested),
    lab_case("lock", kv_cases.lock_basic),
    lab_case("kvsrv", kv_cases.kvsrv, "kvsrv_basic", clients=1, rounds=ci_or_full(1, 3)),
    lab_case("kvsrv", kv_cases.kvsrv, "kvsrv_concurrent", clients=5, rounds=ci_or_full(1, 3)),
    lab_case(
        "kvsrv",
        kv_cases.kvsrv,
        "kvsrv_unreliable",
        clients=5,
        rounds=ci_or_full(1, 3),
        unreliable=True,
    ),
    lab_case("kvsrv", memory_cases.mem_get),
    lab_case("kvsrv", memory_cases.many_large_answers),
    lab_case("kvsrv", memory_cases.mem_put),
    lab_case("kvsrv", memory_cases.mem_append),
    lab_case("kvsrv", memory_cases.mem_get_many, clients=ci_or_full(40_000, 100_000)),
    lab_case("kvsrv", memory_cases.mem_appends),
    lab_case("kvsrv1", memory_cases.mem_versions_many, clients=ci_or_full(40_000, 100_000)),
    lab_case("kvsrv1", kv_cases.put_concurrent),
    lab_case("kvsrv1", kv_cases.reliable_put),
]
CASES = interleave(LISTED)


MUTANTS = [
    Mutant("snapshot_without_sessions", "retry_across_snapshot"),
    Mutant("unknown_reported_as_failed", "deposed_leader"),
    Mutant("read_on_any_replica", "one_partition"),
    Mutant("duplicate_request_executed", "unreliable_one_key_one_server"),
    Mutant("retry_with_new_sequence_number", "unreliable_one_key"),
    Mutant("retry_with_new_sequence_number", "kvsrv_unreliable"),
    Mutant("session_ends_with_connection", "retry_across_snapshot"),
    Mutant("timeout_reported_as_failure", "deposed_leader"),
    Mutant("reads_locally", "one_partition"),
    Mutant("leader_reads_without_read_index", "one_partition"),
    Mutant("response_before_commit", "one_partition"),
    Mutant("response_before_commit", "one_partition_versions"),
    Mutant("send_count_forgotten", "unreliable_net"),
    Mutant("state_not_loaded", "snapshot_rpc"),
    Mutant("state_not_loaded", "snapshot_recover"),
    Mutant("log_never_compacted", "snapshot_size"),
    Mutant("responses_kept", "mem_get"),
    Mutant("responses_in_one_message", "many_large_answers"),
    Mutant("large_sessions", "mem_put_many"),
    Mutant("watches_once", "many_clients_unreliable"),
]
CHECKED_MUTANTS = MUTANTS[: ci_or_full(3, None)]


class LinkLimit:
    """Limit for the number of links in use. A case that needs more waits."""

    def __init__(self, links: int) -> None:
        self._left, self._changed = links, threading.Condition()

    @contextmanager
    def taken(self, links: int) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: self._left >= links)
            self._left -= links
        try:
            yield
        finally:
            with self._changed:
                self._left += links
                self._changed.notify_all()


LINK_LIMIT = LinkLimit(LINKS_MAX)


class CaseResult(Record):
    """Duration of a case, and figures to report."""

    seconds: float
    figures: tuple[str, ...]


def run_case(
    case: LabCase, seed: int, factory: Callable[..., Any], folder: Path, **more: Any
) -> CaseResult:
    """Run a case. Raises its first error."""
    labs: list[Any] = []
    with ExitStack() as stack:
        stack.enter_context(LINK_LIMIT.taken(case.links))
        began = monotonic()

        def make(servers: int, **how: Any) -> Any:
            how["flags"] = (*how.get("flags", ()), *more.get("flags", ()))
            lab_seed = zlib.crc32(f"{case.name} {seed}".encode())
            lab = factory(folder, lab_seed, servers, **{**more, **how})
            labs.append(stack.enter_context(lab))
            return labs[-1]

        case.run_case(make, **dict(case.about))
        for lab in labs:
            lab.finish()
    figures = tuple(line for lab in labs for line in lab.measurements)
    return CaseResult(monotonic() - began, figures)


def check_mutant(mutant: Mutant, folder: Path, over: threading.Event) -> str:
    """Run a case with a mutant. Returns what it detected, or ""."""
    case = next(case for case in CASES if case.name == mutant.lab_case)
    how: dict[str, Any] = {"program": PROGRAM, "flags": ("--plant", mutant.bug)}
    if mutant.bug in CLERK_BUGS:
        how = {"clerk_bug": CLERK_BUGS[mutant.bug]}
    else:
        assert mutant.bug in SERVER_BUGS
    return find_error(
        folder, lambda seed, subfolder: run_case(case, seed, KvLab, subfolder, over=over, **how)
    )


@pytest.fixture(scope="module")
def runs(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[Any, Future[Any]]]:
    """Run all selected cases and mutants concurrently."""
    factory = load_factory(request.config, "labs.kv.kv_process_lab:KvLab")
    jobs: dict[Any, Callable[..., Any]] = {
        **{case: partial(run_case, case, 0, factory) for case in CASES},
        **{mutant: partial(check_mutant, mutant) for mutant in CHECKED_MUTANTS},
    }
    with run_selected(request, tmp_path_factory, jobs) as futures:
        yield futures


@pytest.mark.parametrize("case", [marked(case) for case in CASES])
def test_lab(
    case: LabCase, runs: dict[Any, Future[CaseResult]], request: pytest.FixtureRequest
) -> None:
    result = runs[case].result()
    if request.config.get_verbosity() > 0:
        lines = [f"{result.seconds:6.1f} s  {case.name}", *(f"{'':10}{x}" for x in result.figures)]
        request.config.stash.setdefault(REPORT_LINES, []).extend(lines)


@pytest.mark.parametrize("case", CHECKED_MUTANTS, ids=str)
def test_planted_bug_is_caught(case: Mutant, runs: dict[Any, Future[str]]) -> None:
    assert runs[case].result(), f"{case} is not caught with {SEEDS_MAX} seeds"


def test_all_lab_tests_are_listed() -> None:
    """The labs have 14 tests in 3A and 9 in 3B (both of 2021), 10 in kvsrv, 4 in kvsrv1, 6 in lock
    and 6 in kvraft1. Additional cases are clients with short timeouts, the response lost across a
    snapshot, the deposed leader, many large responses and the lock made of versioned puts."""
    counts = Counter(case.lab for case in CASES)
    expected = {"3A": 14 + 1, "3B": 9 + 2, "kvsrv": 10 + 1, "kvsrv1": 4, "lock": 6 + 1}
    assert counts == {**expected, "kvraft1": 6}
    assert len({case.name for case in CASES}) == len(CASES)
    assert {mutant.lab_case for mutant in MUTANTS} <= {case.name for case in CASES}
