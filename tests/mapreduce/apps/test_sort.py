"""The built-in sort: whole jobs against `sorted` and GNU sort, and its executor under faults."""

import gzip
import os
import random
import subprocess
from pathlib import Path

import pytest

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Pipeline, client, progress, run
from engine.mapreduce import messages as m
from engine.mapreduce.apps.sort import Sort
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.execution.executor import AttemptFailed
from engine.mapreduce.execution.task_runner import make_executor
from engine.mapreduce.inputs.input_files import file_identity
from engine.storage.external_merge import fan_in

MEMORY = 1 << 20


class SortInPython(Sort):
    native = ""


def random_lines(count, seed=1):
    rng = random.Random(seed)
    return [f"{rng.getrandbits(rng.randrange(8, 300)):x}é".encode() for _ in range(count)]


def text_of(lines):
    return b"".join(line + b"\n" for line in lines)


def sort_files(folder, *contents, reducers=3, on="inline", **more):
    """Run the job. Returns its summary and its output files."""
    paths = [folder / f"input-{number}" for number in range(len(contents))]
    for path, data in zip(paths, contents, strict=True):
        path.write_bytes(data)
    out = folder / "out"
    inputs = tuple(map(str, paths))
    summary = client.run(
        client.Request("sort", inputs, str(out), reducers=reducers, on=on, force=True, **more)
    )
    return summary, [(out / f"mr-out-{number}").read_bytes() for number in range(reducers)]


def test_kernel_and_functions_write_the_same_files(tmp_path):
    lines = random_lines(5000)
    summary, parts = sort_files(tmp_path, text_of(lines[:4000]), text_of(lines[4000:]))
    assert b"".join(parts) == text_of(sorted(lines))
    assert (summary.words, summary.distinct) == (len(lines), len(set(lines)))
    assert min(part.count(b"\n") for part in parts) > 1000
    assert summary.notes["native"]
    run(SortInPython, sorted(tmp_path.glob("input-*")), out=tmp_path / "python", reducers=3)
    assert [(tmp_path / f"python/mr-out-{number}").read_bytes() for number in range(3)] == parts


def test_no_byte_of_a_line_is_changed(tmp_path):
    texts = (b"\xef\xbb\xbfpear\r\nna\xefve\n\npear\nfig\r\nlast", b"", b"fig\r\n\xff\n\n")
    summary, parts = sort_files(tmp_path, *texts)
    assert b"".join(parts) == b"\n\nfig\r\nfig\r\nlast\nna\xefve\npear\n\xef\xbb\xbfpear\r\n\xff\n"
    assert not summary.warnings
    command = ["sort", *tmp_path.glob("input-*")]
    assert b"".join(parts) == subprocess.check_output(command, env=os.environ | {"LC_ALL": "C"})


def test_compressed_and_utf16_inputs_are_decoded(tmp_path):
    _, parts = sort_files(tmp_path, gzip.compress(b"d\nb\n"), "é\na\n".encode("utf-16"))
    assert b"".join(parts) == "a\nb\nd\né\n".encode()


def test_binary_records_on_workers_with_a_merge_in_several_passes(tmp_path):
    data = random.Random(1).randbytes(3_000_000)
    options = (("record_bytes", "100"),)
    summary, parts = sort_files(
        tmp_path, data, data[:1000], on="local", workers=2, memory=MEMORY, options=options
    )
    both = data + data[:1000]
    same = b"".join(parts) == b"".join(
        sorted(both[at : at + 100] for at in range(0, len(both), 100))
    )
    assert same
    assert (summary.words, summary.distinct) == (30_010, 30_000)
    assert summary.notes["runs"] > fan_in(MEMORY) ** 2
    assert max(map(len, parts)) < 1_200_000


def test_records_as_python_objects(tmp_path):
    path = tmp_path / "input"
    path.write_bytes(b"b\r\n\xff\nb\r\na")
    assert list(run("sort", path)) == [("a", None), ("b\r", None), ("b\r", None), (b"\xff", None)]
    records = [key for key, _ in run("sort", path, options={"record_bytes": 3})]
    assert records == [b"\r\na", b"b\r\n", b"\xff\nb"]


