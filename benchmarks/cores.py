"""Estimate what limits word count on 16 and 64 cores, from measurements on this computer.

It measures a copy loop and reads from the page cache; the kernels that count, commit and merge; the
start of the command and of its workers; and the real scheduler with simulated workers. The estimate
is for a job that reads the corpus ten times, with cores as fast as those of this computer.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

import harness
import inputs
from simulated_workers import SimulatedJob, heartbeat_seconds

from engine.kernels import count_merge
from engine.kernels.words import WordTable
from engine.mapreduce.client import Request, run
from engine.mapreduce.job import NATIVE_SPLIT_BYTES
from engine.runtime.limits import usable_cores
from engine.sansio import SECOND

CORES = (16, 64)
JOB_PER_CORPUS = 10
MEMORY = 512 << 20
CHUNK_BYTES = 256 << 10
"""Size of a read, as in the kernel."""
PARTITIONS = Request("", (), "").reducers


class Kernels(NamedTuple):
    """CPU seconds of the kernels, in a job with a given number of workers."""

    count: float
    """Time to count the words of one worker's share of the input."""
    commit: float
    """Time to sort and write those words."""
    merge: float
    """Time to merge all partitions of the runs of all workers."""


# --- memory --------------------------------------------------------------------------------------


def bytes_per_second(loops: Sequence[Callable[[], int]], rounds: int) -> float:
    """Run each loop in a thread of its own. A loop returns the bytes that it has moved."""
    rates = []
    with ThreadPoolExecutor(len(loops)) as pool:
        for _ in range(1 + rounds):
            started = time.perf_counter()
            moved = sum(pool.map(lambda loop: loop(), loops))
            rates.append(moved / (time.perf_counter() - started))
    return median(rates[1:])  # the first round touches the memory


def copy_loop(size: int) -> Callable[[], int]:
    source, target = ctypes.create_string_buffer(size), ctypes.create_string_buffer(size)
    ctypes.memset(source, 1, size)

    def copy() -> int:
        ctypes.memmove(target, source, size)
        return size

    return copy


def read_loop(paths: Sequence[Path]) -> Callable[[], int]:
    def read() -> int:
        chunk, total = bytearray(CHUNK_BYTES), 0
        for path in paths:
            with open(path, "rb", buffering=0) as file:
                while got := file.readinto(chunk):
                    total += got
        return total

    return read


