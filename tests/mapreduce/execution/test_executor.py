"""Executors and task runners in this process, without a scheduler; the worker process."""

from __future__ import annotations

import errno
import gc
import json
import os
import re
import resource
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support import eventually, run

from engine import __version__
from engine.errors import ConnectionFailed, UsageError
from engine.kernels.checksum import crc32c
from engine.mapreduce import Job, progress
from engine.mapreduce import messages as m
from engine.mapreduce.environments import inline_environment
from engine.mapreduce.execution import (
    executor,
    python_executor,
    shuffle_reader,
    worker,
    worker_start,
)
from engine.mapreduce.execution.executor import AttemptFailed, Executor
from engine.mapreduce.execution.task_runner import TaskRunner, make_executor
from engine.mapreduce.inputs.input_files import file_identity
from engine.runtime.system import raise_descriptor_limit
from engine.runtime.workers.progress_pages import ProgressPages
from engine.sansio import Job as WorldJob
from engine.sansio import Link, ProgressChanged, Received, Send
from engine.storage import external_merge
from engine.wire.endpoint import Dialer, Listener


def new_page() -> memoryview:
    return memoryview(bytearray(8 * progress.PAGE_WORDS)).cast("Q")


class RecordingPage:
    """A progress page that records its contents at each update."""

    def __init__(self) -> None:
        self.words = [0] * progress.PAGE_WORDS
        self.moves: list[tuple[int, ...]] = []

    def __getitem__(self, word: int) -> int:
        return self.words[word]

    def __setitem__(self, word: int, value: int) -> None:
        self.words[word] = value
        if word == progress.UPDATES:
            self.moves.append(tuple(self.words))


class Echo(Job):
    """Returns lines by their first letter, in the order of the input."""

    def map(self, document: str, record: str) -> Iterator[tuple[str, str]]:
        yield record[:1], f"{document}:{record}"

    def reduce(self, key: str, values: Any) -> Iterator[tuple[str, str]]:
        for value in values:
            yield key, value


def make_config(folder: Path, partitions: int = 2) -> m.JobConfig:
    for name in ("scratch", "parts"):
        (folder / name).mkdir(exist_ok=True)
    scratch, parts = str(folder / "scratch"), str(folder / "parts")
    return m.JobConfig(7, "wordcount", (), partitions, 8 << 20, scratch, parts, "", 0, 0, "")


def executor_for(job: Job, folder: Path, **changes: Any) -> python_executor.PythonExecutor:
    """Return an executor of a job with one partition."""
    config = make_config(folder, partitions=1)._replace(**changes)
    return python_executor.PythonExecutor(config, job, new_page())


@pytest.fixture
def echo(tmp_path: Path) -> python_executor.PythonExecutor:
    return executor_for(Echo(), tmp_path)


@pytest.fixture
def words(tmp_path: Path) -> Executor:
    return make_executor(make_config(tmp_path), new_page())


def map_task(path: Path, task: int, attempt: int = 0, **changes: Any) -> m.Map:
    size = path.stat().st_size
    return m.Map(
        attempt or task + 1, task, str(path), 0, size, file_identity(str(path)), ()
    )._replace(**changes)


def commit_run(executor: Executor, number: int) -> tuple[int, str, int, int]:
    """Commit the scanned splits; return their run as in `Reduce`."""
    done = executor.commit()
    assert done is not None
    return number, done.path, done.size, done.digest


def commit_runs(executor: Executor, folder: Path, texts: list[str], first: int = 0) -> list[Any]:
    """Commit one run per text; return them as in `Reduce`."""
    found = []
    for task, text in enumerate(texts, first):
        path = folder / f"input-{task}"
        path.write_text(text)
        executor.scan(map_task(path, task))
        found.append(commit_run(executor, task + 1))
    return found


def reduce_to_text(executor: Executor, found: list[Any], partition: int = 0) -> str:
    report = executor.reduce(m.Reduce(900 + partition, partition, tuple(found)))
    assert os.path.getsize(report.path) == report.size
    with open(report.path, encoding="utf-8", errors="surrogateescape") as file:
        return file.read()


# --- commits -------------------------------------------------------------------------------------


