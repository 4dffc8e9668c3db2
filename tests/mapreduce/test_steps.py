"""Steps that work together: earlier counters and results, later joins, and loops."""

import json
import math
import signal
import subprocess
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import run_page
from mapreduce.input_jobs import Killed
from mapreduce.orders import JOBS, files_of, write_orders
from support import engine, engine_command

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, JoinJob, Loop, Max, Pipeline, Sum, client, pipeline, run
from engine.mapreduce.loading.job_loader import find_job_class
from engine.mapreduce.step_folder import LocalStepFolder

pytestmark = pytest.mark.forked_programs
EXAMPLES = ROOT / "tests/mapreduce/jobs"


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("to be or not to be\n")


def steps_of(*steps, base=Pipeline, **attributes):
    return type("Steps", (base,), {"steps": steps, "__module__": __name__, **attributes})


class Words(Job):
    reduce = Sum()

    def map(self, document, line):
        for word in line.split():
            yield word, 1


class Double(Job):
    def map(self, word, count):
        yield word, 2 * count

    def line(self, word, count):
        return f"{word}: {count}"


class Most(Job):
    side_result = True
    reduce = Max()

    def map(self, word, count):
        yield "count", count


# --- a pipeline with everything -------------------------------------------------------------------

REPORT = ("mr", "run", f"{JOBS}:Report", "cities.csv", "orders.csv", "--reducers", "2", "--json")


def test_side_result_loop_and_further_input_inline_and_on_workers():
    orders = write_orders(Path())
    for out, *flags in (("a", "--on", "inline"), ("b", "--workers", "2")):
        ran = engine(*REPORT, "--out", out, *flags)
        assert (ran.code, json.loads(ran.out)["counters"]["halved"]) == (0, 46), ran
    assert files_of("a") == files_of("b")
    total = math.fsum(abs(amount) for *_, amount in orders)
    share = math.fsum(abs(amount) / total for _, city, amount in orders if city == "city4") / 4
    assert f"city4 ('country1', {share}, 12000)".encode() in b"".join(files_of("a").values())
    assert json.loads(engine(*REPORT, "--out", "a", "--resume").out)["notes"] == {"complete": True}


def test_resume_within_a_loop_repeats_no_finished_round():
    write_orders(Path(), 100)
    command = (*REPORT, "--on", "inline", "--set", f"calls={Path('calls').absolute()}")
    line = ["sh", "-c", 'echo $$ > calls.pid; exec "$@"', "sh", *engine_command(*command)]
    assert subprocess.run([*line, "--out", "a"]).returncode == -signal.SIGKILL
    assert engine(*command, "--out", "a", "--resume").code == 0
    assert Path("calls").read_text() == "hhh"
    assert engine(*command, "--out", "b").code == 0
    assert files_of("a") == files_of("b")


@pytest.mark.parametrize("name", ["pagerank", "keywords"])
def test_examples_resume_after_any_step(name, monkeypatch):
    Path("in").mkdir()
    Path("in/a").write_text("a b\na c\nb c\n")
    Path("in/b").write_text("c a\nc d\n")
    cls, ran = find_job_class(str(EXAMPLES / f"{name}.py")), []
    arguments = {
        "on": "inline",
        "reducers": 1,
        "options": {"tolerance": 0.05} if cls.options else {},
    }
    steps = run(cls, "in", out="whole", **arguments).summary.notes["steps"]
    run_job = client._run_job

    def run_and_die(request):
        summary = run_job(request)
        if not summary.notes.get("complete"):
            ran.append(request.step[0])
            raise Killed
        return summary

    monkeypatch.setattr(client, "_run_job", run_and_die)
    for _ in range(steps):
        with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
            patch.setattr(LocalStepFolder, "close", lambda folder, _, keep: folder._lock.close())
            run(cls, "in", out="out", resume=True, **arguments)
    run(cls, "in", out="out", resume=True, **arguments)
    assert ran == list(range(1, steps + 1))
    assert files_of("out") == files_of("whole")


def test_pagerank_converges_to_the_ranks_of_the_matrix():
    links = {"a": "bc", "b": "c", "c": "ad", "d": ""}
    Path("in.txt").write_text("".join(f"{a} {b}\n" for a in links for b in links[a]))
    cls = find_job_class(str(EXAMPLES / "pagerank.py"))
    ranks = dict(run(cls, "in.txt", on="inline", reducers=1, options={"tolerance": 1e-6}))
    for page, rank in ranks.items():
        received = sum(ranks[one] / len(links[one]) for one in links if page in links[one])
        assert rank == pytest.approx(0.15 / 4 + 0.85 * (received + ranks["d"] / 4), abs=1e-6)
    assert sum(ranks.values()) == pytest.approx(1)


# --- loops ---------------------------------------------------------------------------------------


class Growing(Loop):
    steps = (Most, Double)
    options = {"limit": 8}  # noqa: RUF012

    def until(self):
        return self.result_of(Most)["count"] >= self.settings["limit"]


def test_final_loop_writes_as_its_last_step_would(capsys):
    result = run(steps_of(Words, Growing), "in.txt", out="a", on="inline", options={"limit": 4})
    assert sorted(result) == ["be: 8", "not: 4", "or: 4", "to: 8"]
    assert not capsys.readouterr().err


