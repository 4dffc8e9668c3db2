"""Prometheus text of replica status."""

from __future__ import annotations

import re

from engine.replica.client_messages import Status
from engine.replica.metrics import GAUGES, render_metrics

STATUS = Status(
    number=1, member=7, pid=1, clients="ipc://c", group=1, role="leader", term=3, leader=7,
    commit=11, applied=10, last=12, durable=11, base=5, snapshot=9, commands=8, digest=1, seats=(),
    joint=False, lost=False, full=True, log_bytes=99, disk_bytes=4096, up_ms=1500,
    counters=(("elections_won", 2), ("turns", 44)),
)  # fmt: skip
LINE = re.compile(r'[a-z_]+\{[a-z]+="(?:[^"\\]|\\.)*"(?:,[a-z]+="(?:[^"\\]|\\.)*")*\} -?[\d.]+')


def test_metrics_of_replicas_are_rendered() -> None:
    other = STATUS._replace(member=8, role="follower", full=False, counters=(("turns", 45),))
    text = render_metrics(["a", "b", "c"], {"a": STATUS, "b": other})
    lines = text.splitlines()
    assert text.endswith("\n")
    for line in (
        'engine_raft_up{admin="a"} 1',
        'engine_raft_up{admin="c"} 0',
        'engine_raft_commit{group="1",member="7"} 11',
        'engine_raft_full{group="1",member="7"} 1',
        'engine_raft_full{group="1",member="8"} 0',
        'engine_raft_leads{group="1",member="7"} 1',
        'engine_raft_leads{group="1",member="8"} 0',
        'engine_raft_up_seconds{group="1",member="7"} 1.500',
        'engine_raft_elections_won_total{group="1",member="7"} 2',
        'engine_raft_turns_total{group="1",member="8"} 45',
        "# TYPE engine_raft_turns_total counter",
        "# TYPE engine_raft_commit gauge",
    ):
        assert line in lines
    assert 'engine_raft_elections_won_total{group="1",member="8"}' not in text


def test_current_values_among_the_counters_are_gauges() -> None:
    status = STATUS._replace(counters=(("redis_clients", 7),))
    lines = render_metrics(["a"], {"a": status}).splitlines()
    assert "# TYPE engine_raft_redis_connected_clients gauge" in lines
    assert 'engine_raft_redis_connected_clients{group="1",member="7"} 7' in lines


def test_fsync_histogram_is_rendered() -> None:
    status = STATUS._replace(figures=(("fsync_duration_sum_us", 9), ("fsync_duration_to_25us", 2)))
    lines = render_metrics(["a"], {"a": status}).splitlines()
    metric = "engine_raft_fsync_duration_seconds"
    assert f"# TYPE {metric} histogram" in lines
    assert f'{metric}_bucket{{group="1",member="7",le="+Inf"}} 2' in lines
    assert f'{metric}_sum{{group="1",member="7"}} 0.000009' in lines


def test_every_line_is_valid_prometheus_text() -> None:
    """Each series has one header, directly before it."""
    text = render_metrics(['a"\\\n', "b"], {"b": STATUS})
    known: list[str] = []
    for line in text.splitlines():
        if line.startswith("# HELP "):
            name = line.split()[2]
            assert name not in known
            known.append(name)
        elif not line.startswith("# TYPE "):
            assert LINE.fullmatch(line), line
            assert line.startswith(known[-1] + "{")
    assert {f"engine_raft_{name}" for name in GAUGES} <= set(known)


def test_unreachable_replica_is_reported_as_down() -> None:
    assert 'engine_raft_up{admin="a"} 0' in render_metrics(["a"], {})
