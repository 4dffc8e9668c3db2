"""`run` in programs, threads and tests, and its `Result`."""

import copy
import gc
import os
import pickle
import signal
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import support
from mapreduce.output_jobs import output_lines
from support import eventually

from engine.errors import JobFailed, NotFoundError, UsageError
from engine.mapreduce import Job, run

PROGRAM = """\
from engine.mapreduce import Job, run

LEAST = 2

class Longest(Job):
    def map(self, document, line):
        for word in line.split():
            if len(word) >= LEAST:
                yield word[0], word

    def reduce(self, letter, words):
        yield letter, max(words, key=len)

print(sorted(run(Longest, "books", workers=2)))
"""
LONGEST = [("b", "bee"), ("n", "not"), ("o", "or"), ("t", "to")]


@pytest.fixture(autouse=True)
def books(tmp_path, monkeypatch):
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    (tmp_path / "books").mkdir()
    (tmp_path / "books/a.txt").write_text("to be or not\n")
    (tmp_path / "books/b.txt").write_text("a bee\n")


class Places(Job):
    options = {"upper": False}  # noqa: RUF012

    def map(self, document, line):
        for word in line.split():
            yield word[0].upper() if self.settings["upper"] else word[0], document

    def reduce(self, letter, documents):
        self.increment("letters")
        yield letter, documents


@pytest.mark.parametrize("how", ["program.py", '-c "$(cat program.py)"', "- < program.py"])
def test_program_needs_no_main_guard(how):
    Path("program.py").write_text(PROGRAM)
    ran = support.run(["sh", "-c", f'"$0" {how}', sys.executable])
    assert ran == (0, f"{LONGEST}\n", "")


def test_import_of_such_a_program_ends_at_run():
    Path("program.py").write_text(PROGRAM)
    ran = support.engine("mr", "run", "program.py", "books", "--out", "out", "--workers", "1")
    assert (ran.code, ran.err, ran.out.count("\n")) == (0, "", 1)
    assert output_lines() == [f"{letter} {word}" for letter, word in LONGEST]


def test_result_can_be_iterated_again_and_has_counters():
    result = run(Places, [Path("books/b.txt")], "books/a.txt", options={"upper": True}, reducers=1)
    assert list(result) == list(result) != []
    assert dict(result)["B"] == ["b.txt", "a.txt"]
    assert result.counters == {"letters": 5}
    assert repr(result).startswith("<Result [('A', ['b.txt']), ('B', ")


def test_built_in_job_by_name():
    assert dict(run("wordcount", "books/b.txt")) == {"a": 1, "bee": 1}


def test_result_is_an_input():
    class Sizes(Job):
        records = "pairs"

        def map(self, letter, documents):
            yield len(documents), letter

        def reduce(self, size, letters):
            yield size, sorted(letters)

    assert dict(run(Sizes, run(Places, "books"))) == {1: ["a", "n", "o", "t"], 2: ["b"]}


def test_temporary_files_end_with_the_result():
    with run(Places, "books") as result:
        assert os.listdir("temporary")
    with pytest.raises(UsageError, match="closed"):
        list(result)
    assert next(iter(run(Places, "books")))
    gc.collect()
    with pytest.raises(NotFoundError):
        run(Places, "nothing")
    assert not os.listdir("temporary")


def test_copies_of_a_result_outlive_it():
    result = run(Places, "books")
    records, pickled = list(result), pickle.dumps(result)
    copies = [copy.copy(result), copy.deepcopy(result)]
    del result
    gc.collect()
    assert list(copies[0]) == list(copies[1]) == records
    del copies
    assert not os.listdir("temporary")
    with pickle.loads(pickled) as restored:
        assert list(restored) == records
    assert not os.listdir("temporary")
    with pytest.raises(UsageError, match="closed"):
        pickle.dumps(restored)
    assert len(list(pickle.loads(pickle.dumps(run(Places, "books", out="out"))))) == len(records)


def test_with_out_the_files_stay():
    with run(Places, "books/b.txt", out="out", reducers=1) as result:
        pass
    assert list(result) == ["a ['b.txt']", "b ['b.txt']"]


def test_workers_run_at_the_same_time_when_called_from_a_thread():
    class Meet(Job):
        def map(self, document, line):
            Path(f"began-{os.getpid()}").touch()
            eventually(lambda: len(list(Path().glob("began-*"))) == 2)
            yield document, None

        def reduce(self, document, _):
            yield document, None

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(run, Meet, "books", workers=2).result()
    assert dict(result) == {"a.txt": None, "b.txt": None}
    assert not Path(f"began-{os.getpid()}").exists()


def test_crash_does_not_end_the_program(worker_crashes):
    class Crashes(Places):
        def map(self, document, line):
            os.kill(os.getpid(), signal.SIGUSR1)

    with pytest.raises(JobFailed, match=r"record 0 of .* ended 4 workers"):
        run(Crashes, "books/a.txt")
    worker_crashes.clear()


@pytest.mark.parametrize(
    ("arguments", "named", "message"),
    [
        ((Places(), "books"), {}, "subclass of Job"),
        ((Places, 5), {}, "An input is a path"),
        ((Places,), {}, "No inputs"),
        ((Places, "books"), {"compress": "gzip"}, "give `out`"),
        ((Places, "books"), {"options": {"lower": 1}}, "no option 'lower'"),
    ],
)
def test_wrong_arguments_are_refused(arguments, named, message):
    with pytest.raises(UsageError, match=message):
        run(*arguments, **named)
