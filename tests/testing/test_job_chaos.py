"""`engine mr chaos` as a user runs it: correct jobs pass, and planted faults are explained."""

import gzip
import json
import os
import re
import shutil
import signal
import socket
import sqlite3
from contextlib import closing
from itertools import product
from pathlib import Path

import psutil
import pytest
from harness import APPS, programs, until, write_books
from mapreduce import hook_jobs, orders
from support import (
    ci_or_full,
    engine,
    first_seed,
    import_or_skip,
    is_running,
    needs_linux,
    status_after,
)

from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.testing.kill_tests.job_chaos.fault_plan import POINTS, plan_faults

pytestmark = pytest.mark.forked_programs(
    "engine_cmd.instruments.mr_chaos", "engine.testing.kill_tests.job_chaos.runner", "email.utils"
)
JOBS = APPS / "chaos_jobs.py"
TEXTS = {
    "a.txt": "to be or not to be\nthat is the question\nwhether tis nobler in the mind\n",
    "b.txt": "to morrow and to morrow\ncreeps in this petty pace\n",
}
PHASES = ("plan", "map", "commit", "shuffle", "reduce", "publish")
MAIN = "import sys; from engine_cmd.main import main; sys.exit(main(sys.argv[1:]))"
FEWER_RUNS = ci_or_full(
    "from engine.testing.kill_tests.job_chaos import experiments\n"
    "experiments.SEEDS = experiments.CONFIRMATIONS = 1\n",
    "",
)
NO_FAULTS = FEWER_RUNS + (
    "from engine.testing.kill_tests.job_chaos import runner\n"
    "runner.JobChaos._inject_faults = lambda *arguments: None\n"
)
"""Leaves the finding to the experiments, and saves the time of the faults."""
IMPORT_ARROW = ci_or_full("import pyarrow.acero; pyarrow.array([])\n", "")
"""Imports once what each worker of a job with batches would; the first array imports pandas."""


def only_experiments(*prefixes, faults=False):
    """Return a plant that leaves out all other experiments, except in a soak. It also leaves out
    the faults, unless `faults` is true."""
    selection = (
        "def some(*words, all=experiments.experiments, **named):\n"
        f"    return (one for one in all(*words, **named) if one.name.startswith({prefixes}))\n"
        "experiments.experiments = some\n"
    )
    return (FEWER_RUNS if faults else NO_FAULTS) + ci_or_full(selection, "")


@pytest.fixture
def texts(tmp_path, monkeypatch):
    """Return the folder of the inputs. Temporary files go to `tmp`, where none may stay."""
    for name in ("texts", "tmp"):
        (tmp_path / name).mkdir()
    for name, text in TEXTS.items():
        (tmp_path / "texts" / name).write_text(text)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # only forked coordinators have a plant
    monkeypatch.chdir(tmp_path)
    yield tmp_path / "texts"
    assert not list((tmp_path / "tmp").iterdir())


def chaos(app, *arguments, code=0, plant="", as_json=True):
    """Return the report or the text of a test; `plant` is run in the command's process first."""
    app = f"{JOBS}:{app}" if app[0].isupper() else app
    defaults = "--workers", 2, "--reducers", 2, "--seed", first_seed()
    done = engine(
        "mr", "chaos", app, *defaults, *arguments, *["--json"] * as_json, code=plant + MAIN
    )
    assert done.code == code, done.out + done.err
    if code == 1 and "--evidence" not in arguments:
        (evidence,) = Path(os.environ["TMPDIR"]).glob("job.chaos-*")
        shutil.rmtree(evidence)
    return json.loads(done.out) if as_json else done.out


def check_passed(report):
    """Check that all planned faults have hit, and that all results were equal."""
    assert (report["verdict"], report["difference"], report["error"]) == ("ok", None, None)
    assert all(one["equal"] for one in report["runs"] + report["experiments"])
    steps = range(1, report["steps"] + 1)
    wanted = sorted(product(steps, PHASES, ("worker", "coordinator"), ("kill", "pause")))
    assert {one["transport"] for one in report["runs"]} == {"ZeroMQ", "socket pairs"}
    for seed in {one["seed"] for one in report["runs"]}:
        faults = [f for one in report["runs"] if one["seed"] == seed for f in one["faults"]]
        hits = [(f["step"], f["phase"], f["target"], f["kind"]) for f in faults if f["hit"]]
        assert sorted(hits) == wanted