def test_each_report_has_only_the_counters_of_its_own_tasks(tmp_path: Path) -> None:
    class Counting(Echo):
        def map(self, document: str, record: str) -> Iterator[tuple[str, str]]:
            self.increment("records")
            return super().map(document, record)

        def reduce(self, key: str, values: Any) -> Iterator[tuple[str, str]]:
            self.increment("keys")
            return super().reduce(key, values)

    counting = make_executor(make_config(tmp_path, partitions=1), new_page(), Counting())
    runs = commit_runs(counting, tmp_path, ["a\nb\n"])
    counting.scan(map_task(tmp_path / "input-0", 1))
    counting.abandon()
    counting.scan(map_task(tmp_path / "input-0", 2))
    assert counting.reduce(m.Reduce(9, 0, tuple(runs))).job_counters == (("keys", 2),)
    assert counting.commit().job_counters == (("records", 2),)


def test_commit_cost_has_a_minimum(words: Executor, tmp_path: Path) -> None:
    """With a cost by keys only, reading the same few words again would commit every millisecond."""
    commit_runs(words, tmp_path, ["a b c"])
    path = tmp_path / "input-0"
    words.scan(map_task(path, 1))
    words._uncommitted_ns = executor.COMMIT_COST_FACTOR * executor.COMMIT_COST_MIN_NS - 1
    assert not words.should_commit()
    words._uncommitted_ns += 2
    assert words.should_commit()


# --- merging runs --------------------------------------------------------------------------------

MANY_RUNS = """
import resource, sys
from pathlib import Path
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
sys.path[:0] = sys.argv[2:]
import test_executor as t
folder = Path(sys.argv[1])
for name in ("words", "echo"):
    (folder / (name + ".d")).mkdir()
    given = t.make_config(folder / (name + ".d"), partitions=1 + (name == "words"))
    if name == "words":
        executor = t.make_executor(given, t.new_page())
    else:
        executor = t.python_executor.PythonExecutor(given, t.Echo(), t.new_page())
    found = t.commit_runs(executor, folder, [f"a {'b' * (n % 7 + 1)}\\n" for n in range(300)])
    text = "".join(t.reduce_to_text(executor, found, p) for p in range(executor.config.partitions))
    (folder / name).write_text(text)
"""


def test_reduce_with_more_runs_than_descriptors(tmp_path: Path) -> None:
    paths = [str(Path(__file__).parent), *sys.path]
    ran = run([sys.executable, "-c", MANY_RUNS, str(tmp_path), *paths])
    assert ran.code == 0, ran.err
    texts = [f"a {'b' * (n % 7 + 1)}" for n in range(300)]
    counts = Counter(word for text in texts for word in text.split())
    assert sorted((tmp_path / "words").read_text().splitlines()) == [
        f"{word} {count}" for word, count in sorted(counts.items())
    ]
    expected = [f"a input-{n}:{text}" for n, text in enumerate(texts)]
    assert (tmp_path / "echo").read_text().splitlines() == expected
    for name in ("words", "echo"):
        left = os.listdir(tmp_path / f"{name}.d" / "scratch")
        assert all(entry.startswith("run-") for entry in left)


@pytest.mark.parametrize("at_once", [2, 3, 64])
@pytest.mark.parametrize("fan_in", [2, 64])
def test_values_keep_input_order_when_runs_are_merged_in_groups(
    echo: python_executor.PythonExecutor,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    at_once: int,
    fan_in: int,
) -> None:
    """Each run has two distant splits, so the runs interleave."""
    monkeypatch.setattr(shuffle_reader, "open_runs_max", lambda: at_once)
    monkeypatch.setattr(external_merge, "fan_in", lambda memory: fan_in)
    found = []
    for n in range(6):
        for task in (n, 11 - n):
            path = tmp_path / f"input-{task:02}"
            path.write_text(f"x{task}\n")
            echo.scan(map_task(path, task))
        found.append(commit_run(echo, n + 1))
    before = len(os.listdir("/dev/fd"))
    lines = reduce_to_text(echo, found).splitlines()
    assert lines == [f"x input-{task:02}:x{task}" for task in range(12)]
    assert len(os.listdir("/dev/fd")) == before


