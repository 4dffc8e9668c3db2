"""`engine kv dashboard` and `engine kv metrics` as processes, next to a real cluster."""

from __future__ import annotations

import json
import re
import shutil
import socket
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from curve_keys import KeyFolders
from harness import Program, programs
from kv.running_cluster import Cluster, cluster, complete_status, make_slow_put, three
from shards.running_store import sharded_store
from store_checks import statuses_of
from support import WATCHDOG, engine, eventually, import_or_skip

from engine.kv.admin.cluster_control import stop_cluster
from engine.kv.admin.metrics import (
    HOST_INFO,
    PREFIX,
    PROCESS_METRICS,
    REFUSED_TOTAL,
    SHARD_GAUGES,
    metric_names,
)
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.shards.deployments.local_store import controllers_folder, group_folder
from engine.storage.member_dir import create_member_dir
from engine.testing.chaos.power_loss.controller import PowerLoss

__all__ = ["three"]
pytestmark = pytest.mark.processes


class MetricsServer:
    """Running server of the dashboard or the metrics, with an HTTP client."""

    def __init__(self, program: Program) -> None:
        self.program = program
        status = program.announcement()
        self.address = status["address"]
        assert status["pid"] == program.pid

    def get(self, path: str) -> str:
        base = self.address.rpartition("/")[0]
        with urllib.request.urlopen(base + path, timeout=WATCHDOG) as answer:
            return str(answer.read().decode())

    def status(self) -> Any:
        return json.loads(self.get("/status.json"))

    def good_status(self) -> Any:
        """Return the first status of a poll that all replicas have answered in time."""
        return eventually(lambda: (status := self.status())["level"] == "good" and status)

    def end(self) -> None:
        self.program.process.terminate()
        assert self.program.wait() == 0
        assert self.program.stderr() == ""


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Callable[..., MetricsServer]]:
    """Return a function that starts a server: `serve("dashboard", "--cluster", DIR)`."""
    with programs(tmp_path) as start:
        yield lambda verb, *words: MetricsServer(start("kv", verb, "--json", *words))


def metrics_of(cluster: str) -> str:
    """Return the metrics once all replicas have answered in time."""

    def complete() -> str:
        ran = engine("kv", "metrics", "--cluster", cluster)
        assert (ran.code, ran.err) == (0, "")
        return "" if re.search(r"^engine_kv_up\{.*\} 0$", ran.out, re.M) else ran.out

    return eventually(complete, "the metrics of all replicas")


def names_in(text: str) -> set[str]:
    parser = import_or_skip("prometheus_client.parser", "test")
    families = parser.text_string_to_metric_families(text)
    return {sample.name for family in families for sample in family.samples}


def test_all_metrics_come_from_a_real_cluster(three: Cluster) -> None:
    """Every documented metric is exported, and no others are."""
    text = metrics_of(three.dir)
    others = {PREFIX + name for name in (HOST_INFO, REFUSED_TOTAL, *SHARD_GAUGES)}
    assert names_in(text) == metric_names() - others
    assert text.count("engine_kv_up{") == 3


def histogram_counts(folder: str) -> Counter[str]:
    """Return the counts of the histograms and of answered requests, summed over a store's groups.
    The parser of OpenMetrics checks the buckets of each histogram, and its count."""
    parser = import_or_skip("prometheus_client.openmetrics.parser", "test")
    text = metrics_of(folder)
    wanted = re.findall(r"^.*(?:_duration_seconds|(?:write|read)_requests_total\{).*\n", text, re.M)
    counts = Counter[str]()
    for family in parser.text_string_to_metric_families("".join(wanted) + "# EOF\n"):
        assert (family.type == "histogram") == ("duration" in family.name)
        for name, labels, value, *_ in family.samples:
            if labels.get("group") != "controller" and labels.get("le", "+Inf") == "+Inf":
                counts[name.removeprefix(PREFIX)] += value
    return counts