# --- correct jobs --------------------------------------------------------------------------------


def test_correct_job_passes_with_faults_at_all_points(texts):
    seeds = ci_or_full(range(9, 12), range(9, 21))  # these three reach all points
    report = chaos("Count", texts, "--seed", seeds[0], "--seeds", len(seeds), plant=FEWER_RUNS)
    check_passed(report)
    assert {one["seed"] for one in report["runs"]} == set(seeds)
    assert report["counters"] == {"lines": 5, "words": 19}
    points = {fault["point"] for one in report["runs"] for fault in one["faults"]}
    assert points == {point for some in POINTS.values() for point in some}


def test_faults_hit_a_job_that_is_resumed_after_its_last_task(texts):
    check_passed(chaos("wordcount", texts, "--seed", 1, "--reducers", 1))


def test_state_may_last_for_a_split_with_hooks_but_no_longer(texts):
    check_passed(chaos(f"{hook_jobs.__file__}:Splits", texts, "--seed", 3, plant=FEWER_RUNS))
    report = chaos(
        f"{hook_jobs.__file__}:NeverResets", texts, code=1, plant=only_experiments("new-")
    )
    assert "Reset what end_split yields" in str(report)


def test_harmless_caches_sets_and_clocks_are_no_finding(texts):
    report = chaos("Suspicious", texts, plant=NO_FAULTS)
    names = {one["name"] for one in report["experiments"] if one["equal"]}
    assert names >= {"clock-behind", "seeds-1", "reorder-map", "nest-combine-4", "new-workers"}


COUNTING_COMBINER = "--set=combine=cat; echo reporter:counter:calls,1 >&2"


@pytest.mark.parametrize(
    "arguments",
    [
        ("Histogram", "texts", "--format", "jsonl", *ci_or_full(["--no-experiments"], [])),
        ("Shared", "texts/a.txt", "texts/b.txt", "--spreadsheet", "--manifest", "beside"),
        ("index", "texts", "--format", "pairs", "--compress", "xz", "--workers", 1),
        ("sort", "texts", "--format", "csv", "--compress", "gzip"),
        (
            "stream",
            "texts",
            "--set",
            "map=tr ' ' '\\n'",
            "--set",
            "reduce=uniq -c",
            COUNTING_COMBINER,
        ),
        *ci_or_full([], [("Fragile", "texts", "--skip-bad", 2), ("Mean", "texts")]),
    ],
    ids=lambda arguments: arguments[0],
)
def test_jobs_of_each_kind_pass(texts, arguments):
    check_passed(chaos(*arguments, "--seed", 3, plant=FEWER_RUNS))


@pytest.mark.parametrize(
    "name", ["Large", "Means", "BatchTotals", *ci_or_full([], ["Totals", "Largest", "Report"])]
)
def test_aggregations_batches_and_jobs_without_reduce_pass(texts, name):
    import_or_skip("pyarrow", "parquet")
    orders.write_orders(texts.parent)
    inputs = ["orders.csv", "cities.csv"] if name == "Report" else ["orders.csv"]
    plant = FEWER_RUNS + (IMPORT_ARROW if name == "BatchTotals" else "")
    check_passed(chaos(f"{orders.JOBS}:{name}", *inputs, "--seed", 3, plant=plant))


@pytest.mark.parametrize(("steps", "is_equal"), [(300, None), (3000, True)])
def test_generous_time_limit_is_no_finding(texts, steps, is_equal):
    report = chaos("TimeLimit", texts, "--set", f"steps={steps}", plant=only_experiments("clock"))
    found = {one["name"]: one["equal"] for one in report["experiments"]}
    assert found.items() >= {"clock-ahead": True, "clock-fast": is_equal}.items()