@pytest.mark.parametrize("at_once", [2, 64])
@pytest.mark.parametrize("harm", ["unlinked", "a block", "the index"])
def test_damaged_run_is_named(
    words: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at_once: int, harm: str
) -> None:
    """The run is named even if its index was read and cached before the damage."""
    monkeypatch.setattr(shuffle_reader, "open_runs_max", lambda: at_once)
    found = commit_runs(words, tmp_path, ["A b cc D e ff"] * 5)
    assert reduce_to_text(words, found, 0)
    if harm == "the index":
        words = make_executor(words.config, new_page())
    path = Path(found[3][1])
    data = bytearray(path.read_bytes())
    data[-30 if harm == "the index" else data.rindex(b"ENBL") + 50] ^= 1
    path.unlink()
    if harm != "unlinked":
        path.write_bytes(data)
    with pytest.raises(AttemptFailed) as caught:
        reduce_to_text(words, found, 1)
    assert (caught.value.reason, caught.value.run) == ("run", 4)
    assert str(path) in caught.value.text
    assert not list((tmp_path / "parts").glob("part-1-*"))


def test_damaged_intermediate_merge_names_no_run(
    words: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shuffle_reader, "open_runs_max", lambda: 2)
    found = commit_runs(words, tmp_path, ["a b c d e f"] * 5)
    merged = words.merge_to_section

    def damaging(segments: Any, out: int, offset: int, **rest: Any) -> tuple[int, int, int]:
        segment = merged(segments, out, offset, **rest)
        os.pwrite(out, b"?", segment[0] + 50)
        return segment

    monkeypatch.setattr(words, "merge_to_section", damaging)
    with pytest.raises(AttemptFailed, match="intermediate merge") as caught:
        reduce_to_text(words, found)
    assert (caught.value.reason, caught.value.run) == ("run", m.NO_RUN)