@pytest.mark.parametrize("sharded", [False, True], ids=["plain", "sharded"])
def test_histograms_count_each_request_of_both_protocols(tmp_path: Path, sharded: bool) -> None:
    redis = import_or_skip("redis", "test")
    flags = ("--replicas", "1", "--redis", "0")
    with ExitStack() as stack:
        if sharded:
            folder = stack.enter_context(sharded_store(tmp_path / "s", "--groups", "2", *flags))
        else:
            folder = stack.enter_context(cluster(tmp_path, *flags)).dir
        with Store(folder, timeout=WATCHDOG) as store:
            for number in range(20):
                store.put(f"k{number}", "v")
                store.get(f"k{number}")
        native = histogram_counts(folder)
        (status,) = statuses_of(group_folder(folder, 1) if sharded else folder).values()
        host, _, port = status.redis.rpartition(":")
        with redis.Redis(host, int(port), socket_timeout=WATCHDOG) as client:
            for command in (("SET", "v"), ("GET",)):
                pipeline = client.pipeline(transaction=False)
                for number in range(100):
                    pipeline.execute_command(command[0], f"k{number}", *command[1:])
                pipeline.execute()
        both = histogram_counts(folder)
    for kind in ("write", "read"):
        count = f"{kind}_duration_seconds_count"
        assert native[count] >= 20
        assert both[count] - native[count] >= 100
        assert both[count] == both[f"{kind}_duration_seconds_bucket"]
        assert both[count] == both[f"{kind}_requests_total"]
    assert native["fsync_duration_seconds_count"] >= 20


def test_metrics_and_data_of_a_sharded_store(
    tmp_path: Path, serve: Callable[..., MetricsServer]
) -> None:
    """All groups and the controller are included, and so are groups that join later."""
    flags = ("--groups", "2", "--replicas", "1", "--shards", "4")
    with sharded_store(tmp_path / "store", *flags) as folder:
        with Store(folder, timeout=WATCHDOG) as store:
            for number in range(50):
                store.put(f"k{number}", "v")
        text = metrics_of(folder)
        names = {PREFIX + name for name in SHARD_GAUGES}
        assert names <= names_in(text)
        for series in ('up{group="2"', 'up{group="controller"', 'shards{group="1"'):
            assert f'engine_kv_{series},replica="1"}} ' in text
        page = serve("dashboard", "--cluster", folder)
        sentences = ["2 groups serve all 4 shards."]
        eventually(lambda: page.status()["sentences"] == sentences, description="all shards")
        state = page.good_status()
        assert state["figures"]["keys"] == 50
        assert [row["served"] for row in state["shards"]["groups"]] == [2, 2]
        assert [row["group"] for row in state["replicas"]] == ["1", "2", "controller"]
        by_endpoints = ["--cluster", load_cluster(controllers_folder(folder))[0].admin]
        for group in (2, 1):
            admin = load_cluster(group_folder(folder, group))[0].admin
            by_endpoints += ["--group", f"{group}={admin}"]
        remote = serve("dashboard", *by_endpoints)
        eventually(lambda: remote.status()["sentences"] == sentences, description="all shards")
        remote.end()
        assert engine("shards", "join", "--replicas", "1", "--cluster", folder).code == 0

        def served() -> list[int]:
            state = page.status()
            return [row["served"] for row in state["shards"]["groups"]]

        eventually(lambda: sorted(served()) == [1, 1, 2], description="the shards of a new group")
        stop_cluster(group_folder(folder, 3))
        sentences = [
            "1 of 4 shards are not served.",
            "Group 3: No replica answers.",
            f"Group 3: No supervisor runs replica 1 (log: {folder}/shards/3/up.log): "
            f"run `engine shards up --dir {folder}` with its usual flags, such as --redis.",
        ]
        eventually(lambda: page.status()["sentences"] == sentences, description="a missing group")
        assert (page.status()["level"], page.status()["figures"]) == ("bad", {})
        page.end()