def test_compressed_input_of_many_splits_passes(texts):
    books = write_books(texts, 100_000)
    (texts / "all.gz").write_bytes(gzip.compress(b"".join(book.read_bytes() for book in books)))
    report = chaos("wordcount", texts / "all.gz", "--seed", 5, "--seeds", ci_or_full(1, 3))
    check_passed(report)
    assert max(f["count"] for one in report["runs"] for f in one["faults"]) > 2


def test_seed_is_printed_and_repeats_the_plan(texts):
    def plan(report):
        fields = ("point", "count", "target", "kind", "pause_ms")
        return [sorted([f[name] for name in fields] for f in r["faults"]) for r in report["runs"]]

    first = engine("mr", "chaos", "wordcount", str(texts), "--json")
    seed = first.err.splitlines()[0].removeprefix("seed ")
    again = engine("mr", "chaos", "wordcount", str(texts), "--json", "--seed", seed)
    assert plan(json.loads(first.out)) == plan(json.loads(again.out))
    sizes = [{"splits": 9, "partitions": 9}]
    assert plan_faults(1, sizes) != plan_faults(2, sizes)


# --- planted faults in jobs ----------------------------------------------------------------------

PLANTED = [
    ("Year", "clock", "map", "chaos_jobs.py, line"),
    ("MailDate", "clock", "map", "chaos_jobs.py, line"),
    ("Duration", "elapsed-time", "map", "chaos_jobs.py, line"),
    ("Sample", "random", "map", "another seed of `random`"),
    ("RarelyDifferent", "not-deterministic", None, "nothing changed"),
    ("SetOrder", "set-order", "map", "PYTHONHASHSEED="),
    ("GlobalCounter", "state", "map", "the global lines_seen"),
    ("FirstDocument", "state", "map", "self.first"),
    ("SetInReduce", "set-order", "reduce", "reduce gave"),
]
MORE_PLANTED = [
    ("Compressed", "clock", "map", "chaos_jobs.py, line"),
    ("Unique", "not-deterministic", "map", "UUID("),
    ("Clock", "clock", "map", "400 days ahead"),
    ("Today", "clock", "map", "datetime.date("),
    ("LateFault", "clock", "map", "map of step 2"),
    ("OwnCounter", "state", "map", "self.number"),
    ("Heading", "state", "map", "self.heading"),
    ("FloatSum", "combine", "combine", "not associative"),
    ("ReliesOnCombine", "combine", "combine", "not called"),
    ("RandomReduce", "random", "reduce", "reduce gave"),
    ("Rank", "state", "reduce", "self.rank"),
]


@pytest.mark.parametrize(
    ("job", "cause", "method", "detail"), ci_or_full(PLANTED, PLANTED + MORE_PLANTED)
)
def test_planted_fault_is_found_and_explained(texts, job, cause, method, detail):
    seeds = "from engine.testing.kill_tests.job_chaos import experiments; experiments.SEEDS = 8\n"
    report = chaos(job, texts, code=1, plant=NO_FAULTS + seeds * (cause == "set-order"))
    found, difference = report["cause"], report["difference"]
    assert (report["verdict"], found["name"], found["method"]) == ("failed", cause, method)
    assert detail in " ".join([report["error"], *found["evidence"]])
    assert difference["key"] or difference["counter"]
    assert difference["expected"] != difference["found"]


@pytest.mark.parametrize(
    ("job", "cause", "evidence", "advice", "wrong_advice"),
    [
        ("NumberedFiles", "state", "self.number", "in reduce", '"files"'),
        ("Buffered", "state", "Buffered.buffer", '"files"', "random"),
        ("CountsItsStart", "state", "The counter 'starts' changes", "count only", "increment"),
        ("OwnGenerator", "state", "generator in OwnGenerator.generator", "Random(line)", "reduce"),
        ("SeedsOnce", "state", "generator of the module random", "Random(line)", "reduce"),
        ("RunningMaximum", "state", "self.longest", "one key", "JoinJob"),
        ("MeanOfMeans", "combine", "For 'length', combine gave", "For a mean", "filter"),
        ("Frequent", "combine", "yields nothing for a part", "filter in reduce", "mean"),
    ],
)
def test_advice_fits_the_fault(texts, job, cause, evidence, advice, wrong_advice):
    names = ("nest-combine", "skip-combine") if cause == "combine" else ("reorder", "new-workers")
    found = chaos(job, texts, code=1, plant=only_experiments(*names))["cause"]
    assert found["name"] == cause
    assert evidence in " ".join(found["evidence"])
    assert advice in found["advice"]
    assert wrong_advice not in found["advice"]