LOOP = """
from engine.mapreduce import Job, Loop, Pipeline

class Start(Job):
    def map(self, document, line):
        yield "n", 0

class Next(Job):
    def map(self, key, n):
        with open("calls", "a") as calls:
            calls.write(str(n))
        self.increment("n", n + 1)
        yield key, n + 1

class Four(Loop):
    steps, rounds = [Next], ROUNDS

    def until(self):
        return self.counters_of(Next)["n"] == 4

class Steps(Pipeline):
    steps = [Start, Four]
"""


def test_loop_that_does_not_converge_fails_and_resumes_with_more_rounds():
    command = ("mr", "run", "loop.py:Steps", "in.txt", "--out", "out", "--reducers", "1")
    for rounds, *flags in (["2"], ["1 + 2", "--resume"]):
        Path("loop.py").write_text(LOOP.replace("ROUNDS", rounds))
        ran = engine(*command, *flags)
        assert ran.code == 1
        assert "Four.until is still false after round" in ran.err
        assert not list(Path("out").glob("mr-out-*"))
    Path("loop.py").write_text(LOOP.replace("ROUNDS", "4"))
    assert engine(*command, "--resume").code == 0
    assert (Path("out/mr-out-0").read_text(), Path("calls").read_text()) == ("n 4\n", "0123")


async def never(self):
    return False


@pytest.mark.parametrize("until", [never, lambda self: (yield False), lambda self: map(bool, [0])])
def test_condition_that_returns_no_answer_is_refused(until):
    loop = steps_of(Double, base=Loop, rounds=3, until=until)
    with pytest.raises(UsageError, match="until must return True or False"):
        run(steps_of(Words, loop), "in.txt", on="inline")


def test_side_step_of_a_loop_reads_the_input_and_its_own_last_result():
    class Next(Job):
        side_result = True

        def map(self, document, line):
            yield "sum", self.result_of(Next).get("sum", 0) + len(line)

    assert dict(run(steps_of(Next, base=Loop, rounds=3), "in.txt", on="inline")) == {"sum": 54}


# --- joins ---------------------------------------------------------------------------------------


class Both(JoinJob):
    left_input = Words

    def map_left(self, word, count):
        yield word, count

    map_right = map_left


class Labels(Both):
    left_input = "labels*"

    def map_left(self, line):
        yield line.split()


def test_join_with_an_earlier_step():
    assert dict(run(steps_of(Words, Double, Double, Both), "in.txt", on="inline"))["to"] == (2, 8)


def test_further_input_within_a_folder_or_by_its_position():
    Path("in").mkdir()
    Path("in/a.txt").write_text("to be to\n")
    Path("in/labels.txt").write_text("to particle\n")
    assert dict(run(steps_of(Words, Labels), "in", on="inline")) == {"to": ("particle", 2)}
    second = type("Second", (Labels,), {"left_input": 2})
    found = run(steps_of(Words, second), "in.txt", "in/labels.txt", on="inline")
    assert dict(found) == {"to": ("particle", 2)}


# --- mistakes ------------------------------------------------------------------------------------


def reading(method, step):
    def read(self, word, count):
        yield word, getattr(self, method)(step)

    return type("Reads", (Job,), {"map": read})


@pytest.mark.parametrize(
    ("steps", "error", "sentence"),
    [
        ((Words, reading("counters_of", Double)), JobFailed, "Double is not the class of an earl"),
        ((Words, reading("result_of", Words)), JobFailed, "needs `side_result = True` in Words"),
        ((Words, Labels), UsageError, "matches none of the inputs"),
        ((Both, Words), UsageError, "Words, which is no earlier step"),
        ((steps_of(Words, base=Loop),), UsageError, "put a step before the loop"),
        ((Words, steps_of(Double, base=Loop, rounds=0)), UsageError, "rounds is a whole number"),
        (
            (Words, steps_of(Double, base=Loop, until=lambda self: 1 / 0)),
            JobFailed,
            "in until, for round 1: ZeroDivisionError",
        ),
    ],
)
def test_mistake_is_one_sentence_and_leaves_no_files(steps, error, sentence):
    with pytest.raises(error, match=sentence):
        run(steps_of(*steps), "in.txt", out="out", on="inline")
    assert not list(Path().glob("out/[!.]*"))


def test_side_result_must_be_small_and_have_each_key_once(monkeypatch):
    each = type("Each", (Most,), {"reduce": None})
    with pytest.raises(JobFailed, match="has the key 'count' twice"):
        run(steps_of(Words, each, reading("result_of", each)), "in.txt", on="inline")
    monkeypatch.setattr(pipeline, "SIDE_RESULT_BYTES_MAX", 5)
    with pytest.raises(JobFailed, match="The result of Most has 9 bytes"):
        run(steps_of(Words, Most, Double), "in.txt", on="inline")


def test_standard_input_is_not_read_twice():
    side = type("Side", (Words,), {"side_result": True})
    with pytest.raises(UsageError, match="can be read only once"):
        run(steps_of(side, Words), "-", on="inline")


def test_examples_of_the_manual(capsys):
    run_page(ROOT / "docs/jobs/pipelines.md", capsys)
