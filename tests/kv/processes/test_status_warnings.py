"""Warnings of `status`, the metrics and the dashboard, for replicas that are near their limits."""

from __future__ import annotations

import json
import os
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from fixed_leader import FIXED_TIMING
from kv.processes.test_full_disk import disk as disk
from kv.processes.test_full_disk import small_disk, take_free_space
from raw_redis_client import RawRedisClient, gateway_addresses
from shards.running_store import sharded_store
from store_checks import statuses_of, stopped_and_checked
from support import WATCHDOG, engine, engine_command, eventually, import_or_skip, run

from engine.errors import NoSpaceError, RefusedError
from engine.kv.admin.metrics import PREFIX, PolledReplica
from engine.kv.admin.status_warnings import SNAPSHOT_OVERDUE_MS_MAX, find_warnings
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.replica.client import AdminClient
from engine.runtime.system import IS_LINUX
from engine.shards.deployments.store_folders import controllers_folder
from engine.testing.chaos.descriptor_exhaustion import open_descriptors
from engine.web.health import WARNING, check_health
from engine.web.status_poller import ClusterStatus

pytestmark = pytest.mark.processes

DAY = 86_400


@contextmanager
def started(folder: Path, *flags: object) -> Iterator[Any]:
    """Run a store under `ulimit -n 256`, and yield the output of `up`."""
    words = map(str, ("kv", "up", "--dir", folder, "--detach", "--json", *flags))
    with stopped_and_checked(folder):
        ran = run(["sh", "-c", 'ulimit -n 256 && exec "$@"', "sh", *engine_command(*words)])
        assert ran.code == 0, ran
        yield json.loads(ran.out)


def warnings_of(folder: object, verb: str = "kv") -> dict[str, Any]:
    """Return the warnings of `status --json` by kind."""

    def output() -> str:
        ran = engine(verb, "status", "--cluster", folder, "--json")
        return ran.out if ran.code == 0 else ""

    return {one["kind"]: one for one in json.loads(eventually(output, "a status"))["warnings"]}


def wait_for_warning(folder: object, kind: str, words: str, verb: str = "kv") -> Any:
    def found() -> Any:
        warning = warnings_of(folder, verb).get(kind)
        return warning and words in warning["message"] and warning

    return eventually(found, f"a warning with {words!r}")


def wait_for_text(folder: object, sentence: str, verb: str = "kv") -> None:
    """Wait until `status` succeeds with this as its only warning."""

    def is_shown() -> bool:
        ran = engine(verb, "status", "--cluster", folder)
        assert "warning" not in ran.out
        return (ran.code, ran.err) == (0, f"engine: warning: {sentence}\n")

    eventually(is_shown, sentence)


def metric(folder: object, name: str, **labels: object) -> float:
    """Return a metric of replica 1."""
    wanted = {label: str(text) for label, text in {"replica": 1, **labels}.items()}
    parser = import_or_skip("prometheus_client.parser", "test")

    def scrape() -> list[float]:
        text = engine("kv", "metrics", "--cluster", folder).out
        families = parser.text_string_to_metric_families(text)
        samples = [sample for family in families for sample in family.samples]
        return [one.value for one in samples if (one.name, one.labels) == (PREFIX + name, wanted)]

    return eventually(scrape, f"the metric {name}")[0]


def figures_of(folder: Path) -> dict[str, int]:
    return dict(eventually(lambda: statuses_of(folder).get(1)).figures)


# --- leases and sessions --------------------------------------------------------------------------


def test_leases_near_their_limit_are_shown_everywhere(tmp_path: Path) -> None:
    folder = tmp_path / "store"
    sentence = (
        "The limit of leases is nearly reached on replicas 1, 2 and 3 (8 of 10): revoke unused "
        "leases, or raise the limit `leases` with `operations.configure`."
    )
    with started(folder, *FIXED_TIMING), Store(folder, timeout=WATCHDOG) as store:
        store.run(operations.configure({"leases": 10}))
        leases = [store.lease(DAY) for _ in range(7)]
        eventually(lambda: figures_of(folder)["leases_used"] == 7)
        assert warnings_of(folder) == {}
        assert metric(folder, "warning", kind="leases") == 0
        leases.append(store.lease(DAY))
        wait_for_text(folder, sentence)
        assert wait_for_warning(folder, "leases", sentence)["replicas"] == [1, 2, 3]
        assert (metric(folder, "leases_used"), metric(folder, "leases_limit")) == (8, 10)
        assert metric(folder, "warning", kind="leases") == 1
        statuses = eventually(lambda: len(found := statuses_of(folder)) == 3 and found)
        members = tuple(PolledReplica(n, status.member, "") for n, status in statuses.items())
        health = check_health(ClusterStatus(0.0, members, statuses, {}))
        assert (health.level, sentence in health.sentences) == (WARNING, True)
        leases += [store.lease(DAY) for _ in range(2)]
        with pytest.raises(RefusedError, match="limit of leases"):
            store.lease(DAY)
        wait_for_warning(folder, "leases", "is reached")
        for lease in leases:
            lease.revoke()
        eventually(lambda: warnings_of(folder) == {})


