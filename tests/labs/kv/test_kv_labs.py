"""Tests of the KV labs (3A and 3B, kvsrv, kvsrv1, lock, kvraft1), by name.

The cases of `kv_cases` run in the simulator, which checks the labs' time limits, and on real
processes with their real timeouts, which need a quiet computer. Those of `kv_memory_cases` need a
real process, and hold under any schedule. `pytest -m 3A --impl module:factory` tests other servers
than those of `kv_process_lab`: `factory(folder, seed, servers, **how)` is a context manager with
the interface of `KvLab`.

Clients work for a second or two, where the labs' do so three times for five seconds, and pause
after each request; `make soak` uses the labs' numbers, and checks their time limits on real
processes too. `-v` shows the results of memory tests.
"""

from __future__ import annotations

import signal
import traceback
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from time import monotonic_ns
from typing import Any

import pytest
from lab_runner import Mutant, find_error, load_factory, marked
from labs.kv import kv_cases
from labs.kv import kv_memory_cases as memory_cases
from labs.kv.kv_mutants import CLERK_BUGS, SERVER_BUGS
from labs.kv.kv_process_lab import KvLab
from labs.kv.kv_simulated_lab import SimulatedKvLab
from support import REPORT_LINES, ci_or_full, first_seed, in_soak

from engine.errors import EngineError
from engine.record import Record
from engine.testing.simulator.mutation import apply_patches
from engine.verify.history import Operation

SEEDS = [first_seed()]
"""Seeds of each simulated case, which a soak runs for many times as long."""
ROUNDS = ci_or_full(1, 3)
SPEED_OPERATIONS = ci_or_full(120, 1000)
MUTANT_WAIT_SECONDS = 15.0
"""Limit of a wait on real processes with a planted bug, which may keep it from ever ending."""


class LabCase(Record):
    """A test case, and the name of its lab."""

    name: str
    lab: str
    run_case: Callable[..., None]


def lab_case(lab: str, run_case: Callable[..., None], name: str = "", **about: Any) -> LabCase:
    return LabCase(name or run_case.__name__, lab, partial(run_case, **about))


def generic_case(lab: str, name: str, clients: int, servers: int, **about: Any) -> LabCase:
    """Return a case that runs the labs' GenericTest, for longer if there are partitions, or if a
    single client must fill a snapshot."""
    seconds = 2.0 if about.get("partitions") or (clients == 1 and "limit" in about) else 1.0
    about |= {"rounds": ROUNDS, "seconds": ci_or_full(seconds, 5.0)}
    return lab_case(lab, kv_cases.generic, name, clients=clients, servers=servers, **about)


UNRELIABLE: dict[str, Any] = {"unreliable": True}
RESTARTS: dict[str, Any] = {"restarts": True}
PARTITIONS: dict[str, Any] = {"partitions": True}
FAULTS = UNRELIABLE | RESTARTS | PARTITIONS
SNAPSHOTS: dict[str, Any] = {"limit": kv_cases.LIMIT}
VERSIONS = {"rounds": ROUNDS, "seconds": ci_or_full(1.5, 1.0), "keys": ci_or_full(30, 100)}

CASES = [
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
    ),
    lab_case(
        "kvraft1",
        kv_cases.versions_linearizable,
        "snapshot_unreliable_recover_concurrent_partition_linearizable_versions",
        **VERSIONS,
        **SNAPSHOTS,
    ),
    generic_case("3A", "short_timeouts", 10, 5, random_keys=True, short_timeouts=True, **FAULTS),
    generic_case(
        "3B", "snapshot_unreliable_recover_concurrent_partition", 5, 5, **FAULTS, **SNAPSHOTS
    ),
    generic_case("3A", "persist_partition_unreliable", 5, 5, **FAULTS),
    generic_case("3A", "persist_partition", 5, 5, **RESTARTS, **PARTITIONS),
    lab_case("kvsrv1", kv_cases.unreliable_net),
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
        lock=kv_cases.VersionLock,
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
    lab_case("kvsrv", kv_cases.kvsrv, "kvsrv_basic", clients=1, rounds=ROUNDS),
    lab_case("kvsrv", kv_cases.kvsrv, "kvsrv_concurrent", clients=5, rounds=ROUNDS),
    lab_case("kvsrv", kv_cases.kvsrv, "kvsrv_unreliable", clients=5, rounds=ROUNDS, **UNRELIABLE),
    lab_case("kvsrv1", kv_cases.put_concurrent),
    lab_case("kvsrv1", kv_cases.reliable_put),
]
MEMORY_CASES = [
    lab_case("kvsrv", memory_cases.mem_put_many, clients=ci_or_full(40_000, 100_000)),
    lab_case("kvsrv", memory_cases.mem_get),
    lab_case("kvsrv", memory_cases.many_large_answers),
    lab_case("kvsrv", memory_cases.mem_put),
    lab_case("kvsrv", memory_cases.mem_append),
    lab_case("kvsrv", memory_cases.mem_get_many, clients=ci_or_full(40_000, 100_000)),
    lab_case("kvsrv", memory_cases.mem_appends),
    lab_case("kvsrv1", memory_cases.mem_versions_many, clients=ci_or_full(40_000, 100_000)),
]
BY_NAME = {case.name: case for case in CASES + MEMORY_CASES}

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
    Mutant("watches_once", "many_clients_unreliable"),
]
MEMORY_MUTANTS = [
    Mutant("responses_kept", "mem_get"),
    Mutant("responses_in_one_message", "many_large_answers"),
    Mutant("large_sessions", "mem_put_many"),
]
SLOW_MUTANTS = [
    Mutant("pause_after_response", "speed_3a"),
    Mutant("pause_after_response", "speed_3b"),
    Mutant("pause_after_response", "speed_versions"),
    Mutant("pause_after_response", "snapshot_size"),
    Mutant("long_backoff", "one_partition"),
    Mutant("long_backoff", "one_partition_versions"),
]
"""Bugs that only break a time limit."""


