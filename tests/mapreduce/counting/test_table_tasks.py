"""The table is sorted and written by many tasks, and has the same bytes for any number of them."""

import bz2
import errno
import gzip
import lzma
import os
import random
import re
import signal
import threading
from collections import Counter
from pathlib import Path

import pytest
from in_process import InProcess
from support import WATCHDOG, ci_or_full, engine, first_seed

from engine.mapreduce.counting import sorted_table, table_tasks, table_threads
from engine.mapreduce.counting.sorted_table import SortedTable, TableSource
from engine.mapreduce.counting.table_tasks import Phase
from engine.mapreduce.counting.table_threads import ThreadRunner

SEEDS = range(first_seed(), first_seed() + ci_or_full(30, 500))
TABLES = [
    (),
    ("--ngram", "1-2", "--min-count", 2),
    ("--top", 333),
    ("--by", "document", "--ngram", "1-2"),
    ("--by", "folder", "--top", 170),
    ("--against", "texts/b", "--ngram", 2),
    ("--collocations",),
    ("--collocations", "--top", 333),
]
WITH_STOP_WORDS = ("--collocations", "--stop-words", "texts/stop.txt")


def cut_finely(monkeypatch, piece_rows=100, block_rows=3):
    monkeypatch.setattr(sorted_table, "PIECE_ROWS", piece_rows)
    monkeypatch.setattr(sorted_table, "BLOCK_ROWS_MIN", block_rows)
    monkeypatch.setattr(table_threads, "PARALLEL_ROWS_MIN", 1)


@pytest.fixture
def count(capsys):
    rng = random.Random(1)
    for number in range(6):
        path = Path(f"texts/{'ab'[number % 2]}/{number}.txt")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(" ".join(f"wé{int(rng.paretovariate(0.25))}" for _ in range(700)))
    return InProcess(capsys, "count", "texts")


@pytest.mark.parametrize("seed", SEEDS)
def test_ranges_of_runs_give_each_row_once(tmp_path, monkeypatch, seed):
    """Some words and groups are longer than the keys of an index, which then cannot order them."""
    rng = random.Random(seed)
    cut_finely(monkeypatch, rng.choice((1, 7, 64)), rng.choice((1, 2, 9)))
    has_groups, top = rng.random() < 0.5, rng.choice((None, None, 50))

    def texts(number):
        return {rng.choice(("", "", "x" * 300)) + str(rng.randrange(999)) for _ in range(number)}

    parts, expected = [{} for _ in range(rng.randint(1, 5))], []
    for group in sorted(texts(12)) if has_groups else [None]:
        counts = {word: int(rng.paretovariate(1)) for word in texts(rng.choice((1, 30, 600)))}
        part_of_group = rng.choice(parts)
        for word, number in sorted(counts.items()):
            part = part_of_group if has_groups else rng.choice(parts)
            part.setdefault(group, []).append(f"{word} {number} 1\n")
        rows = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))[:top]
        total, start = sum(counts.values()), (group,) if has_groups else ()
        expected += [(*start, word, number, 1, number * 1e6 / total) for word, number in rows]
    paths = [tmp_path / f"part-{number}" for number in range(len(parts))]
    for path, part in zip(paths, parts, strict=True):
        headings = {group: f"\t{group}\n" if has_groups else "" for group in part}
        path.write_text("".join(headings[group] + "".join(part[group]) for group in part))

    source = TableSource(tuple(map(str, paths)), (), len(expected), has_groups, False, 1, top)
    table = SortedTable(source, str(tmp_path), ThreadRunner(3, 1 << 20, False))
    batches = table.batches(10, 1 << 20)
    assert [batch.row(at) for batch in batches for at in range(len(batch))] == expected


@pytest.mark.processes
@pytest.mark.parametrize("flags", TABLES, ids=lambda flags: " ".join(map(str, flags)))
def test_bytes_do_not_depend_on_workers_reducers_or_memory(count, monkeypatch, flags):
    printed = count(*flags, "--on", "inline", "--out", "whole.csv").out
    cut_finely(monkeypatch)
    ran = count(*flags, "--on", "inline", "--reducers", 1, "--out", "one.csv.gz")
    count(*flags, "--workers", 4, "--reducers", 13, "--memory", 1, "--out", "many.csv.gz")

    data = Path("many.csv.gz").read_bytes()
    assert data == Path("one.csv.gz").read_bytes()
    assert data.count(data[:10]) > 2, "several streams"
    assert gzip.decompress(data) == Path("whole.csv").read_bytes()
    assert ran.out.partition("one.csv.gz")[2] == printed.partition("whole.csv")[2]


@pytest.mark.parametrize(("suffix", "module"), [("bz2", bz2), ("xz", lzma)])
def test_streams_are_read_as_one_file(count, monkeypatch, suffix, module):
    count("--out", "whole.jsonl")
    cut_finely(monkeypatch)
    count("--out", f"f.jsonl.{suffix}")
    assert module.open(f"f.jsonl.{suffix}").read() == Path("whole.jsonl").read_bytes()


def test_pieces_are_joined_where_the_kernel_cannot_copy_them(count, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "Invalid argument")

    count("--out", "whole.csv")
    cut_finely(monkeypatch)
    monkeypatch.setattr(os, "sendfile", refuse)
    count("--out", "f.csv")
    assert Path("f.csv").read_bytes() == Path("whole.csv").read_bytes()


