"""Benchmark of replicated commands and long runs, with replicas as processes.

    python benchmarks/replication.py [--limit FOLDER] [--rounds 5] [--seconds 3]
                                     [--soak MINUTES] [--folder benchmarks/out]

Replication: commands of 256 bytes, three replicas, fsync on, over ipc. The limit is a folder with
`raftproto.py`, a leader and two followers in pure Python that batch, write, fdatasync, replicate
and respond, without elections, log matching or recovery; without `--limit` it is not measured. The
same compiled load generator (`load.c`: min(N, 100) connections, N outstanding requests) drives both
alternately, and the result is the ratio of the medians.

Soak: N = 1000 for so many minutes, on any number of cores; the term must not change.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from harness import HERE, Workload, make_parser, print_machine, progress, run_and_report, wait_until
from stores.base import build_c

from engine.replica.client import AdminClient
from engine.storage.member_dir import create_member_dir
from engine.wire.addresses import private_address

NAMES = ("a", "b", "c")
CLIENTS = (1, 16, 64, 256, 1000)
SOCKETS_MAX = 100
COMMAND_BYTES = 272
"""A key of 16 bytes and a value of 256, as in the limit."""
GOALS = {64: 0.75, 1000: 0.75}


class Processes:
    """Three processes that replicate."""

    processes: list[subprocess.Popen[bytes]]

    def cpu(self) -> float:
        """Return the CPU seconds of all processes."""
        times = [psutil.Process(process.pid).cpu_times() for process in self.processes]
        return sum(one.user + one.system for one in times)

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


class RaftCluster(Processes):
    """Three replicas of engine, without a proxy between them."""

    def __init__(self, folder: Path) -> None:
        self.sockets = Path(os.path.dirname(private_address().removeprefix("ipc://")))
        ids = {name: create_member_dir(str(folder / name)) for name in NAMES}
        initial = ",".join(f"{ids[name]}=ipc://{self.sockets}/{name}" for name in NAMES)
        self.processes = []
        self.operators = {}
        for name in NAMES:
            command = [sys.executable, "-m", "engine_cmd.main", "raft", "serve", "--json"]
            command += ["--dir", str(folder / name), "--initial", initial]
            for flag, end in (("--listen", ""), ("--clients", ".c"), ("--admin", ".a")):
                command += [flag, f"ipc://{self.sockets}/{name}{end}"]
            with open(folder / f"{name}.log", "wb") as log:
                process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
            self.processes.append(process)
            assert process.stdout is not None
            assert b"address" in process.stdout.readline(), (folder / f"{name}.log").read_text()
            self.operators[name] = AdminClient(f"ipc://{self.sockets}/{name}.a")
        self.leader = ""
        self.find_leader()

    def find_leader(self) -> None:
        """Find the current leader."""
        self.leader = wait_until("a leader", self._leader)

    def _leader(self) -> str:
        leads = [n for n in NAMES if self.operators[n].status().role == "leader"]
        return leads[0] if leads else ""

    @property
    def clients(self) -> str:
        return f"ipc://{self.sockets}/{self.leader}.c"

    def terms(self) -> list[int]:
        return [operator.status().term for operator in self.operators.values()]

    def close(self) -> None:
        for operator in self.operators.values():
            operator.close()
        super().close()
        shutil.rmtree(self.sockets, ignore_errors=True)


class BareLoop(Processes):
    """The bare loop. Its program derives addresses and files from its own folder."""

    def __init__(self, source: Path, folder: Path) -> None:
        shutil.copytree(source, folder, ignore=shutil.ignore_patterns("scratch", "*.so"))
        environment = {**os.environ, "TR": "ipc"}
        program = [sys.executable, str(folder / "raftproto.py")]
        orders = (["follower", "1", "1"], ["follower", "2", "1"], ["leader", "2", "1"])
        self.processes = [subprocess.Popen([*program, *order], env=environment) for order in orders]
        self.socket = folder / "scratch" / "data" / "rp0.ipc"
        wait_until("the limit's socket", self.socket.exists)

    @property
    def clients(self) -> str:
        return f"ipc://{self.socket}"


class ReplicationWorkload(Workload):
    """Benchmark of replication and long runs."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.turns: dict[tuple[str, int], list[dict[str, float]]] = {}
        """(competitor, clients) -> ops, p50_ms, p99_ms and cpu_us of each run."""
        self.soak: dict[str, Any] = {}
        self.repeated_turns = 0
        """Number of runs that were repeated after a change of leader."""

    def prepare(self) -> None:
        self.load = build_c(self.work / "load", HERE / "load.c")

    def execute(self) -> None:
        (self.work / "ours").mkdir()
        competitors: dict[str, Any] = {"ours": RaftCluster(self.work / "ours")}
        try:
            if self.options.limit is not None:
                competitors["limit"] = BareLoop(self.options.limit, self.work / "limit")
            for clients in CLIENTS:  # the first runs warm up memory, caches and segments
                for who, competitor in competitors.items():
                    self._measure(who, competitor, clients, 1.0)
            self.turns.clear()
            for turn in range(self.options.rounds):
                for clients in CLIENTS:
                    progress(f"round {turn + 1}/{self.options.rounds}: {clients} clients")
                    order = list(competitors.items())
                    for who, competitor in order[::-1] if turn % 2 else order:
                        self._measure(who, competitor, clients, self.options.seconds)
            if self.options.soak:
                self._soak(competitors["ours"])
        finally:
            for competitor in competitors.values():
                competitor.close()

    def _measure(self, who: str, competitor: Any, clients: int, seconds: float) -> None:
        before = competitor.cpu()
        found = self._run_load("engine" if who == "ours" else "bare", competitor, clients, seconds)
        found["cpu_us"] = (competitor.cpu() - before) / found["done"] * 1e6
        self.turns.setdefault((who, clients), []).append(found)

    def _run_load(self, protocol: str, competitor: Any, clients: int, seconds: float) -> Any:
        sizes = [str(min(clients, SOCKETS_MAX)), str(clients), str(seconds), str(COMMAND_BYTES)]
        for _ in range(5):
            command = [str(self.load), protocol, competitor.clients, *sizes]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode == 0:
                return json.loads(done.stdout)
            assert protocol == "engine", done.stderr
            self.repeated_turns += 1
            competitor.find_leader()
        raise AssertionError(done.stderr)

    def _soak(self, ours: RaftCluster) -> None:
        terms, begin, done = ours.terms(), time.monotonic(), 0
        while time.monotonic() < begin + 60 * self.options.soak:
            progress(f"soak: {time.monotonic() - begin:.0f} s")
            done += self._run_load("engine", ours, 1000, 10.0)["done"]
        after = ours.terms()
        self.soak = {
            "minutes": (time.monotonic() - begin) / 60,
            "commands": done,
            "elections": max(after) - max(terms),
        }
        if after != terms:
            self.wrong.append(f"terms went from {terms} to {after} under load")

    # --- report -----------------------------------------------------------------------------------

    def rows(self) -> Iterator[dict[str, Any]]:
        for clients in CLIENTS:
            row: dict[str, Any] = {"clients": clients, "goal": GOALS.get(clients)}
            for who in ("ours", "limit"):
                turns = self.turns.get((who, clients))
                if turns:
                    for what in ("ops", "p50_ms", "p99_ms", "cpu_us"):
                        row[f"{who}_{what}"] = statistics.median(turn[what] for turn in turns)
            if "limit_ops" in row:
                row["ratio"] = row["ours_ops"] / row["limit_ops"]
            yield row

    def report(self) -> dict[str, Any]:
        return {
            "replication": list(self.rows()),
            "soak": self.soak,
            "repeated_turns": self.repeated_turns,
        }