def test_text_names_faults_first_key_and_cause(texts, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    options = {"code": 1, "as_json": False, "plant": only_experiments("reorder", faults=True)}
    out = chaos("OwnCounter", texts, "--seed", 1, "--evidence", "run", **options)
    assert " s  plan     coordinator killed " in out
    key, row = re.search(
        r"first at the key '(.*)' \(mr-out-0, row 1\):\n +control +(.*)", out
    ).groups()
    assert row == (tmp_path / "run/control/out/mr-out-0").read_text().splitlines()[0]
    assert row.startswith(f"{key} [")
    assert "likely cause: map keeps state between records" in out
    assert "the job changes self.number" in out
    for name in ("undisturbed", "control", "reorder-map"):
        assert (tmp_path / "run" / name / "out" / "mr-out-1").exists()
    assert {path.name: path.read_text() for path in texts.iterdir()} == TEXTS


def test_first_key_of_a_parquet_output_is_named(texts):
    import_or_skip("pyarrow", "parquet")
    plant = only_experiments("repeat")
    report = chaos("Unique", texts, "--format", "parquet", "--workers", 1, code=1, plant=plant)
    assert report["difference"]["key"].strip("'") in "".join(TEXTS.values()).splitlines()
    assert report["cause"]["name"] == "not-deterministic"


def test_command_that_numbers_its_lines_is_found(texts):
    report = chaos("stream", texts, "--set", "map=cat -n", code=1, plant=NO_FAULTS)
    assert report["cause"]["name"] == "state"
    assert "no line numbers" in report["cause"]["advice"]


def test_combine_command_that_changes_the_result_is_found(texts):
    words = ("stream", texts, "--set", "combine=head -1")
    assert chaos(*words, code=1, plant=NO_FAULTS)["cause"]["name"] == "combine"


def test_kills_alone_find_an_effect_outside_the_job(texts, tmp_path):
    (tmp_path / "claims").mkdir()
    report = chaos("Claims", texts, "--set", "folder=claims", "--no-experiments", code=1)
    assert report["difference"]["runs"] == ["undisturbed", report["runs"][-1]["name"]]
    assert report["cause"]["name"] == "unknown"


# --- the top level of a job's file ---------------------------------------------------------------

JOB_FILE = """\
import os, random, time
from engine.mapreduce import Job
{top_level}
class Values(Job):
    def map(self, document, line):
        yield line, {value}
    def reduce(self, line, values):
        yield line, list(values)
"""
STARTS = {
    "copies": "log = None",
    "new processes": "log = open('job.log', 'a')",
    "inline": "log = open('job.log', 'w')",
}
"""Top levels that decide where a job runs if its `map` uses `log`."""


def write_job(top_level, value):
    Path("job.py").write_text(JOB_FILE.format(top_level=top_level, value=value))
    return "job.py"


def test_workers_are_copies_with_the_hash_seed_of_mr_run(texts, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    job = write_job("importer = os.getpid()", "(importer != os.getpid(), hash(line))")
    assert engine("mr", "run", job, texts, "--reducers", 1, "--out", "out").code == 0
    check_passed(chaos(job, texts, "--no-experiments", "--reducers", 1, "--evidence", "run"))
    output = Path("run/undisturbed/out/mr-out-0").read_text()
    assert output == Path("out/mr-out-0").read_text()
    assert output.lower().count("true") == 5


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize(
    ("value", "cause"),
    [("time.strftime('%Y')", "clock"), ("random.random()", "random"), ("hash('a')", "set-order")],
)
def test_varying_value_of_the_import_is_found(texts, start, value, cause):
    job = write_job(f"{STARTS[start]}; VALUE = {value}", "(VALUE, print(line, file=log))")
    report = chaos(job, texts, code=1, plant=only_experiments("clock-ahead", "seeds"))
    assert report["cause"]["name"] == cause
    assert bool(report["undecided"]) == (start == "inline")


@pytest.mark.parametrize("start", ["copies", "new processes"])
def test_harmless_effects_of_the_import_pass(texts, start):
    top_level = f"{STARTS[start]}; os.makedirs('side', exist_ok=True); began = time.time()"
    job = write_job(top_level, "print(began, hash(line), random.random(), file=log)")
    check_passed(chaos(job, texts, plant=FEWER_RUNS))


def test_job_that_falls_back_to_one_process_is_no_pass(texts):
    job = write_job(STARTS["inline"], "print(line, file=log)")
    report = chaos(job, texts, code=5, plant=only_experiments("seeds", faults=True))
    assert re.search("ran in one process.*job.py, line 3", report["error"])
    assert all(one["equal"] for one in report["runs"] + report["experiments"])


def test_job_that_starts_only_once_gets_no_verdict(texts):
    error = chaos(write_job("os.mkdir('side')", "1"), texts, code=70)["error"]
    assert re.search("does not start a second time.*line 3", error)


# --- side files ----------------------------------------------------------------------------------


def with_side_files(job, texts, *arguments, **options):
    (texts.parent / "side").mkdir()
    return chaos(job, texts, "--no-experiments", *arguments, **options)


def test_files_that_are_written_twice_are_no_pass(texts):
    report = with_side_files("Invoices", texts, code=5)
    found = {one["paths"][0]: one for one in report["side_files"]}
    for name, function in (("side/invoices.txt", "append"), ("side/lines.txt", "__init__")):
        assert (found[name]["written_twice"], found[name]["harmless"]) == (True, None)
        assert found[name]["place"].startswith(f"{function} (chaos_jobs.py, line ")
        assert any(name in text for text in report["undecided"])
        written = (texts.parent / name).read_text().count("\n")
        assert sum(found[name]["lines"].values()) == written
    assert found["side/ledger.txt"]["written_twice"]
    (mail,) = (one for name, one in found.items() if "mail-" in name)
    assert sum(mail["lines"].values()) > 3 * 19
    assert mail["written_twice"] == (max(mail["lines"].values()) > mail["lines"]["undisturbed"])


def test_files_that_may_repeat_are_only_listed(texts):
    allowed = "--may-repeat", "side/*.txt", "--may-repeat", texts.parent / "side/mail-*"
    out = with_side_files("Invoices", texts, *allowed, as_json=False)
    assert "wrote twice to side/lines.txt (allowed by --may-repeat): " in out


def test_logs_caches_and_replaced_files_pass(texts):
    report = with_side_files("HarmlessFiles", texts)
    check_passed(report)
    text = "\n".join(one["text"] for one in report["side_files"])
    for part in ("messages.txt (a log)", "progress.txt (a log)", "known.txt, but nothing twice"):
        assert part in text
    assert "side/count-and and 18 other files, whose content is not compared" in text
    assert (".db" in text, "model" in text, "side/." in text) == (True, False, False)


# --- databases and servers -----------------------------------------------------------------------

INSERT, COUNT = "insert into marks values (:line)", "update total set n = n + 1"
UPSERT, SELECT = "insert or replace into keyed values (:line)", "select * from marks"


def with_database(job, *arguments, **options):
    return chaos(
        f"{APPS}/database_jobs.py:{job}", "texts", "--no-experiments", *arguments, **options
    )


def written_twice(report):
    return [path for one in report["side_files"] if one["written_twice"] for path in one["paths"]]


@pytest.mark.parametrize(
    ("mode", "opened", "sql", "code"),
    [
        ("delete", "map", INSERT, 5),
        ("wal", "__init__", COUNT, 5),
        ("wal", "import", INSERT, 5),
        ("wal", "__init__", UPSERT, 0),
        ("wal", "map", SELECT, 0),
    ],
)
def test_sqlite_passes_only_if_its_rows_stay(texts, monkeypatch, mode, opened, sql, code):
    with closing(sqlite3.connect("side.db")) as database:
        database.executescript(
            f"pragma journal_mode = {mode}; create table marks (line); "
            "create table keyed (line unique); create table total as select 0 as n"
        )
    monkeypatch.setenv("OPENED", opened)
    monkeypatch.setenv("SQL", sql)
    assert written_twice(with_database("Sqlite", code=code)) == (["side.db"] if code else [])


@needs_linux
@pytest.mark.parametrize(("sql", "code"), [(COUNT, 5), ("select * from total", 0)])
def test_database_of_a_c_library_passes_only_if_it_is_read(texts, monkeypatch, sql, code):
    create = "import duckdb; duckdb.connect('side.db').execute('create table total as select 0 n')"
    import_or_skip("duckdb", "test-extras")
    assert engine(code=create).code == 0
    monkeypatch.setenv("SQL", sql)
    assert ("side.db" in written_twice(with_database("Duck", code=code))) == bool(code)


def test_counter_in_a_dbm_file_is_no_pass(texts):
    assert written_twice(with_database("Dbm", code=5)) == ["side.db.dat"]


@needs_linux
@pytest.mark.parametrize(
    ("script", "code"),
    [('echo "$0" >> marks', 5), ('echo "$0" > "key $0"; rm "$(mktemp -p .)" 2> /dev/null', 0)],
)
def test_files_of_a_child_program_are_seen(texts, monkeypatch, script, code):
    monkeypatch.setenv("SCRIPT", script)
    report = with_database("Shell", code=code)
    assert written_twice(report) == (["marks"] if code else [])
    assert report["side_files"][0]["place"].startswith("the program ")


def test_child_program_is_no_pass_where_its_files_cannot_be_seen(texts, monkeypatch):
    monkeypatch.setenv("SCRIPT", "true")
    plant = "from engine.testing.kill_tests.job_chaos import hooks\n"
    plant += "hooks.install_filter = lambda: None\n"
    assert "`--may-repeat sh`" in with_database("Shell", code=5, plant=plant)["error"]


@pytest.mark.parametrize(
    "job",
    ["Client", *(pytest.param(one, marks=needs_linux) for one in ("NativeClient", "ThreadClient"))],
)
def test_server_is_no_pass_until_it_is_named(texts, monkeypatch, job):
    with (
        socket.create_server(("127.0.0.1", 0), backlog=128) as tcp,
        socket.socket(socket.AF_UNIX) as local,
    ):
        local.bind("server")
        local.listen(128)
        monkeypatch.setenv("PORT", port := str(tcp.getsockname()[1]))
        name, given = f"localhost:{port}", f"127.0.0.1:{port}"
        if job == "ThreadClient":
            name, given = os.path.realpath("server"), "server"
        report = with_database(job, "--may-repeat", "localhost:1", code=5)
        assert [one["name"] for one in report["unseen_effects"]] == [name]
        assert f"--may-repeat {name}" in report["error"]
        if job != "NativeClient":
            check_passed(with_database(job, "--may-repeat", given))


# --- planted bugs in the engine ------------------------------------------------------------------

AFTER_RESUME = """
from engine.mapreduce import messages
from engine.mapreduce.scheduling.job_state import JobState
def apply(self, record, apply=JobState.apply):
    apply(self, record)
    if isinstance(record, messages.JobResumed) and not self.publishing:
        {}
JobState.apply = apply
"""


def test_split_that_the_engine_counts_twice_is_found(texts):
    plant = AFTER_RESUME.format("self.run_of, self.tasks_done = [0] * len(self.run_of), 0")
    report = chaos("wordcount", texts, "--seed", 1, code=1, plant=plant)
    difference = report["difference"]
    (word, expected), (_, found) = difference["expected"].split(), difference["found"].split()
    assert difference["key"] == repr(word)
    assert int(found) > int(expected)
    assert "bug in engine" in report["cause"]["advice"]


def test_counters_that_the_engine_loses_are_found(texts):
    plant = AFTER_RESUME.format("self._job_counters.clear()")
    report = chaos("Count", texts, "--seed", 1, "--no-experiments", code=1, plant=plant)
    assert report["difference"]["counter"] in ("lines", "words")


SOCKET_PAIR_BUG = """
from engine.mapreduce import messages
from engine.mapreduce.environments.forked_environment import ForkedEnvironment
def send(self, sends, send=ForkedEnvironment.send):
    for link, message in sends:
        if isinstance(message, messages.Reduce):
            message = message._replace(runs=message.runs[1:])
        send(self, [(link, message)])
ForkedEnvironment.send = send
"""
"""Loses a run of each reduce task."""


def test_bug_of_socket_pairs_is_found_and_its_seed_repeats_it(texts):
    out = chaos("wordcount", texts, "--seed", 1, code=1, plant=SOCKET_PAIR_BUG, as_json=False)
    assert "seed-1-2, over socket pairs:" in out
    assert "seed-1-2 used socket pairs" in out
    flags = out.split()[-1:]
    report = chaos("wordcount", texts, *flags, code=1, plant=SOCKET_PAIR_BUG)
    results = [(one["transport"], one["equal"]) for one in report["runs"]]
    assert results == [("ZeroMQ", True), ("socket pairs", False)]
    assert report["difference"]["transports"] == ["ZeroMQ", "socket pairs"]


# --- no verdict ----------------------------------------------------------------------------------


def test_run_without_a_hit_is_no_pass(texts):
    plant = (
        "from engine.testing.kill_tests.job_chaos import fault_plan, runner\n"
        "late = fault_plan.Fault(1, 'map', 'split read', 1000, 'worker', 'kill')\n"
        "runner.plan_faults = lambda seed, steps: [[late]]\n"
    )
    report = chaos("wordcount", texts, code=5, plant=plant)
    assert "No fault hit" in report["error"]
    assert [fault["hit"] for fault in report["runs"][0]["faults"]] == [False]


def test_runs_without_a_kind_of_fault_are_no_pass(texts):
    plant = (
        "from engine.testing.kill_tests.job_chaos import fault_plan, runner\n"
        "kill = fault_plan.Fault(1, 'map', 'split read', 1, 'worker', 'kill')\n"
        "runner.plan_faults = lambda seed, steps: [[kill]]\n"
    )
    assert "No kill of a coordinator" in chaos("wordcount", texts, code=5, plant=plant)["error"]


def test_job_without_output_is_no_pass(texts):
    report = chaos("grep", texts, "--set", "pattern=absent", code=5, plant=NO_FAULTS)
    assert "nothing was compared" in report["error"]


def test_hanging_run_is_no_pass(texts):
    plant = (
        "from engine.testing.kill_tests.job_chaos import fault_plan, runner\n"
        "runner.TIMEOUT_SECONDS, runner.TIMEOUT_FACTOR = 0.5, 0\n"
        "fault_plan.PAUSE_MS['coordinator'] = (10**9, 10**9)\n"
    )
    assert "hangs" in chaos("wordcount", texts, "--seed", 1, code=5, plant=plant)["error"]


@pytest.mark.parametrize("name", ["a.txt", "new.txt"])
def test_input_that_changes_gives_no_verdict(texts, name):
    plant = (
        "from engine.testing.kill_tests.job_chaos import runner\n"
        "def plan(*arguments, plan=runner.plan_faults):\n"
        f"    open('texts/{name}', 'w').write('other')\n"
        "    return plan(*arguments)\n"
        "runner.plan_faults = plan\n"
    )
    error = chaos("wordcount", texts, code=70, plant=plant)["error"]
    assert f"{name} changed during the test" in error


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("wordcount", "-"), 2, "save them in a file"),
        (("wordcount", "texts", "--out", "kv://store/counts/"), 2, "leave out --out"),
        (("wordcount", "texts", "--evidence", "texts"), 6, "name a new folder"),
        (("wordcount", "texts", "--evidence", "texts/run"), 2, "inside the input"),
        (("wordcount", "texts", "--evidence", "texts/a.txt/run"), 2, "--evidence"),
        (("wordcount", "texts", "--format", "xml", "--evidence", "run"), 2, "--format xml"),
        (("wordcount", "absent", "--evidence", "run"), 3, "absent"),
        (("Fragile", "texts"), 70, "ValueError: that is the question"),
    ],
)
def test_wrong_argument_gets_one_sentence(texts, tmp_path, arguments, code, words):
    before = sorted(tmp_path.rglob("*"))
    error = chaos(*arguments, code=code)["error"]
    assert words in error
    assert "\n" not in error
    assert sorted(tmp_path.rglob("*")) == before