def test_sharded_store_names_the_fullest_shard_and_the_controller(tmp_path: Path) -> None:
    flags = "--groups", "1", "--replicas", "1", "--shards", "2"
    with sharded_store(tmp_path / "store", *flags) as folder, ExitStack() as stack:
        store = stack.enter_context(Store(folder, timeout=WATCHDOG))
        store.run(operations.configure({"sessions": 20}))
        while metric(folder, "sessions_used", group=1) < 16:
            for _ in range(4):
                with Store(folder, timeout=WATCHDOG) as client:
                    client.put("a", "")  # in shard 1
        for verb in ("kv", "shards"):
            warning = wait_for_warning(folder, "sessions", " of 20 in shard 1): reuse", verb)
            assert (warning["group"], warning["replicas"]) == (1, [1])
            assert "on replica 1 of group 1 (" in warning["message"]
            wait_for_text(folder, warning["message"], verb)
        with Store(controllers_folder(folder), timeout=WATCHDOG) as own:
            own.run(operations.configure({"leases": 1}))
            own.lease(DAY)
        for verb in ("kv", "shards"):
            warning = wait_for_warning(folder, "leases", "of the shard controller (1 of 1)", verb)
            assert warning["group"] == "controller"


# --- descriptors and connections ------------------------------------------------------------------


def test_redis_port_warns_of_its_connections_but_not_of_expiring_keys(tmp_path: Path) -> None:
    folder = tmp_path / "store"
    with started(folder, "--replicas", 1, "--redis", 0) as output, ExitStack() as stack:
        with Store(folder, timeout=WATCHDOG) as store:
            store.run(operations.configure({"leases": 10}))
        eventually(lambda: figures_of(folder)["format_level"] >= 4)
        for number in range(45):
            client = stack.enter_context(RawRedisClient(gateway_addresses(output)[1]))
            assert client.call("setex", f"key{number}", str(DAY), "") == b"+OK\r\n"
        wait_for_warning(folder, "connections", "(45 of 56 at one port)")
        assert warnings_of(folder).keys() == {"connections"}
        assert (metric(folder, "leases"), metric(folder, "leases_used")) == (45, 0)
        assert metric(folder, "connections_limit") == 56


@pytest.mark.skipif(not IS_LINUX, reason="reads and changes the descriptors of another process")
def test_descriptors_warn_before_clients_are_refused_and_when_none_is_left(tmp_path: Path) -> None:
    folder = tmp_path / "store"
    with started(folder, "--replicas", 1) as output, ExitStack() as stack:
        (replica,), pid = load_cluster(str(folder)), output["replicas"][0]["pid"]
        admin = stack.enter_context(AdminClient(replica.admin, timeout=WATCHDOG))
        assert find_warnings({1: admin.status()}) == []
        with ExitStack() as connections:
            for _ in range(165 - open_descriptors(pid)):
                connection = connections.enter_context(socket.socket(socket.AF_UNIX))
                connection.connect(replica.client.removeprefix("ipc://"))
            wait_for_warning(folder, "descriptors", "is nearly reached on replica 1")
            assert metric(folder, "descriptors_limit") == 192
            assert dict(admin.status().counters)["clients_refused"] == 0
            words = "raft", "status", "--cluster", replica.admin
            eventually(lambda: "warning: The limit of file descriptors" in engine(*words).err)
        eventually(lambda: not find_warnings({1: admin.status()}))

        resource.prlimit(pid, resource.RLIMIT_NOFILE, (16, 256))  # the lower ones are all open
        status = admin.status()
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (256, 256))
        (warning,) = find_warnings({1: status})
        assert warning.message.startswith("The limit of file descriptors is reached on replica 1")
        assert (status.pid, status.disk_bytes > 0) == (pid, True)


# --- disk and snapshots ---------------------------------------------------------------------------


def leave_free(disk: Path, size: int) -> None:
    """Let another program take all but this much of the free space."""
    take_free_space(disk)
    os.truncate(disk / "other", (disk / "other").stat().st_size - size)