def test_replicas_on_other_hosts(tmp_path: Path, serve: Callable[..., MetricsServer]) -> None:
    """A replica is named by its admin endpoint and reached with keys; another one is down."""
    keys = KeyFolders(tmp_path)
    keys.create("host", "operator", "application")
    keys.allow("host", host="replica", operator="admin", application="client")
    for name in ("operator", "application"):
        keys.allow(name, host="replica")
    folder = str(tmp_path / "data")
    member = create_member_dir(folder)
    flags = ["--dir", folder, "--initial", f"{member}=ipc://{folder}/peers", "--redis", "0"]
    with programs(tmp_path / "data") as start, socket.socket() as unused:
        flags += ["--admin", "tcp://127.0.0.2:*", "--keys", keys.path("host"), "--json"]
        replica = start("kv", "serve", *flags)
        admin = replica.announcement()["admin"]
        unused.bind(("127.0.0.3", 0))
        both = f"{admin},tcp://127.0.0.3:{unused.getsockname()[1]}"
        page = serve("dashboard", "--cluster", both, "--keys", keys.path("operator"))
        sentences = [
            "The only voter reachable; replica 1 leads term 1; replica 2 does not answer.",
            "Replica 2 does not answer: on 127.0.0.3, read the log of `engine kv serve`, and start "
            "it unless it runs.",
        ]
        rows = eventually(lambda: (now := page.status())["sentences"] == sentences and now)[
            "replicas"
        ]
        assert [(row["host"], row["member"], row["seat"]) for row in rows] == [
            ("127.0.0.2", member, "voter"),
            ("127.0.0.3", None, "unknown"),
        ]

        def exports(*series: str) -> bool:
            lines = page.get("/metrics").splitlines()
            return all(any(line.startswith(PREFIX + one) for line in lines) for one in series)

        eventually(lambda: exports('up{replica="1"} 1', 'up{replica="2"} 0'))
        eventually(lambda: exports('host_info{replica="1",host="127.0.0.2"} 1', *PROCESS_METRICS))
        host, _, port = replica.json()["redis"].rpartition(":")
        with socket.create_connection((host, int(port))):
            eventually(lambda: exports('redis_connected_clients{replica="1"} 1'))
        eventually(lambda: exports('redis_connected_clients{replica="1"} 0'))
        page.end()
        ran = engine("kv", "metrics", "--cluster", admin, "--keys", keys.path("application"))
        assert "Are these the replicas' --admin endpoints?" in ran.err


def test_metrics_are_collected_on_request(
    three: Cluster, serve: Callable[..., MetricsServer]
) -> None:
    served = serve("metrics", "--cluster", three.dir, "--listen", "0")
    assert served.address.endswith("/metrics")

    def turns() -> float:
        found = re.findall(r'^engine_kv_turns_total\{replica="1"\} (\d+)$', text(), re.MULTILINE)
        return int(found[0]) if found else 0

    def text() -> str:
        return served.get("/metrics")

    before = eventually(turns)
    eventually(lambda: turns() > before, description="more turns")
    with pytest.raises(urllib.error.HTTPError, match="404"):
        served.get("/status.json")
    served.end()


def test_page(three: Cluster, serve: Callable[..., MetricsServer]) -> None:
    served = serve("dashboard", "--cluster", three.dir)
    assert "<title>store</title>" in served.get("/")
    assert "engine_kv_up{" in served.get("/metrics")
    status = served.good_status()
    assert status["cluster"] == "store"
    assert status["leader"] == three.leader()
    assert {one["id"]: one["pid"] for one in status["replicas"]} == three.pids()
    served.end()


def test_slow_write_waiting_for_majority_is_shown(
    three: Cluster, serve: Callable[..., MetricsServer]
) -> None:
    """The followers are stopped for a while, and the leader reports what the write waited for. All
    local users can open the dashboard, so keys are only shown with `--show-keys`."""
    without_keys, served = (
        serve("dashboard", "--cluster", three.dir, *more) for more in ((), ("--show-keys",))
    )
    make_slow_put(three, b"<b>slow</b> \xff\0" + b"x" * 100)

    def slow_request() -> Any:
        rows = [one for one in served.status()["slow"] if one["key"].startswith("<b>slow")]
        return rows[-1] if rows else None

    status = eventually(slow_request, description="the request")
    assert status["key"] == r"<b>slow</b> \xff\x00" + "x" * 50 + "…"
    assert (status["verb"], status["waited"]) == ("put", "a majority")
    assert status["ended"] == "done"
    assert 100 < status["took_ms"] < WATCHDOG * 1000
    assert status["seconds_ago"] < WATCHDOG
    assert re.fullmatch(r"client \d+", status["client"])
    assert re.fullmatch("[0-9a-f]{8}", status["session"]), (
        "only part of the session id, so it cannot be misused"
    )
    assert status["replica"] in (1, 2, 3)
    counted = r"^engine_kv_slow_requests_total\{.*\} [1-9]"
    eventually(lambda: re.search(counted, served.get("/metrics"), re.M))
    assert all(one["key"] is None for one in without_keys.status()["slow"])
    assert "slow</b>" not in without_keys.get("/status.json")
    ran = complete_status(three.dir, "--json")
    slow = [one for row in json.loads(ran.out)["replicas"] for one in row["slow"]]
    assert status["key"] in [one["key"] for one in slow]
    admins = ",".join(replica.admin for replica in load_cluster(three.dir))
    assert engine("raft", "status", "--cluster", admins, "--json").code == 0
    served.end()
    without_keys.end()