# --- signals -------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_end_of_the_command_leaves_no_paused_process(texts, tmp_path, number):
    plant = (
        "from engine.testing.kill_tests.job_chaos import fault_plan, runner\n"
        "pause = fault_plan.Fault(1, '', 'part journaled', 1, 'coordinator', 'pause', 10**9)\n"
        "runner.plan_faults = lambda seed, steps: [[pause]]\n"
        "from engine_cmd.main import main; main()"
    )

    def is_paused(process):
        try:
            return process.status() == psutil.STATUS_STOPPED
        except psutil.NoSuchProcess:
            return False

    flags = "--evidence", "run"  # its folder stays
    with programs(tmp_path) as start:
        command = start("mr", "chaos", f"{JOBS}:Count", texts, *flags, code=plant)
        until(lambda: any(map(is_paused, command.family())), description="a paused coordinator")
        family = command.family()
        command.process.send_signal(number)
        assert command.wait() == (-number if number == signal.SIGKILL else status_after(number))
        until(lambda: not any(map(is_running, family)), description="the end of its processes")
    for out in tmp_path.glob("run/seed-*/out"):  # with a long path, its socket is elsewhere
        OutputDirectory(str(out)).release()


@pytest.mark.parametrize(
    ("job", "line", "number", "code", "verdict"),
    [
        ("OwnCounter", "DIFFERENT", signal.SIGTERM, 1, "failed"),
        ("Count", "experiment", signal.SIGTERM, 143, "undecided"),
        ("Count", "experiment", signal.SIGINT, 130, "undecided"),
    ],
)
def test_stopped_test_reports_what_it_has_found(texts, job, line, number, code, verdict):
    plant = only_experiments("reorder-map") + (
        "import signal\nfrom engine_cmd.instruments import mr_chaos\n"
        "mr_chaos.print_progress = "
        f"lambda text: {line!r} in text and signal.raise_signal({number:d})\n"
    )
    report = chaos(job, texts, "--evidence", "run", code=code, plant=plant)
    assert (report["verdict"], len(report["experiments"]) > 0) == (verdict, True)
    assert Path("run/control/log").exists()
    assert "stopped" in (report["cause"]["text"] if code == 1 else report["error"])


def test_process_of_another_group_gets_no_signal(texts, tmp_path):
    with programs(tmp_path) as start:
        bystander = start(code="import signal; signal.pause()")
        plant = (
            "import os\n"
            "from engine.testing.kill_tests.job_chaos.job_run import JobRun\n"
            "def on_point(self, packet, pipe, on_point=JobRun._on_point):\n"
            "    if packet['pid'] != self._pid:  # as if the pids of workers had been reused\n"
            f"        packet['pid'] = {bystander.pid}\n"
            "    on_point(self, packet, pipe)\n"
            "JobRun._on_point = on_point\n"
        )
        report = chaos("wordcount", texts, "--seed", 1, code=5, plant=plant)
        hit = {fault["target"] for one in report["runs"] for fault in one["faults"] if fault["hit"]}
        assert hit == {"coordinator"}
        assert bystander.running