def test_disk_that_fills_up_warns_of_space_and_then_of_snapshots(disk: Path) -> None:
    folder, megabyte = disk / "store", os.urandom(1 << 20)
    flags = "--replicas", 1, "--snapshot-bytes", 100_000
    with started(folder, *flags), Store(folder, timeout=WATCHDOG) as store:
        for number in range(8):
            store.put(f"key{number}", megabyte)
        eventually(lambda: (status := statuses_of(folder)[1]).snapshot >= status.applied - 2)
        assert warnings_of(folder) == {}

        def has_warning(free: int, kind: str, words: str) -> bool:
            leave_free(disk, free)  # again, since the replica releases what it can
            return words in warnings_of(folder).get(kind, {}).get("message", "")

        eventually(lambda: figures_of(folder)["next_snapshot_bytes"] > 8 << 20)
        little = figures_of(folder)["next_snapshot_bytes"] + (8 << 20)
        eventually(lambda: has_warning(little, "disk", "The disk is nearly full on replica 1"))
        assert metric(folder, "warning", kind="disk") == 1
        assert metric(folder, "disk_free_bytes") < metric(folder, "disk_needed_bytes")
        eventually(lambda: has_warning(4 << 20, "disk", "no room for a snapshot"))

        def has_failing_snapshots() -> bool:
            with suppress(NoSpaceError, RefusedError):
                store.put("key0", megabyte[:200_000])
            return has_warning(4 << 20, "snapshots", "have failed")

        eventually(has_failing_snapshots)
        assert metric(folder, "snapshot_failures") > 2
        (disk / "other").unlink()
        eventually(lambda: warnings_of(folder) == {})


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Path]:
    yield from small_disk(tmp_path, 12)


def test_disk_that_the_log_alone_can_fill_is_named(tiny_disk: Path) -> None:
    with started(tiny_disk / "store", "--replicas", 1):
        warning = eventually(lambda: warnings_of(tiny_disk / "store").get("disk"))
        assert warning["message"].startswith("The disk is too small on replica 1")


def test_snapshots_that_lag_behind_fast_writes_are_no_warning(tmp_path: Path) -> None:
    folder, value = tmp_path / "store", bytes(200_000)
    with started(folder, "--replicas", 1, "--snapshot-bytes", 1000), ExitStack() as stack:
        store = stack.enter_context(Store(folder, timeout=WATCHDOG))
        admin = stack.enter_context(AdminClient(load_cluster(str(folder))[0].admin, timeout=None))
        seen_at: dict[int, float] = {}  # time before the last status with each snapshot
        for number in count():
            store.put(f"key{number % 10}", value)
            asked_at, status = monotonic(), admin.status()
            assert find_warnings({1: status}) == []
            seen_at[status.snapshot] = asked_at
            if earlier := [at for snapshot, at in seen_at.items() if snapshot < status.snapshot]:
                overdue_ms = dict(status.figures)["snapshot_overdue_ms"]
                assert overdue_ms <= 1000 * (monotonic() - max(earlier)), "a snapshot is progress"
            if len(seen_at) > 8:
                break


FORGETFUL = """
from engine.replicated import command

seen = []

class Forgetful:
    @command
    def add(self, word: str) -> int:
        seen.append(word)
        return len(seen)
"""


def test_class_without_snapshots_is_blocked_and_becomes_overdue(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(FORGETFUL)
    name, folder = f"{tmp_path}/app.py:Forgetful", tmp_path / "data"

    def raft(*words: object) -> None:
        ran = engine("raft", *words)
        assert ran.code == 0, ran

    with stopped_and_checked(folder):
        raft("up", name, "--dir", folder, "--replicas", 1, "--snapshot-bytes", 5000, "--detach")
        raft("call", name, "add", "a", "--cluster", folder, "--timeout", WATCHDOG)
        wait_for_warning(folder, "snapshots", "the class has state that a snapshot would lose")
        assert metric(folder, "snapshots_blocked") == 1
        assert metric(folder, "snapshot_overdue_seconds") == 0
        raft("call", name, "add", "b" * 10_000, "--cluster", folder, "--timeout", WATCHDOG)
        first = eventually(lambda: figures_of(folder)["snapshot_overdue_ms"])
        eventually(lambda: figures_of(folder)["snapshot_overdue_ms"] > first + 100)
        status = eventually(lambda: statuses_of(folder).get(1))
    later = {"snapshots_blocked": 0, "snapshot_overdue_ms": SNAPSHOT_OVERDUE_MS_MAX + 1}
    figures = tuple((dict(status.figures) | later).items())
    (warning,) = find_warnings({1: status._replace(figures=figures)})
    assert "(none for 30 s, although the log is far beyond its limit)" in warning.message
