"""Pipelines: their results, options and counters, and how they fail and resume."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest
import support
from support import engine

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, Pipeline, run
from engine.mapreduce.apps.wordcount import WordCount

pytestmark = pytest.mark.forked_programs
PROGRAM = """\
import os
import signal

from engine.mapreduce import Job, Pipeline, main


def called(step):
    with open("calls", "a") as file:
        file.write(step)
    if os.environ.get("KILL_AT") == step:
        os.kill(os.getpid(), signal.SIGKILL)


class Count(Job):
    def map(self, document, line):
        called("1")
        self.increment("lines")
        for word in line.split():
            yield word, 1

    def reduce(self, word, ones):
        yield sum(ones), word


class Group(Job):
    def reduce(self, count, words):
        called("2")
        yield count, sorted(words)


class Join(Job):
    def map(self, count, words):
        called("3")
        self.increment("groups")
        yield count, "+".join(words)

    def reduce(self, count, texts):
        yield count, texts[0]


class All(Pipeline):
    steps = [Count, Group, Join]


if __name__ == "__main__":
    raise SystemExit(main(All))
"""
COMMAND = ("mr", "run", "steps.py", "in.txt", "--out", "out", "--reducers", "1", "--json")


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("to be or not to be\n")
    Path("steps.py").write_text(PROGRAM)


def check_finished(ran):
    assert (ran.code, ran.err) == (0, "")
    assert json.loads(ran.out)["counters"] == {"groups": 2, "lines": 1}
    assert sorted(os.listdir("out")) == ["manifest.json", "mr-out-0"]
    assert Path("out/mr-out-0").read_text() == "1 not+or\n2 be+to\n"


def kill_at(step, *flags):
    ran = engine(*COMMAND, "--on", "inline", *flags, env={**os.environ, "KILL_AT": step})
    assert ran.code == -signal.SIGKILL
    os.unlink("calls")


def test_pipeline_on_workers_and_as_a_finished_job():
    check_finished(engine(*COMMAND, "--workers", "2"))
    manifest = json.loads(Path("out/manifest.json").read_text())
    assert (manifest["steps"], manifest["inputs"][0]["path"]) == (3, os.path.abspath("in.txt"))
    os.unlink("calls")
    check_finished(engine(*COMMAND, "--resume"))
    assert "holds the output of a job" in engine(*COMMAND).out
    assert not os.path.exists("calls")


def test_program_runs_its_pipeline_on_workers():
    check_finished(support.run([sys.executable, *COMMAND[2:], "--workers", "2"]))


@pytest.mark.parametrize(("step", "calls"), [("1", "12233"), ("2", "2233"), ("3", "33")])
def test_resume_repeats_no_finished_step(step, calls):
    kill_at(step)
    assert "finish it with --resume" in engine(*COMMAND).out
    check_finished(engine(*COMMAND, "--resume"))
    assert Path("calls").read_text() == calls


def test_resume_replaces_the_output_that_force_was_to_replace():
    Path("in.txt").write_text("to be or not to do\n")
    assert engine(*COMMAND).code == 0
    Path("in.txt").write_text("to be or not to be\n")
    kill_at("2", "--force")
    check_finished(engine(*COMMAND, "--resume"))


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [("steps.py", PROGRAM + "\n", "has changed"), ("in.txt", "to be or not to do\n", "changed")],
    ids=["code", "input"],
)
def test_resume_of_a_changed_pipeline_is_refused(name, text, message):
    kill_at("3")
    Path(name).write_text(text)
    assert message in engine(*COMMAND, "--resume").out
    assert os.listdir("out/.steps")
    assert engine(*COMMAND, "--force").code == 0


class Frequent(Job):
    options = {"least": 2}  # noqa: RUF012

    def reduce(self, word, counts):
        if counts[0] >= self.settings["least"]:
            yield word, counts[0]


def test_native_first_step_and_options_of_all_steps():
    class Top(Pipeline):
        steps = (WordCount, Frequent)

    class Low(Top):
        options = {"least": 1}  # noqa: RUF012

    Path("in.txt").write_text("To be to\n")
    assert dict(run(Top, "in.txt", options={"fold_case": "yes"})) == {"to": 2}
    assert dict(run(Low, "in.txt")) == dict(run(Top, "in.txt", options={"least": 1})) != {}


def test_failed_step_leaves_no_files_and_skips_are_limited_for_all_steps():
    class Picky(Job):
        def reduce(self, word, counts):
            assert word != "be"
            yield word + "!", counts[0]

    class Fails(Job):
        def reduce(self, word, counts):
            yield word, 1 / (word != "or!")

    class Steps(Pipeline):
        steps = (WordCount, Picky, Fails)

    with pytest.raises(JobFailed, match="for key 'or!'"):
        run(Steps, "in.txt", out="out", skip_bad=1, on="inline")
    assert not os.path.exists("out")
    assert run(Steps, "in.txt", skip_bad=2, on="inline").summary.skipped == 2


@pytest.mark.parametrize("steps", [(), [Frequent()], Frequent, [Pipeline]])
def test_wrong_steps_are_refused(steps):
    with pytest.raises(UsageError, match="steps must be a list of Job classes"):
        run(type("Wrong", (Pipeline,), {"steps": steps, "__module__": __name__}), "in.txt")


def test_attributes_of_a_pipeline_hold_for_its_first_and_last_step():
    class Rows(Frequent):
        def map(self, document, row):
            yield row["word"], int(row["count"])

    class Table(Pipeline):
        steps = (Rows, Frequent)
        records, output_format, output_columns = "csv", "jsonl", ("word", "count")

    Path("in.csv").write_text("word,count\nto,2\nor,1\n")
    assert list(run(Table, "in.csv", out="out")) == [{"word": "to", "count": 2}]


def test_workers_cannot_join_a_pipeline():
    ran = engine("mr", "coordinator", *COMMAND[2:], "--listen", "tcp://127.0.0.1:*")
    assert (ran.code, os.path.exists("out")) == (2, False)
    assert "run it with `engine mr run`" in ran.out
