"""The benchmark of slow links, with small transfers: it checks bytes and outcomes, not times."""

import json
import sys

import pytest
from code_rules import ROOT
from network_namespaces import need_namespaces
from support import WATCHDOG, ci_or_full, run

from engine.bench.machine import IN_MEMORY, filesystem

BENCHMARK = ROOT / "benchmarks/run.py"
TRANSFERS = ci_or_full(
    ["snapshot", "move", "backup", "put", "scan", "redis-set"],
    ["snapshot", "move", "backup", "put", "get", "scan", "watch", "redis-set", "redis-get"],
)
SMALL_BYTES_PER_SECOND = 60_000
"""Allowance for heartbeats, which add up while a busy machine delays a transfer."""

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks"),
]


@pytest.fixture
def measure(tmp_path):
    def run_row(row, round_trip):
        flags = ["--stores=engine", "--megabits=20", "--mebibytes=2", "--outages=1"]
        flags += [f"--rows={row}", f"--round-trips={round_trip}", f"--timeout={WATCHDOG}"]
        ran = run([sys.executable, str(BENCHMARK), "links", f"--folder={tmp_path}", *flags])
        assert ran.code == 0, ran.err
        (found,) = json.loads((tmp_path / "links.json").read_text())["rows"]
        assert (found["failed"], found["unknown"]) == (0, 0), found
        return found

    need_namespaces()
    if filesystem(tmp_path) in IN_MEMORY:
        pytest.skip("the benchmarks need a real disk")
    return run_row


@pytest.mark.parametrize("row", TRANSFERS)
def test_large_data_crosses_each_link_once(row, measure):
    """A busy machine can cause elections, and each allows one more copy."""
    found = measure(row, round_trip=0)
    small_bytes = SMALL_BYTES_PER_SECOND * found["seconds"]
    limit = (1.2 + found["elections"]) * found["payload_bytes"] + small_bytes
    assert found["payload_bytes"] / 2 < found["sent_bytes"] <= limit, found


def test_client_without_a_link_to_the_leader_is_served(measure):
    """A put and a get take at least two round trips each, which shows that packets are delayed."""
    assert measure("unreachable", round_trip=40)["seconds"] > 4 * 0.04


def test_store_serves_again_after_an_outage(measure):
    assert measure("outage", round_trip=0)["seconds"] > 0