def run_case(case: LabCase, seed: int, factory: Callable[..., Any], **more: Any) -> list[str]:
    """Run a case, and the final checks of its lab even if it fails. Returns figures to report."""
    labs: list[Any] = []
    with ExitStack() as stack:

        def make(servers: int, **how: Any) -> Any:
            if "flags" in more:
                how["flags"] = (*how.get("flags", ()), *more["flags"])
            lab_seed = zlib.crc32(f"{case.name} {seed}".encode())
            labs.append(stack.enter_context(factory(lab_seed, servers, **more | how)))
            stack.callback(labs[-1].finish)
            return labs[-1]

        case.run_case(make)
    return [f"{case.name}: {line}" for lab in labs for line in lab.measurements]


# --- in the simulator -----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", [marked(case) for case in CASES])
def test_simulated(case: LabCase, seed: int, request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--impl"):
        pytest.skip("other servers do not run in the simulator")
    run_case(case, seed, SimulatedKvLab)


@pytest.mark.parametrize("mutant", MUTANTS + SLOW_MUTANTS, ids=str)
@in_soak
def test_simulated_case_catches_planted_bug(mutant: Mutant, tmp_path: Path) -> None:
    case = BY_NAME[mutant.lab_case]
    with apply_patches((SERVER_BUGS | CLERK_BUGS)[mutant.bug]):
        error = find_error(tmp_path, lambda seed, _: run_case(case, seed, SimulatedKvLab))
    assert "the limit is" in error if mutant in SLOW_MUTANTS else error


def test_simulated_seed_repeats_exactly() -> None:
    def run() -> list[Any]:
        with SimulatedKvLab(1, 3, unreliable=True) as lab:
            kv_cases.generic(lambda *_, **__: lab, 3, 3, restarts=True, rounds=1, seconds=1.0)
            return [lab.now(), *[(o.client, o.kind, o.result) for o in lab.operations("append")]]

    assert run() == run()


# --- on real processes ----------------------------------------------------------------------------


@pytest.mark.processes
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.name, marks=[getattr(pytest.mark, c.lab), pytest.mark.real_timeouts])
        for c in CASES
    ]
    + [marked(case) for case in MEMORY_CASES],
)
def test_processes(case: LabCase, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    factory = load_factory(request.config, "labs.kv.kv_process_lab:KvLab")
    figures = run_case(case, first_seed(), partial(factory, tmp_path))
    if request.config.get_verbosity() > 0:
        request.config.stash.setdefault(REPORT_LINES, []).extend(figures)


@pytest.mark.processes
@pytest.mark.real_timeouts
@pytest.mark.parametrize("mutant", MUTANTS + MEMORY_MUTANTS, ids=str)
def test_case_on_processes_catches_planted_bug(mutant: Mutant, tmp_path: Path) -> None:
    how: dict[str, Any] = {"wait_seconds": MUTANT_WAIT_SECONDS}
    if mutant.bug not in CLERK_BUGS:
        how |= {"program": memory_cases.PROGRAM, "flags": ("--plant", mutant.bug)}

    def run(seed: int, folder: Path) -> None:
        run_case(BY_NAME[mutant.lab_case], seed, partial(KvLab, folder), **how)

    with apply_patches(CLERK_BUGS.get(mutant.bug, ())):
        assert find_error(tmp_path, run)


# --- the harness ----------------------------------------------------------------------------------


@pytest.mark.processes
def test_failed_case_also_reports_crash_and_lost_write(tmp_path: Path) -> None:
    def misbehave(make: kv_cases.Make) -> None:
        lab = make(3)
        lost = Operation("lost", "put", "k", "v", monotonic_ns())
        lab.record_operation("append", lost._replace(returned=monotonic_ns()))
        lab.clerk().get("k")
        leader = lab.group.cluster.node(lab.names[lab.leader()])
        leader.process.send_signal(signal.SIGSEGV)
        leader.process.wait()
        raise LookupError("own error")

    with pytest.raises((EngineError, ExceptionGroup)) as raised:
        run_case(lab_case("3A", misbehave), 0, partial(KvLab, tmp_path))
    report = "".join(traceback.format_exception(raised.value))
    for expected in ("LookupError: own error", "k: 2 operations are", "by itself, code -11"):
        assert expected in report


def test_failed_case_also_reports_different_digests() -> None:
    def misbehave(make: kv_cases.Make) -> None:
        lab = make(3)
        lab.clerk().put("k", "v")
        lab.wait_until_equal()
        lab.group.nodes()[0].handler.store.digest ^= 1
        raise LookupError

    with pytest.raises(AssertionError, match="digests differ") as raised:
        run_case(lab_case("3A", misbehave), 0, SimulatedKvLab)
    assert isinstance(raised.value.__context__, LookupError)


def test_all_lab_tests_are_listed() -> None:
    """The labs have 14 tests in 3A and 9 in 3B (both of 2021), 10 in kvsrv, 4 in kvsrv1, 6 in lock
    and 6 in kvraft1. Additional cases are clients with short timeouts, the response lost across a
    snapshot, the deposed leader, many large responses and the lock made of versioned puts."""
    counts = Counter(case.lab for case in BY_NAME.values())
    expected = {"3A": 14 + 1, "3B": 9 + 2, "kvsrv": 10 + 1, "kvsrv1": 4, "lock": 6 + 1}
    assert counts == {**expected, "kvraft1": 6}