def print_bandwidth(corpus: inputs.Corpus, rounds: int) -> None:
    paths = corpus.inputs.paths
    print("| threads | copy loop, GB/s | page cache, GB/s |\n|---|---|---|")
    for threads in sorted({1, min(usable_cores(), len(paths))}):
        copies = [copy_loop(corpus.bytes // 2 // threads) for _ in range(threads)]
        reads = [read_loop(paths[first::threads]) for first in range(threads)]
        copied, read = bytes_per_second(copies, rounds), bytes_per_second(reads, rounds)
        print(f"| {threads} | {copied / 1e9:.1f} | {read / 1e9:.1f} |")


# --- kernels -------------------------------------------------------------------------------------


def count_share(table: WordTable, paths: Sequence[Path], size: int) -> None:
    """Count the words of the first `size` bytes of the files."""
    for path in paths:
        size -= table.count(str(path), 0, size)


def measure_kernels(corpus: inputs.Corpus, workers: int, rounds: int, work: Path) -> Kernels:
    """Write the runs of workers that read different shares, and merge the runs of all workers."""
    share, paths = corpus.bytes * JOB_PER_CORPUS // workers, corpus.inputs.paths
    different = -(-workers // JOB_PER_CORPUS)
    counts, commits, merges, segments = [], [], [], []
    with open(work / "runs", "w+b") as runs, open(work / "part", "wb") as part:
        for worker in range(different):
            table = WordTable(PARTITIONS, MEMORY)
            started = time.thread_time()
            count_share(table, harness.rotated(paths, worker * len(paths) // different), share)
            counted = time.thread_time()
            index = table.write_section(runs.fileno(), os.fstat(runs.fileno()).st_size, 1, 0, 0)
            commits.append(time.thread_time() - counted)
            counts.append(counted - started)
            segments.append((runs.fileno(), *index[0][:2]))
        of_all = [segments[worker % different] for worker in range(workers)]
        for _ in range(rounds):
            started = time.thread_time()
            count_merge.merge_to_text(of_all, part.fileno(), job=1, partition=0, memory=MEMORY)
            merges.append(time.thread_time() - started)
    return Kernels(median(counts), median(commits), median(merges) * PARTITIONS)


# --- serial parts --------------------------------------------------------------------------------


def measure_command(text: Path, rounds: int, work: Path) -> float:
    """Return the seconds of the whole command for one word: imports, journal and publishing."""
    command = [*harness.engine_command(), "mr", "run", "wordcount", str(text), "--workers", "1"]
    ours = harness.Competitor("engine", "engine", 1, lambda to: [*command, "--out", f"{to}/out"])
    (row,) = harness.run_rounds([ours], [], 0, work, harness.Rounds(rounds))
    assert not row.failed, row.answer
    return row.wall


def measure_spawn(text: Path, workers: int, rounds: int, work: Path) -> float:
    """Return the CPU seconds that the coordinator needs to start and stop one more real worker."""

    def cpu_with(count: int) -> float:
        started = time.thread_time()
        run(Request("wordcount", (str(text),), str(work / "out"), count, force=True))
        return time.thread_time() - started

    cpu_with(1)  # imports
    return max(0.0, median(cpu_with(workers) - cpu_with(1) for _ in range(rounds)) / (workers - 1))


# --- estimate ------------------------------------------------------------------------------------


def estimate(
    cores: int, size: int, kernels: Kernels, spawn: float, rounds: int
) -> tuple[dict[str, float], dict[str, str]]:
    """Return the seconds of each part of a job of `size` bytes, and figures that explain them."""
    each = -(-size // NATIVE_SPLIT_BYTES // cores)
    split_ns = int(kernels.count / each * SECOND)

    def simulate(spawn_ns: int) -> list[float]:
        phases = [
            SimulatedJob(cores, each * cores, split_ns, spawn_ns).run() for _ in range(rounds)
        ]
        return [median(column) for column in zip(*phases, strict=True)]

    started_at_once, cpu = simulate(0)
    started_in_turn, _ = simulate(int(spawn * SECOND))
    parts = {
        "start of the workers": max(0.0, started_in_turn - started_at_once),
        "coordinator": started_at_once - kernels.count + cpu / cores,
        "commit": kernels.commit,
        "merge": kernels.merge / min(cores, PARTITIONS),
    }
    figures = {
        "merge, ms with one reducer per core": f"{kernels.merge / cores * 1e3:.0f}",
        "coordinator, µs per task": f"{cpu / each / cores * 1e6:.0f}",
        "coordinator, µs per heartbeat": f"{heartbeat_seconds(cores) * 1e6:.1f}",
        "coordinator, share of a core": f"{cpu / started_at_once:.0%}",
        "memory bandwidth needed, GB/s": f"{size / kernels.count / 1e9:.1f}",
    }
    return parts, figures


def print_estimate(corpus: inputs.Corpus, rounds: int, work: Path) -> None:
    size = corpus.bytes * JOB_PER_CORPUS
    text = work / "word.txt"
    text.write_text("word\n")
    command = measure_command(text, rounds, work)
    columns = []
    for cores in CORES:
        kernels = measure_kernels(corpus, cores, rounds, work)
        spawn = measure_spawn(text, cores, rounds, work)
        parts, figures = estimate(cores, size, kernels, spawn, rounds)
        limit = max(parts, key=parts.__getitem__)
        parts = {"start and end of the command": command, **parts}
        total = kernels.count + sum(parts.values())
        seconds = {"counting": kernels.count, **parts, "whole job": total}
        columns.append(
            {f"{name}, ms": f"{value * 1e3:.0f}" for name, value in seconds.items()}
            | {"relative to counting alone": f"{total / kernels.count:.2f}"}
            | {"largest cost of more cores": limit}
            | {"coordinator, ms per worker started": f"{spawn * 1e3:.2f}"}
            | figures
        )
    heads = " | ".join(f"{cores} cores" for cores in CORES)
    print(f"\n| estimate for {inputs.size_name(size)} | {heads} |\n|---|{'---|' * len(CORES)}")
    for name in columns[0]:
        print(f"| {name} | {' | '.join(column[name] for column in columns)} |")


def parse_options() -> argparse.Namespace:
    parser = harness.make_parser(__doc__, rounds=3)
    parser.add_argument("--size", type=inputs.parse_size, default="1G", help="of the corpus")
    parser.add_argument("--quick", action="store_true", help="one round with 2 MB")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.quick:
        options.size, options.rounds = 2_000_000, 1
    return options


def main() -> None:
    options = parse_options()
    with harness.work_folder(options.folder, "cores") as work:
        corpus = inputs.generated(options.folder / "corpora", "natural", options.size)
        harness.print_computer()
        print_bandwidth(corpus, options.rounds)
        print_estimate(corpus, options.rounds, work)


if __name__ == "__main__":
    main()
