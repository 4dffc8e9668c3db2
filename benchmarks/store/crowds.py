"""Impact of a hundred thousand leases, and as many watches, on the latency of other clients.

Three replicas run on this computer, with their data on a real disk. A probe writes all the time,
with one outstanding request, and in a second series with 16, while

* leases are granted, each with one key; all are kept alive at the rate of clients that do so three
  times within the lease's TTL; half of them expire at about the same moment; others are revoked;
* watches are registered over some connections, most on a key of their own, some on prefixes, and a
  tenth on one key; nothing happens; 10 000 keys are written, each of which is watched; the key is
  written that a tenth watches; half of the watches are cancelled, and the connections of the others
  are closed at once.

The report has for each phase: the latency of the probe's writes, the longest time between two
acknowledged writes, the number of slow iterations of the leader's event loop and the slowest of
them, and the rate of the lease or watch operations. The first phase, with the probe alone, is the
baseline for stalls. With more than one round each figure is the median of the rounds, but
percentiles are those of the worst round. The longest gap of each round is printed too, because a
shared disk stalls occasionally by itself.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import psutil
from harness.system_info import describe
from harness.workload import (
    HERE,
    Workload,
    make_parser,
    parse_counts,
    print_machine,
    progress,
    run_workload,
    save_report,
    work_folder,
)

from engine.bench.stopwatch import rotated
from engine.kv.admin.cluster_control import get_statuses
from engine.kv.cluster_config import load_cluster
from engine.waiting import wait_until
from store.report import over_rounds
from store.servers.engine_store import EngineStore

CLIENT_PROGRAM = HERE / "store" / "many_watches_client.py"
BLOCKED_LOOP = re.compile(r"event loop blocked for (\d+) ms")
WRITTEN_KEYS_MAX = 10_000
BASELINE_SECONDS, KEEPALIVE_SECONDS, IDLE_SECONDS = 10.0, 10.0, 3.0
"""Seconds of the phases with a fixed duration."""
COLUMNS = ("writes", "p50_ms", "p99_ms", "max_ms", "gap_ms", "slow_turns", "slowest_turn_ms")


class ClientProcess:
    """A process that runs `many_watches_client.py`."""

    def __init__(self, kind: str, number: int, *addresses: str) -> None:
        self.kind = kind
        command = [sys.executable, str(CLIENT_PROGRAM), kind, str(number), *addresses]
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.read_response()

    def send_request(self, **order: Any) -> None:
        assert self.process.stdin is not None
        print(json.dumps(order), file=self.process.stdin, flush=True)

    def read_response(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"{self.kind} ended: see above"
        answer: dict[str, Any] = json.loads(line)
        return answer

    def call(self, **order: Any) -> dict[str, Any]:
        self.send_request(**order)
        return self.read_response()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class EngineCluster(EngineStore):
    """The cluster under test, with the figures that the phases need."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.seats = load_cluster(self.cluster)

    @property
    def endpoints(self) -> list[str]:
        """Return the client endpoints, the leader first."""
        return rotated([seat.client for seat in self.seats], self.leader - 1)

    def leader_status(self) -> Any:
        seat = self.seats[self.leader - 1]
        return get_statuses([seat], 30.0)[seat.id]

    def figure(self, name: str) -> int:
        return int(dict(self.leader_status().figures)[name])

    def log(self) -> Path:
        return next(self.folder.glob(f"*/*-{self.leader}.log"))

    def rss(self) -> int:
        return int(psutil.Process(self.leader_pid).memory_info().rss)