def test_slow_write_waiting_for_disk_is_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A concurrent read needs no disk and is not slow. The cluster has one replica: with more, the
    slowest disk would be left to chance."""
    (tmp_path / "store").mkdir()
    with PowerLoss(tmp_path / "store", 7) as power:
        for name, value in power.environment().items():
            monkeypatch.setenv(name, value)
        alone = cluster(tmp_path, "--replicas", "1")
        with alone as made, Store(made.dir, timeout=WATCHDOG) as store:
            store.put("k", "v")
            power.delay_syncs(400)
            store.put("slow", "v")
            store.get("k")
            power.heal()
            slow_requests = [one for status in made.statuses().values() for one in status.slow]
            counts = histogram_counts(made.dir)
    assert counts["write_duration_seconds_sum"] >= 0.4 <= counts["fsync_duration_seconds_sum"]
    (found,) = [one for one in slow_requests if one.key == b"slow" and one.ended == "done"]
    assert (found.verb, found.waited, found.others) == ("put", "its disk", 0)
    assert found.took_ms >= 400


def test_dashboard_shows_restarted_replica(
    three: Cluster, serve: Callable[..., MetricsServer]
) -> None:
    served = serve("dashboard", "--cluster", three.dir)
    pid = three.kill(2)

    def is_restarted() -> bool:
        status = served.status()
        slow_request = {one["id"]: one.get("pid", pid) for one in status["replicas"]}
        return slow_request[2] != pid and status["level"] == "good"

    eventually(is_restarted, description="another process")
    served.end()


def test_dashboard_reports_stopped_and_removed_cluster(
    tmp_path: Path, serve: Callable[..., MetricsServer]
) -> None:
    with cluster(tmp_path) as made:
        served = serve("dashboard", "--cluster", made.dir)
        served.good_status()
        made.down()
        eventually(lambda: "No replica answers" in served.status()["sentences"][0])
        assert engine("kv", "metrics", "--cluster", made.dir).out.count(" 0\n") == 3
        made.up()
        served.good_status()
        made.down()
        shutil.rmtree(made.dir)
        eventually(lambda: "has no store" in served.status()["sentences"][0])
        assert served.status()["replicas"] == []
        served.end()


@pytest.mark.parametrize("verb", ["dashboard", "metrics"])
def test_misuse(
    three: Cluster, serve: Callable[..., MetricsServer], tmp_path: Path, verb: str
) -> None:
    at = ("--cluster", three.dir)
    ran = engine("kv", verb, *at, "--listen", "0.0.0.0:0")
    assert (ran.code, ran.out) == (2, "")
    assert ran.err == (
        "engine: 0.0.0.0:0 is not 127.0.0.1:PORT: "
        "the server is only reachable from this computer.\n"
    )
    ran = engine("kv", verb, "--cluster", str(tmp_path), "--listen", "0", "--json")
    assert (ran.code, ran.err) == (3, "")
    assert "has no store" in json.loads(ran.out)["error"]
    served = serve(verb, *at, "--listen", "127.0.0.1:0")
    taken = re.findall(r"//([\d.:]+)/", served.address)[0]
    ran = engine("kv", verb, *at, "--listen", taken)
    assert ran.code == 6
    assert f"process {served.program.pid}" in ran.err
    served.end()