def test_run_indexes_are_cached_until_the_run_is_dropped(
    words: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[str] = []
    really = shuffle_reader.open_run
    monkeypatch.setattr(
        shuffle_reader, "open_run", lambda path, **rest: read.append(path) or really(path, **rest)
    )
    found = commit_runs(words, tmp_path, ["a b c", "d e f"])
    for partition in (0, 1):
        reduce_to_text(words, found, partition)
    assert read == [run[1] for run in found]
    again = commit_runs(words, tmp_path, ["g"], first=2)
    words.reduce(m.Reduce(902, 1, (found[0], again[0])))
    assert [run[0] for run in words.shuffle_reader._index_cache] == [1, 3]
    one_index = 2 * 8  # one section with two partitions
    monkeypatch.setattr(shuffle_reader, "INDEX_CACHE_BYTES", one_index)
    words = make_executor(words.config, new_page())
    words.reduce(m.Reduce(903, 1, (*found, *again)))
    assert [run[0] for run in words.shuffle_reader._index_cache] == [1]


def test_open_runs_max_follows_the_descriptor_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {"soft": 100, "hard": 5000}
    monkeypatch.setattr(resource, "getrlimit", lambda which: (limits["soft"], limits["hard"]))
    monkeypatch.setattr(resource, "setrlimit", lambda which, new: limits.update(soft=new[0]))
    assert shuffle_reader.open_runs_max() == 100 - shuffle_reader.DESCRIPTORS_RESERVED
    assert raise_descriptor_limit() == 5000
    assert limits["soft"] == 5000
    assert shuffle_reader.open_runs_max() == shuffle_reader.RUNS_OPEN_MAX
    limits["soft"] = resource.RLIM_INFINITY
    assert shuffle_reader.open_runs_max() == shuffle_reader.RUNS_OPEN_MAX
    limits["soft"] = 10
    assert shuffle_reader.open_runs_max() == 2


# --- values ------------------------------------------------------------------------------------


class Repeats(Echo):
    """A `reduce` that uses `values` in ways that an iterator would not support."""

    way = ""

    def reduce(self, key: str, values: Any) -> Iterator[tuple[str, Any]]:
        if self.way == "twice":
            yield key, sum(1 for _ in values)
            yield key, max(values)
        elif self.way == "nested":
            yield key, sum(a < b for a in values[:3] for b in values)
            yield key, sum(a == b for a, b in zip(values, values, strict=True))
        elif self.way == "len first":
            yield key, len(values)
            yield from ((key, value) for value in values)
        else:
            yield key, values

    def line(self, key: str, value: Any) -> str:
        return json.dumps([key, value])


@pytest.mark.parametrize("way", ["twice", "nested", "len first", "yield values"])
def test_output_does_not_depend_on_memory(tmp_path: Path, way: str) -> None:
    """With 1 MB, one of the groups does not fit into memory and is read again from the runs."""
    job = Repeats()
    job.way = way
    texts = [
        f"a{run}\n" + "".join(f"b{n * 7 % 10_000:050}\n" for n in range(9000)) for run in "xyz"
    ]
    outputs = []
    for memory in (1 << 20, 512 << 20):
        folder = tmp_path / str(memory)
        folder.mkdir()
        executor = executor_for(job, folder, memory=memory)
        outputs.append(reduce_to_text(executor, commit_runs(executor, tmp_path, texts)))
    assert outputs[0] == outputs[1]
    assert outputs[0].count("b") > 1


def test_damage_caught_by_the_job_still_names_its_run(tmp_path: Path) -> None:
    """The damage is found while values are read again, and the job's own code catches the
    exception."""

    class Careless(Echo):
        def reduce(self, key: str, values: Any) -> Iterator[tuple[str, Any]]:
            first = sum(1 for _ in values)
            with open(found[1][1], "r+b") as run:
                run.seek(100_000)
                run.write(b"???")
            try:
                yield key, first == sum(1 for _ in values)
            except Exception:
                yield key, "fine"

    executor = executor_for(Careless(), tmp_path, memory=1 << 20)
    lines = "".join(f"b{number:050}\n" for number in range(4000))
    found = commit_runs(executor, tmp_path, [lines, lines])
    with pytest.raises(AttemptFailed) as caught:
        reduce_to_text(executor, found)
    assert (caught.value.reason, caught.value.run) == ("run", 2)
    assert found[1][1] in caught.value.text


# --- outputs -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["words", "echo"])
def test_output_file_mode_follows_umask(
    name: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    executor = request.getfixturevalue(name)
    found = commit_runs(executor, tmp_path, ["a b"])
    before = os.umask(0o027)
    try:
        report = executor.reduce(m.Reduce(900, 0, tuple(found)))
    finally:
        os.umask(before)
    assert os.stat(report.path).st_mode & 0o777 == 0o640


class Many(Echo):
    """One key with a large output, by lines or by bytes."""

    length = 0

    def reduce(self, key: str, values: Any) -> Iterator[tuple[str, str]]:
        for number in range(2000 if self.length else 20000):
            self.written.append(os.path.getsize(self.part()))
            yield key, f"{number}" + "é" * self.length

    def part(self) -> Path:
        return next(self.parts.iterdir())


@pytest.mark.parametrize(("length", "held"), [(0, 100_000), (10_000, 3 << 20)])
def test_large_output_of_one_key_is_written_in_batches(
    tmp_path: Path, length: int, held: int
) -> None:
    job = Many()
    job.length, job.written, job.parts = length, [], tmp_path / "parts"
    executor = executor_for(job, tmp_path)
    report = executor.reduce(m.Reduce(900, 0, tuple(commit_runs(executor, tmp_path, ["x"]))))
    assert report.total == len(job.written)
    assert max(b - a for a, b in zip(job.written, job.written[1:], strict=False)) < held
    assert report.size - job.written[-1] < held
    lines = Path(report.path).read_text().splitlines()
    assert lines == [f"x {n}" + "é" * length for n in range(len(lines))]


def test_full_disk_fails_the_attempt_with_reason_space(
    echo: python_executor.PythonExecutor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = commit_runs(echo, tmp_path, ["x\n" * 5000])

    def full(fd: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("engine.mapreduce.execution.row_writer.write_all", full)
    with pytest.raises(AttemptFailed, match="no space left") as caught:
        reduce_to_text(echo, found)
    assert caught.value.reason == "space"


# --- errors in the job's code --------------------------------------------------------------------


class Exits(Echo):
    where = "map"

    def map(self, document: str, record: str) -> Iterator[tuple[str, str]]:
        if self.where == "map":
            sys.exit(3)
        yield record, record

    def reduce(self, key: str, values: Any) -> Iterator[tuple[str, str]]:
        if self.where == "reduce":
            sys.exit("enough")
        yield key, ""

    def line(self, key: str, value: str) -> str:
        sys.exit()


@pytest.mark.parametrize("where", ["map", "reduce", "line"])
def test_sys_exit_in_a_job_fails_the_attempt_not_the_worker(tmp_path: Path, where: str) -> None:
    job = Exits()
    job.where = where
    executor = executor_for(job, tmp_path)
    sent: list[Any] = []
    worker = TaskRunner(executor, sent.append)
    path = tmp_path / "in"
    path.write_text("one\n")
    worker.handle(map_task(path, 0))
    worker.handle(m.Commit(1))
    if where != "map":
        done = sent.pop()
        worker.handle(m.Reduce(2, 0, ((1, done.path, done.size, done.digest),)))
    failed = sent[-1]
    assert isinstance(failed, m.Failed)
    assert failed.reason == "user"
    assert "SystemExit" in failed.text


class Faulty(Echo):
    """A job with one wrong method."""

    def __init__(self, method: str, function: Any) -> None:
        super().__init__()
        setattr(self, method, function)


def other_key(key: str, values: Any) -> Iterator[tuple[str, int]]:
    yield "z", 1


def yield_pair_then_key(key: str, values: Any) -> Iterator[Any]:
    yield key, 1
    yield key


MISTAKES: list[tuple[str, Any, str]] = [
    ("map", lambda document, record: None, "it returned None"),
    ("map", lambda document, record: (record, 1), "it returned ('x', 1)"),
    ("map", lambda document: [], "takes 1 positional argument but 2"),
    ("combine", lambda key, values: len(values), "it returned 2"),
    ("combine", lambda key, values: None, "it returned None"),
    ("combine", other_key, "another key, 'z'"),
    ("combine", lambda key, values: 1 // 0, "ZeroDivisionError"),
    ("partition", lambda key, partitions: "x", "it returned 'x'"),
    ("partition", lambda key, partitions: 7, "return an int from 0 to 0"),
    ("partition", lambda key, partitions: open("/nowhere"), "FileNotFoundError"),
    ("reduce", lambda key, values: None, "it returned None"),
    ("reduce", lambda key, values: (key, 1), "it returned ('x', 1)"),
    ("reduce", lambda key, values: 7, "it returned 7"),
    ("reduce", lambda key, values: ["ab"], "it yielded 'ab'"),
    ("reduce", lambda key, values: [7], "it yielded 7"),
    ("reduce", lambda key, values: [(key, 1, 2)], "it yielded ('x', 1, 2)"),
    ("reduce", yield_pair_then_key, "it yielded 'x'"),
    ("line", lambda key, value: None, "it returned None"),
    ("line", lambda key, value: b"x", "it returned b'x'"),
    ("line", lambda key, value: key + 1, "TypeError: can only concatenate"),
    ("line", lambda key, value: "\ud800", "lone surrogate"),
]


@pytest.mark.parametrize(("method", "function", "problem"), MISTAKES)
def test_job_error_names_line_method_and_cause(
    tmp_path: Path, method: str, function: Any, problem: str
) -> None:
    """One sentence; a traceback only if the job's code raised, without the engine's frames."""
    executor = executor_for(Faulty(method, function), tmp_path)
    with pytest.raises(AttemptFailed) as caught:
        reduce_to_text(executor, commit_runs(executor, tmp_path, ["x\nx\n"]))
    text, detail = caught.value.text, caught.value.detail
    assert caught.value.reason == "user"
    assert problem in text
    assert "\n" not in text
    if "surrogate" in problem:
        return
    line = (
        function.__code__.co_firstlineno
        + 2 * (function is yield_pair_then_key)
        + (function is other_key)
    )
    assert f"test_executor.py, line {line}, in {method}, for " in text
    assert ("'x'" if method != "map" else "byte 0 of") in text
    raised = "Error" in problem
    assert detail.startswith("Traceback") == raised
    assert detail.count("File ") == raised


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"map": Job.map}, "it has no map; write `def map(self, document, record)`"),
        ({"keys": "int"}, 'keys must be one of "text", "bytes", "integer", "tuple"'),
        ({"combine": 5}, "combine must be a method, `def combine(self, key, values)`, not 5"),
        ({"split_bytes": "1M"}, "split_bytes must be a number, not '1M'"),
    ],
)
def test_an_incomplete_job_is_refused(tmp_path: Path, change: Any, problem: str) -> None:
    job = type("Partial", (Echo,), change)
    with pytest.raises(UsageError, match=re.escape(problem)):
        python_executor.PythonExecutor(make_config(tmp_path), job(), new_page())


class HalfBad(Echo):
    """Fails for the key "b", after more lines than are written at once."""

    def reduce(self, key: str, values: Any) -> Iterator[tuple[str, str]]:
        for number in range(5000):
            yield key, str(number)
        if key == "b":
            raise KeyError("bad")


def test_a_key_that_fails_is_skipped_with_all_its_lines(tmp_path: Path) -> None:
    executor = executor_for(HalfBad(), tmp_path, skip_bad=1)
    found = commit_runs(executor, tmp_path, ["a\nb\nc\nd\n"])
    report = executor.reduce(m.Reduce(900, 0, tuple(found), (3,)))
    lines = [f"{key} {n}" for key in "ac" for n in range(5000)]
    data = Path(report.path).read_bytes()
    assert data.decode().splitlines() == lines
    assert (report.size, report.digest) == (len(data), crc32c(data))
    assert (report.keys, report.total, report.skipped) == (2, len(lines), 2)
    assert report.samples[0] == "key 'b': reduce: KeyError: 'bad'"
    assert report.samples[1].startswith("key 'd': ")


def test_more_bad_keys_than_allowed_fail_the_attempt(tmp_path: Path) -> None:
    job = Faulty("reduce", lambda key, values: None)
    executor = executor_for(job, tmp_path, skip_bad=1)
    with pytest.raises(AttemptFailed, match="for key 'b': it returned None"):
        reduce_to_text(executor, commit_runs(executor, tmp_path, ["a\nb\n"]))


def test_a_record_that_exits_can_be_skipped(tmp_path: Path) -> None:
    executor = executor_for(Exits(), tmp_path, skip_bad=1)
    path = tmp_path / "in"
    path.write_text("one\n")
    executor.scan(map_task(path, 0))
    done = executor.commit()
    assert done is not None
    assert "SystemExit: 3" in done.samples[0]


@pytest.mark.skipif(sys.platform != "linux", reason="names of files are any bytes on Linux")
def test_a_document_whose_name_is_not_utf8(
    echo: python_executor.PythonExecutor, tmp_path: Path
) -> None:
    path = tmp_path / os.fsdecode(b"caf\xe9.txt")
    path.write_text("x\n")
    echo.scan(map_task(path, 0))
    assert reduce_to_text(echo, [commit_run(echo, 1)]) == "x caf\\xe9.txt:x\n"


@pytest.mark.parametrize("records", ["lines", "files"])
def test_progress_page_is_updated_while_reading(tmp_path: Path, records: str) -> None:
    job, page = Echo(), RecordingPage()
    job.records = records  # type: ignore[misc]
    path = tmp_path / "in"
    path.write_text("x\n" * (5 << 19))
    executor = python_executor.PythonExecutor(
        make_config(tmp_path, partitions=1),
        job,
        page,  # type: ignore[arg-type]
    )
    executor._map_records = lambda *rest: None  # type: ignore[method-assign]
    executor.scan(map_task(path, 0))
    reading = [move for move in page.moves if move[progress.PHASE] == progress.READING]
    assert len(reading) >= 5
    beats = [move[progress.UPDATES] for move in page.moves]
    assert beats == list(range(1, len(beats) + 1))


# --- the inline environment ----------------------------------------------------------------------


class NoJournal:
    def append(self, records: Any) -> None: ...

    def sync(self) -> None: ...


@pytest.fixture
def no_commit_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker commits by itself after a slow split, and a busy computer makes any split slow."""
    monkeypatch.setattr(Executor, "should_commit", lambda self: False)


def make_environment(*orders: Any) -> inline_environment.InlineEnvironment:
    plan = SimpleNamespace(job=None)  # it is loaded by its name in `JobConfig`
    world = inline_environment.InlineEnvironment(plan, NoJournal(), None)
    world.send(Send(Link("worker", 3), order) for order in orders)
    return world


@pytest.mark.usefixtures("no_commit_by_time")
def test_inline_report_is_preceded_by_progress(tmp_path: Path) -> None:
    """Otherwise the scheduler would assume that its only worker hangs."""
    path = tmp_path / "in"
    path.write_text("a b c")
    world = make_environment(
        make_config(tmp_path), map_task(path, 0, 5), map_task(path, 1, 6), m.Commit(6)
    )
    events = [event for _ in range(4) for event in world.poll(100, 100)]
    assert [type(event) for event in events] == [ProgressChanged, Received] * 3
    first, _, second, scanned, last, done = events
    assert [e.process for e in (first, second, last)] == [3, 3, 3]
    assert [e.position[progress.ATTEMPT] for e in (first, second, last)] == [5, 6, 6]
    beats = [e.position[progress.UPDATES] for e in (first, second, last)]
    assert beats == sorted(set(beats))
    assert isinstance(scanned.message, m.Scanned)
    assert done.message.attempts == (5, 6)


@pytest.mark.parametrize("end", ["Configure", "Stop"])
@pytest.mark.usefixtures("no_commit_by_time")
def test_replaced_inline_worker_deletes_its_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(
        inline_environment,
        "make_executor",
        lambda given, page, _: python_executor.PythonExecutor(given, Echo(), page),
    )
    path = tmp_path / "in"
    path.write_text("a\n")
    given = make_config(tmp_path, partitions=1)
    after = given if end == "Configure" else m.Stop("done")
    world = make_environment(given, map_task(path, 0), map_task(path, 9), after)
    for _ in range(3):
        world.poll(100, 100)
    assert len(os.listdir(given.scratch)) == 1
    world.poll(100, 100)
    assert os.listdir(given.scratch) == []
    world.start(WorldJob(1, m.Spawn(3)))


# --- the worker process --------------------------------------------------------------------------


class FakeDialer:
    """Records the messages that a worker sends."""

    def __init__(self, *incoming: Any) -> None:
        self.incoming = list(incoming)
        self.sent: list[Any] = []
        self.connect_timeout: float | None = -1.0

    def __enter__(self) -> FakeDialer:
        return self

    def __exit__(self, *error: object) -> None: ...

    def connect(self, seconds: float | None) -> None:
        self.connect_timeout = seconds

    def send(self, value: Any) -> None:
        self.sent.append(value)

    def receive(self) -> Any:
        return self.incoming.pop(0)


@pytest.mark.parametrize("pipe", [None, 5])
def test_a_supervised_worker_waits_for_its_coordinator(
    monkeypatch: pytest.MonkeyPatch, pipe: int | None
) -> None:
    """A supervised worker waits until the pipe to its parent closes; a joined one has a timeout."""
    line = FakeDialer(m.Stop("done"))
    made: dict[str, Any] = {}
    monkeypatch.setattr(worker, "Dialer", lambda address, **rest: made.update(rest) or line)
    monkeypatch.setattr(worker, "parent_pipe", lambda: pipe)
    worker.main(0, "ipc://x", (None, 1))
    assert made["watched_fds"] == (() if pipe is None else (pipe,))
    assert line.connect_timeout == (worker.CONNECT_SECONDS if pipe is None else None)
    line.incoming = [m.Stop("done")]
    monkeypatch.setattr(worker, "set_title", lambda title: None)
    worker.join("ipc://x")
    assert line.connect_timeout == worker.CONNECT_SECONDS


class InformedDialer(Dialer):
    """A connection that has already noticed its end when the worker sends its report."""

    def send(self, value: Any) -> None:
        while isinstance(value, m.Scanned) and self._down_since is None:
            self._wait(0, None)
        super().send(value)


@pytest.mark.parametrize("dialer", [Dialer, InformedDialer])
def test_report_after_the_end_of_the_job_is_no_error(
    dialer: type[Dialer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The job and its coordinator end while a worker repeats a task of another one."""
    over = threading.Event()
    slow = SimpleNamespace(
        job=SimpleNamespace(native=True), scan=lambda order: over.wait(), abandon=lambda: None
    )
    slow.tear_down = lambda: None
    monkeypatch.setattr(worker_start, "start_worker", lambda *arguments: slow)
    monkeypatch.setattr(worker, "Dialer", partial(dialer, reconnect_timeout=0.1))
    monkeypatch.setattr(worker, "set_title", lambda title: None)
    pages = str(tmp_path / "pages")
    ProgressPages.create(pages, 1)
    config = m.JobConfig(7, "", (), 1, 1 << 20, "", "", pages, 0, 0, "", release=__version__)
    with Listener(f"ipc://{tmp_path}/join") as listener, ThreadPoolExecutor(1) as thread:
        joined = thread.submit(worker.join, listener.address)
        eventually(lambda: any(isinstance(e, Received) for e in listener.poll(10, 1 << 20)))
        for message in (config, m.Map(1, 0, "", 0, 0, (0, 0, 0), ()), m.Stop("done")):
            listener.send(listener.links[0], message)
        listener.close(linger_ms=10_000)
        over.set()
        joined.result()


SERVE = """
import gc, json, os, sys
from engine import __version__
from engine.mapreduce import messages as m, progress
from engine.mapreduce.execution import worker
from engine.runtime.workers.progress_pages import ProgressPages
app, pages, folder = sys.argv[1:]
ProgressPages.create(pages, 1)
frozen_at_start = gc.get_freeze_count()  # Python 3.12 starts with some
given = m.JobConfig(7, app, (), 1, 1 << 20, folder, folder, pages, 0, 0, "", release=__version__)
class FakeDialer:
    incoming = [given]
    def connect(self, seconds): pass
    def send(self, value): pass
    def receive(self):
        if self.incoming:
            return self.incoming.pop()
        phase = ProgressPages.attach(pages).read(0)[progress.PHASE]
        has_frozen = gc.get_freeze_count() > frozen_at_start
        print(json.dumps([gc.isenabled(), gc.get_threshold(), has_frozen, phase]))
        return m.Stop("done")
worker._serve(FakeDialer(), None)
"""

SLOW_JOB = """
from engine.mapreduce import Job, progress
from engine.runtime.workers.progress_pages import ProgressPages
page = ProgressPages.attach({pages!r}).slot(0)
before = page[progress.HEARTBEAT]
while page[progress.HEARTBEAT] < before + 2:
    pass
assert page[progress.RECORD] == 0
class Slow(Job):
    def map(self, document, record):
        yield record, 1
    def reduce(self, key, values):
        yield key, 1
"""


@pytest.mark.parametrize("native", [True, False])
def test_worker_heartbeats_during_import_and_tunes_gc(tmp_path: Path, native: bool) -> None:
    """The garbage collector is only enabled for Python jobs."""
    pages, job = str(tmp_path / "pages"), tmp_path / "job.py"
    job.write_text(SLOW_JOB.format(pages=pages))
    root = Path(__file__).resolve().parents[3]
    app = "wordcount" if native else str(job)
    ran = run([sys.executable, "-c", SERVE, app, pages, str(tmp_path)], cwd=root)
    assert ran.code == 0, ran.err
    untouched = f"[false, {list(gc.get_threshold())}, false, 0]"  # Python's defaults
    expected = untouched if native else "[true, [50000, 10, 50], true, 0]"
    assert ran.out.strip() == expected


def test_unknown_task_message_is_refused(words: Executor) -> None:
    with pytest.raises(ConnectionFailed, match="other version"):
        TaskRunner(words, print).run_task(m.Stop("x"))