def test_bad_options_and_inputs_are_refused(tmp_path):
    with pytest.raises(UsageError, match="a size, or 0 for lines"):
        sort_files(tmp_path, b"abc", options=(("record_bytes", "-1"),))
    with pytest.raises(UsageError, match="not a multiple of the 2 bytes"):
        sort_files(tmp_path, b"abc", options=(("record_bytes", "2"),))

    class SortedCounts(Pipeline):
        steps = (WordCount, Sort)

    with pytest.raises((UsageError, JobFailed), match="not pairs; to sort by other keys"):
        run(SortedCounts, tmp_path / "input-0", on="inline")


# --- the executor --------------------------------------------------------------------------------


def new_executor(folder, app="sort", memory=MEMORY):
    config = m.JobConfig(7, app, (), 1, memory, str(folder), str(folder), "", 0, 0, "")
    return make_executor(config, memoryview(bytearray(8 * progress.PAGE_WORDS)).cast("Q"))


def scan(executor, task, data):
    path = Path(executor.config.scratch, f"input-{task}")
    path.write_bytes(data)
    executor.scan(m.Map(task + 1, task, str(path), 0, len(data), file_identity(str(path)), ()))


def reduce(executor, *runs):
    files = tuple((number, one.path, one.size, one.digest) for number, one in enumerate(runs))
    path = Path(executor.reduce(m.Reduce(100, 0, files, ())).path)
    data = path.read_bytes()
    path.unlink()
    return data


def test_table_is_committed_before_it_would_spill(tmp_path, monkeypatch):
    monkeypatch.setattr("engine.mapreduce.execution.executor.monotonic_ns", lambda: 0)
    executor, due = new_executor(tmp_path), []
    for task in range(3):
        scan(executor, task, b"x" * 150_000 + b"\n")
        due.append(executor.should_commit())
    assert due == [False, False, True]
    assert executor.commit().counters[:2] == (450_003, 3)
    assert not executor.should_commit()
    assert executor.page[progress.BYTES] == 450_003


def test_abandoned_splits_leave_nothing(tmp_path):
    executor = new_executor(tmp_path)
    scan(executor, 0, text_of(random_lines(20_000)))
    assert list(tmp_path.glob("run-*"))
    executor.abandon()
    assert not list(tmp_path.glob("run-*"))
    scan(executor, 1, b"b\na\n")
    assert reduce(executor, executor.commit()) == b"a\nb\n"


@pytest.mark.parametrize(("app", "output"), [("sort", b"a\nb\n"), ("wordcount", b"a 1\nb 1\n")])
def test_reduce_keeps_uncommitted_splits(tmp_path, monkeypatch, app, output):
    monkeypatch.setattr("engine.mapreduce.execution.native_executor.RELEASE_BYTES", 0)
    executor = new_executor(tmp_path, app, 8 << 20)
    scan(executor, 0, b"b\n")
    first = executor.commit()
    scan(executor, 1, b"a\n")
    reduce(executor, first)
    assert reduce(executor, first, executor.commit()) == output


@pytest.mark.parametrize("memory", [MEMORY, 8 << 20], ids=["in a pass", "in the last merge"])
def test_damaged_run_is_named(tmp_path, memory):
    executor, runs = new_executor(tmp_path, memory=memory), []
    for task in range(4):
        scan(executor, task, text_of(random_lines(50, task)))
        runs.append(executor.commit())
    with open(runs[1].path, "r+b") as file:
        file.seek(500)
        file.write(b"\xff")
    with pytest.raises(AttemptFailed, match="checksum") as failure:
        reduce(executor, *runs)
    assert (failure.value.reason, failure.value.run) == ("run", 1)
    assert not list(tmp_path.glob("part-*"))


def test_line_over_the_limit_is_named(tmp_path):
    path = tmp_path / "input"
    path.write_bytes(b"short\n")
    os.truncate(path, 65 << 20)
    task = m.Map(1, 0, str(path), 0, 100, file_identity(str(path)), ())
    with pytest.raises(AttemptFailed, match="input: the line at byte 6 is longer than 64 MiB"):
        new_executor(tmp_path).scan(task)