def show(report: dict[str, Any], machine: dict[str, object]) -> None:
    print("| clients | ours/s | p50, p99 ms | CPU us | limit/s | p50, p99 ms | CPU us | ratio |")
    print("|---|---|---|---|---|---|---|---|")
    for row in report["replication"]:
        cells = [f"{row['clients']}"]
        for who in ("ours", "limit"):
            if f"{who}_ops" in row:
                cells.append(f"{row[f'{who}_ops']:.0f}")
                cells.append(f"{row[f'{who}_p50_ms']:.2f}, {row[f'{who}_p99_ms']:.1f}")
                cells.append(f"{row[f'{who}_cpu_us']:.1f}")
            else:
                cells += ["", "", ""]
        goal = f" (goal {row['goal']:.2f})" if row["goal"] else ""
        cells.append(f"{row['ratio']:.2f}{goal}" if "ratio" in row else "")
        print(f"| {' | '.join(cells)} |")
    if report["soak"]:
        soak = report["soak"]
        print(
            f"\n{soak['minutes']:.1f} minutes of full load: {soak['commands']} commands, "
            f"{soak['elections']} elections."
        )
    print(f"\nTurns repeated because the leader had changed: {report['repeated_turns']}.")
    print("\nfsync: on, by fdatasync, in all of them.")
    print_machine(machine)


def main() -> int:
    parser = make_parser(__doc__, rounds=5)
    parser.add_argument("--limit", type=Path, help="a folder with raftproto.py")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each turn")
    parser.add_argument("--soak", type=float, default=0.0, metavar="MINUTES")
    return run_and_report("replication", ReplicationWorkload, parser.parse_args(), show)


if __name__ == "__main__":
    sys.exit(main())
