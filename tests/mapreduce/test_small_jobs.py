"""Fixed costs of a job, as counts: where it runs, which modules it imports, how often it syncs."""

import errno
import gzip
import itertools
import json
import os
import sys
from pathlib import Path

import msgpack
import pytest
import support
from mapreduce.orders import files_of

import engine
import engine_cmd.main
from engine.mapreduce import client, runners, small_word_count
from engine.mapreduce.environments import job_environment
from engine.mapreduce.inputs.splits import SMALL_INPUT_BYTES
from engine.mapreduce.outputs import output_committer
from engine.runtime.system import usable_cores
from engine.storage.journal import Journal

LIST_MODULES = """
import os, sys
sys.path += {paths!r}
before = set(sys.modules)
from engine_cmd.main import main
assert main(sys.argv[1:]) == 0
print(*set(sys.modules) - before)
"""
SLOW = {"argparse", "json", "psutil", "random", "re", "shutil", "threading", "typing", "zmq"}
OWN_MODULES_MAX = 50
"""Each module adds about 0.3 ms to the start."""


@pytest.fixture
def texts(tmp_path):
    folder = tmp_path / "texts"
    folder.mkdir()
    for number in range(3):
        (folder / f"{number}.txt").write_text("to be or not to be, naïve Ω\n" * (number + 1))
    return folder


def count_words(texts, out, *flags):
    ran = support.engine("mr", "run", "wordcount", str(texts), "--out", str(out), "--json", *flags)
    assert ran.code == 0, ran.out + ran.err
    return json.loads(ran.out), files_of(out)


def imported_by(folder, *arguments):
    """Return the modules that a command imports, without those of `site` and its `.pth` files."""
    packages = folder / "packages"
    packages.mkdir()
    for module in (engine, engine_cmd.main, msgpack):
        (packages / module.__name__.partition(".")[0]).symlink_to(Path(module.__file__).parent)
    code = LIST_MODULES.format(paths=[str(packages)])
    ran = support.run([sys.executable, "-S", "-c", code, *map(str, arguments)], cwd=folder)
    assert ran.code == 0, ran.err
    return set(ran.out.splitlines()[-1].split())


@pytest.mark.parametrize("flags", [(), ("--json", "--fold-case", "--reducers=3")], ids=" ".join)
def test_small_word_count_imports_no_slow_module(texts, tmp_path, flags):
    modules = imported_by(tmp_path, "mr", "run", "wordcount", texts, "--out", "out", *flags)
    assert not modules & {*SLOW, "contextlib", "enum", "msgpack"}
    own = {name for name in modules if name.startswith("engine")}
    assert "engine.kernels.words" in own
    assert len(own) <= OWN_MODULES_MAX, sorted(own)


def test_small_word_count_waits_for_the_disk_three_times(texts, tmp_path, monkeypatch):
    rounds = []

    def record(*paths):
        rounds.append([os.path.relpath(path, tmp_path) for path in paths])

    monkeypatch.setattr(output_committer, "sync_together", lambda paths: record(*paths))
    monkeypatch.setattr(output_committer, "sync_directory", record)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda fd: pytest.fail("another sync"), raising=False)
    client.run(client.Request("wordcount", (str(texts),), str(tmp_path / "out")))
    files = [f"out/.job/parts/part-{number}" for number in range(10)]
    first = [*files, "out/.job/parts/manifest.json", "out/.job", "out", "."]
    assert rounds == [first, ["out"], ["out"]]


def test_journal_is_not_synced_for_each_output(texts, tmp_path, monkeypatch):
    syncs = []
    monkeypatch.setattr(job_environment, "SYNC_INTERVAL_NS", 1 << 60)
    monkeypatch.setattr(Journal, "sync", lambda journal: syncs.append(journal))
    count_in_process(texts / "0.txt", tmp_path / "out", on="inline")
    assert len(syncs) == 4  # the plan, the run, and the start and the end of publishing


def count_in_process(texts, out, **fields):
    """Return the summary without its measurements, and the files."""
    summary = client.run(client.Request("wordcount", (str(texts),), str(out), **fields))
    summary.notes.update(memory_bytes=0, runs=0)  # these depend on the load of the machine
    return summary._replace(seconds=0, rss_max_bytes=0, output=""), files_of(out)


MANY_WORDS = " ".join(map("".join, itertools.product("abcdefghijklmnop", repeat=4))).encode()
CONTENTS = {
    "empty": b"",
    "no words": b"1 2 3",
    "marks": "nai\u0308ve \u0939\u093f\u0928\u094d\u0926\u0940 ÉCOLE école".encode(),
    "several splits": MANY_WORDS,
}
UNUSUAL = {
    "compressed": gzip.compress(MANY_WORDS),
    "UTF-16": "some words".encode("utf-16"),
}


@pytest.mark.parametrize(
    "options", [(), (("fold_case", "yes"), ("words", "letters"))], ids=["default", "options"]
)
@pytest.mark.parametrize("content", CONTENTS)
def test_result_is_that_of_the_scheduler(tmp_path, monkeypatch, content, options):
    text = tmp_path / "text"
    text.write_bytes(CONTENTS[content])
    expected = count_in_process(text, tmp_path / "inline", options=options, on="inline")
    monkeypatch.setattr(runners, "choose_runner", lambda *_, **__: pytest.fail("the scheduler ran"))
    assert count_in_process(text, tmp_path / "small", options=options) == expected


@pytest.mark.parametrize("obstacle", ["full table", "full disk", "lost part", *UNUSUAL])
def test_scheduler_takes_over_an_unusual_job(tmp_path, monkeypatch, obstacle):
    text = tmp_path / "text"
    text.write_bytes(UNUSUAL.get(obstacle, MANY_WORDS))
    expected = count_in_process(text, tmp_path / "inline", on="inline")
    write_parts = small_word_count._write_parts

    def write_and_fail(*arguments):
        parts = write_parts(*arguments)
        if obstacle == "full disk":
            raise OSError(errno.ENOSPC, "No space left on device")
        assert obstacle == "lost part"
        os.unlink(parts[3].path)
        return parts

    monkeypatch.setattr(small_word_count, "_write_parts", write_and_fail)
    if obstacle == "full table":
        monkeypatch.setattr(small_word_count, "default_memory", lambda workers: 1 << 20)
    assert count_in_process(text, tmp_path / "small") == expected


def test_output_and_result_do_not_depend_on_where_a_job_runs(texts, tmp_path):
    result, files = count_words(texts, tmp_path / "small")
    assert result["workers"] == 1
    other, its_files = count_words(texts, tmp_path / "workers", "--workers", "2")
    assert its_files == files
    assert other["workers"] == 2
    assert (other.keys(), other["notes"].keys()) == (result.keys(), result["notes"].keys())


def test_input_at_the_limit_gets_workers(tmp_path):
    (tmp_path / "text").write_bytes(b"seven b\n" * (SMALL_INPUT_BYTES // 8))
    result, _ = count_words(tmp_path / "text", tmp_path / "out")
    assert result["workers"] == usable_cores()


def test_workers_that_start_after_the_end_of_a_job_print_nothing(texts, tmp_path):
    command = ("mr", "run", "wordcount", str(texts), "--out", "out", "--workers", "48")
    ran = support.engine(*command, cwd=tmp_path)
    assert ran.code == 0, ran.err
    assert "has exited" not in ran.err
