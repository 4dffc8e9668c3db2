"""Pipelines: their results, options and counters, and how they fail and resume."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest
import support
from support import ci_or_full, engine

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, Loop, Pipeline, run
from engine.mapreduce.apps.wordcount import WordCount

pytestmark = pytest.mark.forked_programs
PROGRAM = """\
import os
import signal

from engine.mapreduce import Job, Pipeline, main


def called(step):
    with open("calls", "a") as file:
        file.write(step)
    if os.environ._data.get(b"KILL_AT") == step.encode():  # unseen, or a resume starts over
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


BROKEN = (
    PROGRAM.replace('"+".join', "plus.join")
    .replace("class Group(Job):", "class Group(Job):\n    options = {'n': 1}")
    .replace("line.split()", "line.split(SPACE)")
    .replace("\n\ndef called", "SPACE = None\ndef called")
)


def fail_in_last_step(program=BROKEN):
    Path("steps.py").write_text(program)
    ran = engine(*COMMAND, "--on", "inline")
    assert (ran.code, "NameError" in ran.out, "add --resume" in ran.err) == (1, True, True)
    os.unlink("calls")
    Path("steps.py").write_text(f"plus = '+'\n{program}")


def check_calls(calls, *flags):
    ran = engine(*COMMAND, "--on", "inline", *flags)
    check_finished(ran._replace(err=""))
    assert Path("calls").read_text() == calls
    return ran.err


@pytest.mark.parametrize(
    ("name", "old", "new", "calls"),
    [
        ("steps.py", "class Count", "# a comment\nclass Count", "33"),
        ("steps.py", "sorted(words)", "sorted(set(words))", "2233"),
        ("steps.py", "{'n': 1}", "{'n': 2}", "2233"),
        ("steps.py", "SPACE = None", "SPACE = ' '", "12233"),
        ("steps.py", "write(step)", "write(str(step))", "12233"),
        ("steps.py", "import os", "import os, random\nrandom.seed(1)", "12233"),
        ("in.txt", "or not", "not  or", "12233"),
    ],
)
def test_resume_after_a_correction_runs_only_what_has_changed(name, old, new, calls):
    fail_in_last_step()
    Path(name).write_text(Path(name).read_text().replace(old, new))
    assert ("runs again from that step" in check_calls(calls, "--resume")) == (calls != "33")


@pytest.mark.parametrize(("flags", "calls"), [("--resume --set n=2", "2233"), ("", "12233")])
def test_flags_after_a_failure(flags, calls):
    fail_in_last_step()
    check_calls(calls, *flags.split())


def test_module_that_a_step_imports_late_counts_as_its_code():
    Path("late.py").write_text("")
    fail_in_last_step(BROKEN.replace('called("2")', 'import late; called("2")'))
    Path("late.py").write_text("CHANGED = True")
    check_calls("2233", "--resume")


def test_killed_step_starts_over_after_an_edit_and_other_pipelines_are_refused():
    kill_at("2")
    Path("steps.py").write_text(PROGRAM + "\n")
    Path("other.py").write_text(PROGRAM)
    assert "has the steps of" in engine("mr", "run", "other.py", *COMMAND[3:], "--resume").out
    check_calls("2233", "--resume")


@pytest.mark.parametrize(("count", "calls"), [(4, ""), (5, "2"), (2, "22")])
def test_loop_is_resumed_with_another_number_of_rounds(count, calls):
    def pipeline(count, divisor):
        class Begin(Job):
            def map(self, document, line):
                with open("calls", "a") as file:
                    file.write("1")
                yield "n", 1

        class Double(Job):
            def map(self, key, n):
                with open("calls", "a") as file:
                    file.write("2")
                yield key, 2 * n

        class Doubling(Loop):
            steps, rounds = (Double,), count

        class Divide(Job):
            def map(self, key, n):
                yield key, n // divisor

        class Powers(Pipeline):
            steps = (Begin, Doubling, Divide)

        on = ci_or_full("inline", "local")  # workers would import this module in every step
        return list(run(Powers, "in.txt", out="out", reducers=1, resume=True, on=on))

    with pytest.raises(JobFailed, match="ZeroDivisionError"):
        pipeline(4, 0)
    assert os.listdir("out/.steps/2") == ["manifest.json"], "only the last round keeps its pairs"
    Path("calls").write_text("")
    assert (pipeline(count, 1), Path("calls").read_text()) == ([f"n {2**count}"], calls)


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


def test_failed_step_leaves_no_output_and_skips_are_limited_for_all_steps():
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
    assert os.listdir("out") == [".steps"]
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