@pytest.mark.processes
def test_each_worker_gets_a_part_and_a_thread(count, monkeypatch):
    cut_finely(monkeypatch, piece_rows=10, block_rows=1)
    workers = os.cpu_count() + 1
    Path("texts/more.txt").write_text(" ".join(map(str, range(20 * workers**2))))
    together, begun, lock = threading.Barrier(workers), Counter(), threading.Lock()

    def run_task(task, memory, report):
        with lock:
            begun[task["step"]] += 1
            is_among_first = begun[task["step"]] <= workers
        if is_among_first:
            together.wait(WATCHDOG)
        assert memory * workers < 64 << 20
        return table_tasks.run_task(task, memory, report)

    monkeypatch.setattr(table_threads, "run_task", run_task)
    assert count("--workers", workers, "--memory", "64M", "--out", "f.csv").code == 0
    assert begun["sort"] == workers <= begun["write"]


def test_error_of_one_task_stops_the_others(monkeypatch):
    has_begun = threading.Event()

    def run_task(task, memory, report):
        if task["fails"]:
            has_begun.wait(WATCHDOG)
            raise OSError("full")
        has_begun.set()
        while True:
            report(1)

    monkeypatch.setattr(table_threads, "run_task", run_task)
    before = set(threading.enumerate())
    tasks = [{"step": "sort", "folder": "", "fails": number == 0} for number in range(10)]
    phase = Phase("sort", tasks, 10**9)
    with pytest.raises(OSError, match="full"):
        list(ThreadRunner(2, 1 << 20, False)(phase))
    assert set(threading.enumerate()) <= before


def test_progress_shows_each_phase_with_the_time_left(count, monkeypatch):
    cut_finely(monkeypatch)
    monkeypatch.setattr("engine.mapreduce.monitoring.progress_bar.LOG_SECONDS", 0)
    lines = count("--against", "texts/b", "--ngram", 2, "--out", "f.csv", "--progress").err
    phases = re.findall(r"(totals|sort|write) \d+ %", lines)
    assert list(dict.fromkeys(phases)) == ["totals", "sort", "write"]
    assert re.search(r"write [1-9]\d* %  .* left", lines)


STRIKE_IN_A_TASK = """
import os, sys
from engine.mapreduce.counting import sorted_table, table_storage, table_threads
from engine_cmd.main import main

sorted_table.PIECE_ROWS, sorted_table.BLOCK_ROWS_MIN, table_threads.PARALLEL_ROWS_MIN = 100, 3, 1

def store(files, place, original=table_storage.TaskFiles.store):
    if place.endswith(sys.argv[1]):
        os.kill(os.getpid(), int(sys.argv[2]))
    original(files, place)

table_storage.TaskFiles.store = store
sys.exit(main(["count", "texts", "--ngram", "2", *sys.argv[3:]]))
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("place", "kind"), [("runs-1", ()), ("pieces-3", ()), ("vocabulary", WITH_STOP_WORDS)]
)
def test_kill_in_a_task_and_resume_with_other_workers_give_the_same_bytes(count, place, kind):
    Path("texts/stop.txt").write_text("wé1 wé2")

    def run(place, number, workers, name, *flags):
        flags = ("--workers", workers, "--out", name, *kind, *flags)
        return engine(place, int(number), *flags, code=STRIKE_IN_A_TASK).code

    many = os.cpu_count() + 1
    assert run("never", 0, 1, "clean.csv.gz") == 0
    assert run(place, signal.SIGTERM, many, "f.csv.gz") == 128 + signal.SIGTERM
    assert sorted(os.listdir()) == ["clean.csv.gz", "texts"]
    assert run(place, signal.SIGKILL, many, "f.csv.gz") == -signal.SIGKILL
    assert run("never", 0, 1, "f.csv.gz", "--resume") == 0
    assert Path("f.csv.gz").read_bytes() == Path("clean.csv.gz").read_bytes()
    assert sorted(os.listdir()) == ["clean.csv.gz", "f.csv.gz", "texts"]


MEASURE_THE_TABLE = """
import sys
from engine.mapreduce.counting.sorted_table import SortedTable, TableSource
from engine.mapreduce.counting.table_formats import TableFormat
from engine.mapreduce.counting.table_threads import ThreadRunner
from engine.runtime.system import own_peak_memory

rows, has_pairs, parts = int(sys.argv[1]), sys.argv[2] == "pairs", ("part-0", "part-1", "part-2")
for number, part in enumerate(parts):
    with open(part, "w") as file:
        for n in range(number, rows, 3):
            file.write(f"word{n:09} {2 + n % 1000} 1\\n")
            if has_pairs:
                file.write(f"word{n:09} word{n * 7919 % rows:09} 1 1\\n")
source = TableSource(parts, (), rows, False, False, 1, None, collocations=has_pairs)
table = SortedTable(source, ".", ThreadRunner(3, 8 << 20, False))
list(table.write(TableFormat("csv", "", False, "abcdef" if has_pairs else "abcd")))
print(table.rows, own_peak_memory())
"""


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["words", "pairs"])
def test_ten_times_the_rows_need_no_more_memory(kind):
    peaks = []
    for rows in (200_000, 2_000_000):
        written, peak = map(int, engine(rows, kind, code=MEASURE_THE_TABLE).out.split())
        assert written == rows
        peaks.append(peak)
    assert peaks[1] - peaks[0] < 16 << 20  # all rows would take 140 MB
