"""The benchmarks that load stores, each with one short round."""

import json
import sys

import pytest
from code_rules import ROOT
from raw_redis_client import require_program
from redis_packages import interpreter
from support import ci_or_full, import_or_skip, in_soak, run

from engine.bench.machine import IN_MEMORY, filesystem

FOLDER = ROOT / "benchmarks"
SHORT = ("--rounds", "1", "--seconds", "0.2")
SHORTEST = ("--rounds", "1", "--seconds", "0.05")
"""Flags for a benchmark whose turns wait for their last request, and so are never empty."""

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not FOLDER.exists(), reason="an sdist has no benchmarks"),
]


@pytest.fixture
def results_of(tmp_path):
    def run_script(name, *flags):
        command = [sys.executable, str(FOLDER / "run.py"), name, "--folder", str(tmp_path)]
        ran = run([*command, *flags])
        assert ran.code == 0, ran.err
        return json.loads((tmp_path / f"{name}.json").read_text())

    if filesystem(tmp_path) in IN_MEMORY:
        pytest.skip("the benchmarks need a real disk")
    return run_script


def test_engine_and_redis_are_measured_with_the_generator_of_the_package(results_of):
    require_program("redis-server")
    flags = "--peers", "redis", "--loads", "mix", "--clients", "8", "--kills", "1", "--keys", "500"
    results = results_of("store", *SHORT, *flags)
    assert [(row["store"], row["ops"] > 0) for row in results["throughput"]] == [
        ("ours", True),
        ("redis", True),
    ]
    assert {how: len(times) for how, times in results["failover_ms"]["ours"].items()} == {
        "killed": 1,
        "stopped": 1,
    }
    assert results["million"]["recovery_s"] > 0


def test_one_command_prints_the_targets_of_requests(results_of):
    require_program("redis-server")
    parts, count = ci_or_full(("clients,idle", 7), ("clients,ttl,groups,failover,idle", 12))
    flags = "--parts", parts, "--against", sys.executable
    goals = results_of("requests", *SHORTEST, *flags)["goals"]
    assert len(goals) == count
    assert all(goal["value"] is not None for goal in goals)
    assert goals[-1]["met"], "the disk space of an idle store"


@in_soak
def test_one_command_prints_the_targets_of_shards(results_of):
    flags = "--parts", "all", "--megabytes", "5", "--against", sys.executable
    goals = results_of("shards", *SHORT, *flags)["goals"]
    assert [goal["bound"] for goal in goals] == [0.8, 0.8, 0.5, 0.5, 1.05, None, 10, 10]
    assert all(goal["value"] > 0 for goal in goals)


def test_requests_and_restarts_are_measured_beside_another_build(results_of):
    parts, count = ci_or_full(("recovery", 2), ("requests,recovery", 12))
    flags = "--parts", parts, "--keys", "800", "--against", sys.executable
    goals = results_of("costs", *SHORT, *flags)["goals"]
    assert [goal["value"] > 0 for goal in goals] == [True] * count


@pytest.fixture
def libraries(monkeypatch):
    require_program("redis-server")
    import_or_skip("lupa", "lua")
    for suffix, variable in ((".py", "PYTHONPATH"), (".js", "NODE_PATH")):
        monkeypatch.setenv(variable, interpreter(suffix)[1][variable])


def test_one_command_prints_the_targets_of_queues(results_of, libraries):
    flags = "--clients", "4", "--workers", "1", "--jobs", "50", "--hashes", "4000"
    parts, count = ci_or_full(("script,bullmq", 2), ("list,script,celery,bullmq,memory", 6))
    goals = results_of("queues", *SHORT, *flags, "--parts", parts)["goals"]
    assert len(goals) == count
    assert all(goal["value"] > 0 for goal in goals if goal["at_least"])


@in_soak
def test_failover_of_queues_is_measured_beside_sentinel(results_of, libraries):
    flags = "--parts", "failover", "--faults", "1", "--outage", "1", "--failover-jobs", "30"
    goals = results_of("queues", *flags)["goals"]
    assert [goal["value"] > 0 for goal in goals if goal["unit"] == "s"] == [True] * 9


@in_soak
def test_gateway_is_compared_with_the_native_load(results_of):
    require_program("redis-benchmark")
    rows = results_of("gateway", *SHORT)["gateway"]
    assert [row["ratio"] > 0 for row in rows.values()] == [True] * 4