class ProbeSeries:
    """One pass through all phases of the benchmark, during which the probing client keeps `lanes`
    writes outstanding."""

    def __init__(self, group: EngineCluster, lanes: int, options: argparse.Namespace) -> None:
        self.group, self.lanes, self.options = group, lanes, options
        self.phases: list[dict[str, Any]] = []
        self.probe = ClientProcess("probe", lanes, *group.endpoints)
        time.sleep(IDLE_SECONDS)  # the first elections may not be over yet
        group.find_leader()

    def phase(self, name: str, during: Callable[[], dict[str, Any] | None]) -> dict[str, Any]:
        """Run one phase, and record what the probe measured during it."""
        progress(f"{self.lanes} outstanding: {name}")
        group = self.group
        at = group.log().stat().st_size
        before = dict(group.leader_status().counters)
        begin = time.monotonic()
        more = during() or {}
        end = time.monotonic()
        found = self.probe.call(begin=begin, end=end)
        status = group.leader_status()
        assert status.role == "leader", f"{name}: the leader has changed"
        with open(group.log(), errors="replace") as log:
            log.seek(at)
            slowest = max(map(int, BLOCKED_LOOP.findall(log.read())), default=0)
        turns = dict(status.counters)["slow_turns"] - before["slow_turns"]
        row = {"phase": name, "lanes": self.lanes, "began": begin, "seconds": end - begin}
        row |= {**found, "slow_turns": turns, "slowest_turn_ms": slowest, **more}
        self.phases.append(row)
        return row

    def run(self) -> None:
        try:
            self.phase("alone", lambda: time.sleep(BASELINE_SECONDS))
            if self.options.leases:
                self.leases()
            if self.options.watches:
                self.watches()
        finally:
            self.probe.kill()

    # --- leases ----------------------------------------------------------------------------------

    def leases(self) -> None:
        group, options = self.group, self.options
        count, half, ttl = options.leases, options.leases // 2, options.ttl
        clients = ClientProcess("leases", 1, group.leader_address)
        pace = 3 * count / ttl
        try:
            rss = group.rss()
            grant = lambda: clients.call(do="grant", count=count, ttl=ttl, pace=pace)  # noqa: E731
            row = self.phase("leases: granted", grant)
            row["bytes_each"] = (group.rss() - rss) / count
            alive = {"do": "alive", "first": 0, "last": count}
            keep = lambda: clients.call(**alive, seconds=KEEPALIVE_SECONDS, pace=pace)  # noqa: E731
            self.phase("leases: kept alive", keep)
            clients.call(**alive, seconds=0, pace=0)  # so that all leases expire at the same time
            self.phase("leases: half of them end", lambda: self._expire_leases(clients, half, pace))
            quarter = half + half // 2
            revoke = {"do": "revoke", "first": half, "last": quarter, "pace": pace}
            self.phase("leases: revoked", lambda: clients.call(**revoke))
            left = count - quarter
            clients.call(do="revoke", first=quarter, last=count, pace=0)
            assert group.figure("leases") == 0, (left, group.figure("leases"))
        finally:
            clients.kill()

    def _expire_leases(self, clients: ClientProcess, half: int, pace: float) -> dict[str, Any]:
        """Let half of the leases expire while the others are kept alive."""
        count, begin, last = self.options.leases, 0.0, 0.0
        deadline = time.monotonic() + 3 * self.options.ttl
        seconds = self.options.ttl / 6
        while (there := self.group.figure("leases")) > count - half:
            assert time.monotonic() < deadline, f"{there} leases are still there"
            now = time.monotonic()
            if there < count and not begin:
                begin = now
            if now - last > 2 * seconds:
                clients.call(do="alive", first=half, last=count, seconds=seconds, pace=pace)
                last = now
            time.sleep(0.05)
        return {"a_second": half / max(time.monotonic() - begin, 0.05)}

    # --- watches ---------------------------------------------------------------------------------

    def watches(self) -> None:
        group, options = self.group, self.options
        count = options.watches
        hot, prefixes = count // 10, min(100, count // 100)
        clients = ClientProcess("watches", options.lines, group.leader_address)
        writer = ClientProcess("leases", 1, group.leader_address)
        try:
            rss = group.rss()
            request = {"do": "watch", "count": count, "hot": hot, "prefixes": prefixes}
            request["pace"] = options.pace

            def registered() -> dict[str, Any]:
                begin = time.monotonic()
                clients.call(**request, after=group.leader_status().commands)
                self._await_watchers(lambda found: found >= count)
                return {"a_second": count / (time.monotonic() - begin)}

            row = self.phase("watches: registered", registered)
            row["bytes_each"] = (group.rss() - rss) / count
            self.phase("watches: nothing happens", lambda: time.sleep(IDLE_SECONDS))
            many = partial(self._write_many_keys, clients, writer, count)
            self.phase("watches: many keys are written", many)
            one = partial(self._write_hot_key, clients, writer, hot)
            self.phase("watches: one key is written", one)
            cancel = partial(self._cancel_watches, clients, count // 2)
            self.phase("watches: a half is cancelled", cancel)
            disconnect = partial(self._disconnect_watchers, clients)
            self.phase("watches: the others' links die", disconnect)
        finally:
            clients.kill()
            writer.kill()

    def _write_many_keys(
        self, clients: ClientProcess, writer: ClientProcess, count: int
    ) -> dict[str, Any]:
        """Write many watched keys, and return the rate at which their events arrive. Each event
        goes to the watch of its key and to the watches of its prefixes."""
        keys = min(WRITTEN_KEYS_MAX, count - count // 10 - min(100, count // 100))
        clients.call(do="reset")
        started_at = writer.call(do="write", count=keys, prefix="watched-", pace=5000)["began"]
        want = 2 * keys if keys >= WRITTEN_KEYS_MAX else keys
        result = clients.call(do="count", want=want, seconds=60)
        events = result["events"]
        assert events >= keys, result
        return {"a_second": events / (result["last"] - started_at), "events": events}

    def _write_hot_key(
        self, clients: ClientProcess, writer: ClientProcess, hot: int
    ) -> dict[str, Any]:
        clients.call(do="reset")
        started_at = writer.call(do="write", count=1, prefix="hot-", pace=0)["began"]
        result = clients.call(do="count", want=hot, seconds=60)
        assert result["events"] == hot, result
        took = result["last"] - started_at
        return {"a_second": hot / took, "took_ms": took * 1e3}

    def _await_watchers(self, fits: Callable[[int], bool]) -> None:
        assert wait_until(lambda: fits(self.group.figure("watchers")), 60, poll=0.01)

    def _cancel_watches(self, clients: ClientProcess, count: int) -> dict[str, Any]:
        before, begin = self.group.figure("watchers"), time.monotonic()
        clients.call(do="cancel", count=count, pace=self.options.pace)
        self._await_watchers(lambda found: found <= before - count)
        return {"a_second": count / (time.monotonic() - begin)}

    def _disconnect_watchers(self, clients: ClientProcess) -> dict[str, Any]:
        clients.kill()
        begin = time.monotonic()
        self._await_watchers(lambda found: found == 0)
        took = (time.monotonic() - begin) * 1e3
        time.sleep(1.0)  # include the cost of delayed cleanup
        return {"took_ms": took}


class ManyWatchesWorkload(Workload):
    """Benchmark of many leases and watches, in phases."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.phases: list[dict[str, Any]] = []

    def execute(self) -> None:
        rounds = range(self.options.rounds)
        for number, lanes in product(rounds, self.options.lanes):
            with closing(EngineCluster(self.work / f"ours-{lanes}-{number}")) as group:
                series = ProbeSeries(group, lanes, self.options)
                try:
                    series.run()
                finally:
                    self.phases += series.phases


def summaries(phases: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield one row for each phase and each number of outstanding writes, with the figures of all
    rounds combined."""
    for phase, lanes in dict.fromkeys((row["phase"], row["lanes"]) for row in phases):
        rows = [row for row in phases if (row["phase"], row["lanes"]) == (phase, lanes)]
        names = rows[0].keys() - {"phase"}
        found = {name: over_rounds(name, [row[name] for row in rows]) for name in names}
        yield {**found, "phase": phase, "lanes": lanes, "gaps": [row["gap_ms"] for row in rows]}


def show(phases: list[dict[str, Any]]) -> None:
    print("Percentiles are those of the worst round.\n")
    print("| phase | lanes | s | a second | writes | p50 ms | p99 ms | max ms | gap ms ", end="")
    print("| slow turns | slowest ms | each gap |\n|" + "---|" * 12)
    for row in summaries(phases):
        name = row["phase"]
        if "bytes_each" in row:
            name += f" ({row['bytes_each']:.0f} bytes each)"
        if "took_ms" in row:
            name += f" ({row['took_ms']:.0f} ms)"
        cells = [name, str(row["lanes"]), f"{row['seconds']:.1f}"]
        cells.append(f"{row['a_second']:,.0f}" if "a_second" in row else "")
        for column in COLUMNS:
            value = row.get(column, "")
            cells.append(f"{value:.1f}" if isinstance(value, float) else f"{value}")
        cells.append(" ".join([f"{gap:.0f}" for gap in row["gaps"]]))
        print("| " + " | ".join(cells) + " |")


def parse_options() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=1)
    help_text = "10,000 leases and watches, short TTLs"
    parser.add_argument("--quick", action="store_true", help=help_text)
    parser.add_argument("--leases", type=int, help="0: none; 100000")
    parser.add_argument("--watches", type=int, help="0: none; 100000")
    parser.add_argument("--ttl", type=float, help="TTL of a lease in seconds; 30")
    parser.add_argument("--lines", type=int, default=100, help="connections of the watchers")
    help_text = "watches registered or cancelled per second; 0: no limit"
    parser.add_argument("--pace", type=float, default=20_000.0, help=help_text)
    help_text = "outstanding requests of the probe, by series"
    parser.add_argument("--lanes", type=parse_counts, default=(1, 16), help=help_text)
    options = parser.parse_args()
    count, ttl = (10_000, 6.0) if options.quick else (100_000, 30.0)
    for name, default in (("leases", count), ("watches", count), ("ttl", ttl)):
        if getattr(options, name) is None:
            setattr(options, name, default)
    return options


def main() -> int:
    options = parse_options()
    os.environ["ENGINE_LOG_ALL"] = "1"  # the slowest iteration of each phase is read from the log
    with work_folder(options.folder, "crowds") as work:
        workload = ManyWatchesWorkload(options, work)
        try:
            code = run_workload(workload)
        finally:
            machine, report = describe(work), {"phases": workload.phases}
            save_report(options.folder / "crowds.json", machine, report)
            show(workload.phases)
            print_machine(machine, machine)
            print("* fsync: fdatasync of every entry on two of three before it is acknowledged")
    return code
