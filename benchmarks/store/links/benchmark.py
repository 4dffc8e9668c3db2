"""Benchmark of the store on slow links: bytes sent, time, elections and unknown outcomes.

Each replica and the client have a host of their own, in a network namespace. Each host has one link
to a router, which carries `--megabits` in each direction. `--round-trips` is the delay between any
two hosts. Every measurement starts a new store with default timeouts, and fills it before the links
are limited. The values are random bytes.

* *Bytes ÷ payload*: all that the hosts send, with heartbeats and the headers of Ethernet, IP and
  TCP, divided by the bytes that must cross a link. A written value must cross three times: to the
  leader, and to each follower. The payload of a snapshot, a backup or a moved shard is its
  stored size. In engine, that includes the history for watches, which has recent values again.
* *Time ÷ link*: the elapsed time, less one round trip for each hop of each request, divided by the
  time that the links need for the payload. Each page of a scan is a request. The time includes
  TCP's slow start, so small transfers over a fast, long link have high ratios.

The outages and the unreachable leader are measured only at the first of `--megabits`. It needs
root, and the programs `ip` and `tc`.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import median_high
from typing import Any

from harness.system_info import describe
from harness.targets import Target, target_lines, target_values
from harness.workload import (
    SUMMARY,
    add_names,
    make_parser,
    parse_counts,
    print_machine,
    progress,
    save_report,
    work_folder,
)

from store.links.network import Network
from store.links.rows import CUTS, ROWS, TRANSFERS, Result, Setting, Trial
from store.links.stores import Engine, Etcd, LinkedStore
from store.servers.base import Requirements
from store.servers.etcd import Etcd as LocalEtcd

NEEDS = Requirements(("ip", "tc"), "iproute2")
CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")
BYTES_RATIO_MAX, TIME_RATIO_MAX, RECOVERY_SECONDS_MAX = 1.2, 1.5, 1.0
COLUMNS = "seconds", "bytes ÷ payload", "time ÷ link", "elections", "failed", "unknown outcomes"


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=1)
    add = parser.add_argument
    add_names(parser, "--rows", ROWS)
    add_names(parser, "--stores", ("engine", "etcd"))
    add("--against", metavar="PYTHON", help="also measure the engine of this interpreter")
    add("--megabits", type=parse_counts, default="10,100", help="per second (%(default)s)")
    add("--round-trips", type=parse_counts, default="0,80", help="in milliseconds (%(default)s)")
    add("--mebibytes", type=int, help="of each transfer (default: half of --megabits)")
    add("--outages", type=parse_counts, default="3,8,16,40", help="in seconds (%(default)s)")
    add("--timeout", type=float, default=90, help="of a measurement, in seconds (%(default)s)")
    add("--logs", type=Path, metavar="DIR", help="copy the logs of all processes to this folder")
    return parser.parse_args()


def settings(options: argparse.Namespace, row: str) -> Iterator[Setting]:
    rates = options.megabits if row in TRANSFERS else options.megabits[:1]
    outages = options.outages if row == "outage" else (0,)
    for megabits, round_trip, outage in product(rates, options.round_trips, outages):
        mebibytes = options.mebibytes or max(1, megabits // 2)
        yield Setting(megabits, round_trip / 1000, mebibytes, options.timeout, outage)


def competitors(
    options: argparse.Namespace, work: Path
) -> dict[str, tuple[type[LinkedStore], str]]:
    """Return the class and the program of each store, by its name."""
    found: dict[str, tuple[type[LinkedStore], str]] = {}
    if "engine" in options.stores:
        found["engine"] = Engine, sys.executable
    if options.against:
        found["baseline"] = Engine, os.path.abspath(options.against)
    if "etcd" in options.stores:
        if missing := LocalEtcd.unmet_requirements():
            print(f"etcd is left out: {missing}.\n")
        else:
            found["etcd"] = Etcd, Etcd.build(work)
    return found


def measure(
    kind: type[LinkedStore],
    program: str,
    row: str,
    setting: Setting,
    folder: Path,
    logs: Path | None,
) -> Result:
    folder.mkdir()
    with ExitStack() as resources:
        resources.callback(shutil.rmtree, folder)
        if logs:
            resources.callback(copy_logs, folder, logs / folder.name)
        network = Network(resources, ROWS[row].replica_hosts + 1)
        return ROWS[row].measure(Trial(kind(network, folder, program, row), setting))


def copy_logs(folder: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for log in folder.glob("*.log"):
        shutil.copy(log, target)


def measurements(options: argparse.Namespace, work: Path) -> Iterator[dict[str, Any]]:
    """Yield the round with the median time of each row, link and store. Its counts of elections
    and failures are the sums of all rounds."""
    stores = competitors(options, work)
    for row in options.rows:
        for setting, (name, (kind, program)) in product(settings(options, row), stores.items()):
            if kind is Etcd and not ROWS[row].in_etcd:
                continue
            label = f"{row}-{setting.megabits}-{setting.round_trip}-{setting.outage}-{name}"
            progress(label)
            results = [
                measure(kind, program, row, setting, work / f"{label}-{turn}", options.logs)
                for turn in range(options.rounds)
            ]
            middle = median_high(
                [(one.seconds or float("inf"), n) for n, one in enumerate(results)]
            )
            figures = results[middle[1]]._asdict()
            for count in ("elections", "failed", "unknown"):
                figures[count] = sum(getattr(one, count) for one in results)
            yield {"row": row, "store": name, **setting._asdict(), **figures}


def table_line(found: dict[str, Any]) -> str:
    cells = [ROWS[found["row"]].title.format_map(found), f"{found['megabits']:g}"]
    cells += [f"{found['round_trip'] * 1000:g}", found["store"]]
    cells.append(f"{found['seconds']:.2f}" if found["seconds"] else "**unfinished**")
    cells += [
        f"{found[name]:.2f}" if found[name] else "-" for name in ("bytes_ratio", "time_ratio")
    ]
    for name in ("elections", "failed", "unknown"):
        cells.append("-" if found["row"] == "outage" else str(found[name]))
    return f"| {' | '.join(cells)} |"


def targets(rows: list[dict[str, Any]]) -> list[Target]:
    """Return the worst figures of engine. A measurement that has failed counts as infinite."""

    def worst(name: str, *names: str) -> float | None:
        values = [row[name] for row in rows if row["store"] == "engine" and row["row"] in names]
        return max((float("inf") if value is None else value for value in values), default=None)

    calm = *TRANSFERS, *CUTS
    return [
        Target("bytes sent ÷ payload", worst("bytes_ratio", *TRANSFERS), BYTES_RATIO_MAX, "x"),
        Target("time ÷ the link's time", worst("time_ratio", *TRANSFERS), TIME_RATIO_MAX, "x"),
        Target("elections in one row", worst("elections", *calm), 0, ""),
        Target("failed requests in one row", worst("failed", *calm), 0, ""),
        Target(
            "first write after an outage", worst("seconds", "outage"), RECOVERY_SECONDS_MAX, "s"
        ),
    ]


def main() -> int:
    options = parse()
    if missing := NEEDS.missing() if os.geteuid() == 0 else "run it as root":
        raise SystemExit(f"This benchmark makes network namespaces: {missing}.")
    rows: list[dict[str, Any]] = []
    with work_folder(options.folder, "links") as work:
        for found in measurements(options, work):
            progress("")
            if not rows:
                print(f"| | Mbit/s | round trip, ms | store | {' | '.join(COLUMNS)} |")
                print("|---" * (4 + len(COLUMNS)) + "|")
            print(table_line(found), flush=True)
            rows.append(found)
        machine = describe(work) | {"congestion control": CONGESTION_CONTROL.read_text().strip()}
    goals = targets(rows)
    save_report(
        options.folder / "links.json", machine, {"rows": rows, "goals": target_values(goals)}
    )
    print(f"\n{target_lines(goals)}\n")
    print_machine(machine, (*SUMMARY, "congestion control"))
    return 0
