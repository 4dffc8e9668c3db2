"""`engine bench mr` and `engine bench count` as a user runs them. No test depends on a speed."""

import gzip
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support import WATCHDOG, ci_or_full, engine, eventually, in_soak, is_running, run, status_after

from engine.bench.job_benchmark import _answer
from engine.bench.job_runs import JobProgram, PrintingCount, Row
from engine.bench.rounds import Run, RunOutput
from engine.bench.stopwatch import Measurement, TreeSampler, measure
from engine.runtime.system import can_watch_threads, usable_cores
from engine_cmd.instruments.bench_jobs import _worker_counts

pytestmark = pytest.mark.forked_programs(
    "engine_cmd.instruments.bench", "engine_cmd.instruments.bench_mr"
)
JOBS = Path(__file__).with_name("limited_jobs.py")
needs_duets = pytest.mark.skipif(not can_watch_threads(), reason="duets need Linux")
LINES = 20
ONCE = ("--workers", "2,2", "--rounds", "1")


@pytest.fixture(scope="module")
def bytecode(bytecode):
    """Return a folder with the byte code of a job; compiling it would count as planning."""
    environment = os.environ | {"PYTHONPYCACHEPREFIX": str(bytecode), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-m", "engine_cmd.main", "mr", "run", f"{JOBS}:Lines", str(JOBS)]
    assert run([*command, "--top=1", "--workers=1"], env=environment).code == 0
    return bytecode


@pytest.fixture(autouse=True)
def folder(tmp_path, bytecode, monkeypatch):
    """The user's folder, as the current one. All runs share their byte code, which saves time."""
    for name in ("user", "tmp"):
        (tmp_path / name).mkdir()
    shutil.copy(JOBS, tmp_path / "user/jobs.py")
    (tmp_path / "user/lines.txt").write_text("".join(f"line {n}\n" for n in range(LINES)))
    monkeypatch.chdir(tmp_path / "user")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(bytecode))
    monkeypatch.setenv("PYTHONHASHSEED", ci_or_full("0", "random"))  # with 0, workers are forked
    yield tmp_path / "user"
    assert not os.listdir(tmp_path / "tmp")


def bench(*arguments, code=0):
    ran = engine("bench", "mr", *arguments, "--json", "--no-html")
    assert ran.code == code, ran.out + ran.err
    return json.loads(ran.out)


def samples(case, key):
    return case["metrics"][key]["samples"]


# --- the whole command ---------------------------------------------------------------------------


def test_word_count_of_a_generated_text_has_all_figures_and_plots(folder):
    ran = engine("bench", "mr", "--size", "1M", "--workers", "2", "--rounds", "2", "--json")
    assert ran.code == 0, ran.err
    order = [line.split(",")[0] for line in ran.err.splitlines() if " with " in line][:6]
    assert [line.removeprefix("engine: ") for line in order] == [
        *("warm-up with 2 workers", "warm-up with 1 worker"),
        *("round 1 of 2 with 1 worker", "round 1 of 2 with 2 workers"),
        *("round 2 of 2 with 2 workers", "round 2 of 2 with 1 worker"),
    ]
    result = json.loads(ran.out)
    one, two = result["cases"]
    assert (one["workers"], two["workers"], result["settings"]["bytes"]) == (1, 2, 1 << 20)
    seconds = samples(two, "seconds")
    assert samples(two, "mb_per_second") == pytest.approx([1.048576 / each for each in seconds])
    speed_ups = [a / b for a, b in zip(samples(one, "seconds"), seconds, strict=True)]
    assert samples(two, "speed_up") == pytest.approx(speed_ups)
    assert samples(two, "efficiency") == pytest.approx([50 * each for each in speed_ups])
    assert min(samples(two, "cpu_seconds")) > 0
    assert min(samples(two, "memory_mb")) >= min(samples(two, "largest_mb")) > 10
    assert all(metric["spread"] is not None for metric in two["metrics"].values())
    assert (result["machine"]["free_cores"] or 0) <= os.cpu_count()
    assert result["outputs_equal"]
    assert sum(part["share"] for part in result["parts"].values()) == pytest.approx(1)
    speed_up, tasks, *_ = result["plots"]
    assert speed_up["series"][1] == {"name": "ideal", "points": [[1, 1], [2, 2]], "ideal": True}
    for series in tasks["series"]:
        assert max(value for _, value in series["points"]) > 0, series["name"]
    assert result["page"] == str(folder / "bench-mr.html")
    (folder / "a.json").write_text(ran.out)
    assert engine("bench", "compare", "a.json", "a.json").code in (0, 5)


def test_two_versions_alternate_and_are_compared():
    versions = "jobs.py:Lines", "lines.txt", "--against", "jobs.py:Summing", "--method=turns"
    ran = engine("bench", "mr", *versions, "--workers=1", "--rounds=2", "--json")
    assert re.findall(r"engine: round \d .*\((.)\)", ran.err) == ["A", "B", "B", "A"]
    comparison = json.loads(ran.out)["comparison"]
    assert ran.code == {"ok": 0, "worse": 1, "undecided": 5}[comparison["verdict"]]
    assert comparison["method"] == "turns"
    assert all(change["judged"] for change in comparison["changes"])
    assert "in alternating rounds" in Path("bench-mr.html").read_text()


def test_different_outputs_of_two_versions_come_first_and_fail():
    versions = "jobs.py:Lines", "lines.txt", "--against", "wordcount"
    ran = engine("bench", "mr", *versions, "--workers=1", "--rounds=2", "--threshold=1000")
    assert ran.code == 1
    assert re.match(r"The outputs are not equal: mr-out-\d differs .*\(A\).*\(B\)\.\n", ran.out)
    assert "are equal" not in ran.out


VERSION = """
import time
from jobs import Lines, burn
{top}
class Version(Lines):
    def __init__(self, **settings):
        super().__init__(**settings)
        {init}
    def map(self, document, line):
        {map}
        yield line, 1
"""


def write_version(**code):
    Path("new.py").write_text(VERSION.format(**{"top": "", "init": "", "map": ""} | code))


@needs_duets
@pytest.mark.parametrize(
    "code",
    [
        pytest.param({"top": "time.sleep(0.8)"}, marks=in_soak),
        {"init": "time.sleep(0.4)"},  # in the first process, and again in the workers
        pytest.param({"map": f"time.sleep({0.8 / LINES})"}, marks=in_soak),
        {"map": f"burn({0.8 / LINES})"},  # one task has it all
    ],
    ids=str,
)
def test_critical_path_has_waits_and_work_that_is_not_divided(code):
    write_version(**code)
    comparison = bench("new.py", "lines.txt", "--against=jobs.py:Lines", *ONCE, code=5)[
        "comparison"
    ]
    judged = {one["metric"]: one for one in comparison["changes"] if one["judged"]}
    assert (comparison["method"], *judged) == ("duet", "cpu_seconds", "largest_mb", "path_seconds")
    assert judged["path_seconds"]["after"] > 0.65


@needs_duets
def test_versions_that_write_one_file_run_in_turns(folder):
    write_version(map="open('cache', 'w').close()")
    result = bench("new.py", "lines.txt", "--against=new.py", *ONCE, code=5)
    assert result["comparison"]["reason"] == f"A and B share the file {folder / 'cache'}"
    assert result["findings"][-1].startswith("Method: turns, because A and B share")


@needs_duets
@pytest.mark.real_timeouts
def test_comparison_stops_early_and_has_few_turns():
    write_version(init="time.sleep(0.2)")
    result = bench("new.py", "lines.txt", "--against=jobs.py:Lines", "--workers=1", code=1)
    assert result["comparison"]["rounds"] < 10
    assert len(samples(result["cases"][0], "seconds")) < result["comparison"]["rounds"]


def test_series_of_sizes_shows_growth_and_the_serial_share():
    result = bench("--size", "200K,100K", *ONCE)
    names = [case["name"] for case in result["cases"]]
    assert names == ["size=200K, 2 workers", "size=100K, 2 workers"]
    assert result["findings"][0].startswith("From size=100K to 200K (×2), 2 workers: time ×")
    assert [x for x, _ in result["plots"][0]["series"][0]["points"]] == [100 << 10, 200 << 10]
    assert 0 < result["serial_share"] <= 1
    assert f"{result['serial_share']:.0%} of the job runs alone" in " ".join(result["findings"])


def test_parameter_reaches_the_flags_and_inputs_of_the_job(folder):
    shutil.copy("lines.txt", "0.txt")
    (folder / "0.5.txt").write_text("one line\n")
    job = "jobs.py:SlowMap", "{s}.txt", "--set=seconds={s}", "--parameter=s=0,0.5"
    result = bench(*job, *ONCE)
    assert samples(result["cases"][1], "cpu_seconds")[0] > 0.5
    assert (result["settings"]["bytes"], result["outputs_equal"]) == (9, True)


@pytest.mark.parametrize(
    ("flags", "corpora"),
    [
        ("--top 3 --lower --against lines.txt", 2),
        ("--ngram 1-2 --out lines.csv.gz --force", 1),
        ("--format jsonl --by document", 1),
    ],
)
def test_count_is_measured_with_its_flags(folder, flags, corpora):
    before = sorted(os.listdir())
    own = "--workers=2", "--rounds=1", "--json", "--no-html"
    ran = engine("bench", "count", "lines.txt", *flags.split(), *own)
    assert ran.code == 0, ran.out
    result = json.loads(ran.out)
    assert result["kind"] == "count"
    assert result["settings"]["bytes"] == corpora * os.path.getsize("lines.txt")
    runs = 4 if "--out" in flags else 2  # the warm-ups of a printed table give only its summary
    assert f"The outputs and counters of all {runs} runs are equal." in result["findings"]
    assert sorted(os.listdir()) == before


def test_count_has_the_flags_of_engine_count():
    def flags(*command):
        return set(re.findall(r"(?m)^  (--[\w-]+)", engine(*command, "--help").out))

    assert flags("count") - flags("bench", "count") == {"--resume"}


def test_ctrl_c_reports_the_finished_rounds():
    job = ["jobs.py:Lines", "lines.txt", "--workers=1", "--rounds=1000", "--json"]
    command = [sys.executable, "-m", "engine_cmd.main", "bench", "mr", *job]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert any(b"round 3 of" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        result = json.loads(process.communicate()[0])
    assert (process.returncode, result["interrupted"]) == (status_after(signal.SIGINT), True)
    assert len(samples(result["cases"][0], "seconds")) >= 2
    assert "Interrupted: the figures are from" in Path(result["page"]).read_text()


def test_version_that_needs_more_memory_is_worse():
    versions = "jobs.py:Ballast", "lines.txt", "--against", "jobs.py:Lines"
    comparison = bench(*versions, "--workers=1", "--rounds=3", code=1)["comparison"]
    verdicts = {one["metric"]: one["verdict"] for one in comparison["changes"]}
    assert (verdicts["largest_mb"], comparison["warnings"]) == ("worse", [])


def test_one_round_and_an_empty_output_show_nothing():
    result = bench("grep", "lines.txt", "--set=pattern=absent", "--against=grep", *ONCE, code=5)
    assert result["findings"][1].startswith("undecided: ")
    assert "no results were compared" in result["findings"][2]


def test_default_is_every_core_and_books_are_repeated(folder):
    (folder / "texts").mkdir()
    (folder / "texts/book.txt").write_text("to be or not to be\n" * 50)
    result = bench("--books", "texts", "--size", "95000", "--rounds", "1", "--profile")
    assert result["settings"]["bytes"] == 100 * 951
    assert result["cases"][-1]["workers"] == usable_cores()
    assert (
        "There is no profile: compiled kernels do all the work of this job." in result["findings"]
    )


def test_worker_counts_go_up_to_n():
    assert _worker_counts("1") == [1]
    assert _worker_counts("12") == [1, 2, 3, 4, 8, 12]
    assert _worker_counts("8,2") == [2, 8]


def test_own_job_is_profiled_and_nothing_of_the_user_changes(folder, monkeypatch):
    monkeypatch.delenv("PYTHONPYCACHEPREFIX")
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    before = {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}
    job = ("jobs.py:SlowMap", "--profile", "lines.txt", "--set", "seconds=0.02")
    ran = engine("bench", "mr", *job, *ONCE, "--no-html")
    assert ran.code == 0, ran.err
    assert {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))} == before
    table = ran.out.partition("hottest functions; own time includes libraries\n")[2]
    rows = [line.split() for line in table.partition("\n\n")[0].splitlines()[1:]]
    assert {row[0] for row in rows} >= {"burn", "SlowMap.map", "SlowMap.cheap", "Lines.reduce"}
    assert (rows[0][0], rows[0][4].split(":")[0]) == ("burn", "jobs.py")
    assert LINES <= int(rows[0][3]) <= 2 * LINES  # the idle worker may run a copy of a slow task
    assert "The limit is " in ran.out
    assert "The input has only 1 split, so not all of the 2 workers can map" in ran.out


def test_small_input_is_mapped_by_all_workers(folder):
    shutil.copy("lines.txt", "more.txt")
    (folder / "met").mkdir()
    result = bench("jobs.py:Meeting", "*.txt", "--set", "folder=met", *ONCE)
    assert not any("split" in finding for finding in result["findings"])
    assert max(megabytes for _, megabytes in result["plots"][2]["series"][0]["points"]) > 1


def test_flags_of_the_job_reach_it(folder):
    (folder / "-a.jsonl.gz").write_bytes(gzip.compress(b'{"t": "To be"}\n{"t": 1\n'))
    flags = ["--field=t", "--fold-case", "--skip-bad=1", "--format=csv", "--memory=64M"]
    ran = engine("bench", "mr", *ONCE, "--json", *flags, "--", "wordcount", "-a.jsonl.gz")
    assert (ran.code, json.loads(ran.out)["settings"]["flags"]) == (0, flags)
    assert "has skipped 1 bad record," in ran.err
    flags.remove("--skip-bad=1")
    assert "-a.jsonl.gz" in bench("wordcount", "./-a.jsonl.gz", *flags, code=1)["error"]


@pytest.mark.parametrize(
    ("job", "what"), [("PidInOutput", "mr-out-"), ("PidInCounter", "the counters differ between")]
)
def test_unequal_outputs_fail(job, what):
    result = bench(f"jobs.py:{job}", "lines.txt", *ONCE, code=1)
    assert not result["outputs_equal"]
    assert result["findings"][0].startswith(f"The outputs are not equal: {what}")


def test_failing_job_prints_its_own_error_once():
    ran = engine("bench", "mr", "jobs.py:Failing", "lines.txt")
    assert (ran.code, ran.out, ran.err.count("warm-up")) == (1, "", 1)
    assert "1 // 0" in ran.err
    assert "ZeroDivisionError" in ran.err.splitlines()[-1]


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("wordcount -", 2, "can be read only once"),
        ("wordcount fifo", 2, "can be read only once"),
        ("wordcount /dev/stdin", 2, "can be read only once"),
        ("wordcount missing.txt", 3, "missing.txt"),
        ("wordcount empty.txt", 2, "nothing to measure"),
        ("wordcount .", 2, "is among the inputs ."),
        ("wordcont lines.txt", 3, "wordcont"),
        ("wordcount lines.txt --size 1M", 2, "without INPUT"),
        ("--size 0", 2, "nothing to measure"),
        ("--html x.html --no-html", 2, "not allowed with"),
        ("wordcont", 3, "wordcont"),
        ("--size much", 2, "is not a size"),
        ("--books missing", 3, "engine data fetch --out missing"),
        ("--scratch missing", 2, "make it first"),
        ("--workers 1,x", 2, "a list such as"),
        ("--memory much", 2, "not an amount of memory"),
        ("count lines.txt", 3, "`engine bench count`"),
        ("wordcount lines.txt --top 10", 2, "`engine bench count`"),
        ("wordcount lines.txt --against 'wc -w lines.txt'", 3, "`engine bench run "),
        ("wordcount lines.txt --against script.py", 2, "script.py defines no Job; measure"),
        ("--method turns", 2, "is for a comparison"),
        ("--size 1M,x", 2, "is not a size"),
        ("--parameter n=1,2", 2, "write {n} where"),
        ("--out out", 2, "unrecognized arguments"),
    ],
)
def test_wrong_argument_gets_one_sentence(folder, arguments, code, text):
    os.mkfifo("fifo")
    (folder / "empty.txt").touch()
    (folder / "script.py").write_text("import sys\nopen(sys.argv[1])\n")
    ran = engine("bench", "mr", *shlex.split(arguments))
    (sentence,) = (line for line in ran.err.splitlines() if "warm-up" not in line)
    assert (ran.code, ran.out) == (code, "")
    assert text in sentence


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_signal_leaves_no_process(folder, tmp_path, number):
    job = ["jobs.py:Endless", "lines.txt", "--set", "started=started"]
    command = [sys.executable, "-m", "engine_cmd.main", "bench", "mr", *job]
    with subprocess.Popen(command, stderr=subprocess.PIPE, process_group=0) as process:
        try:
            eventually((folder / "started").exists)
            children = psutil.Process(process.pid).children(recursive=True)
            (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
            _, err = process.communicate()
        finally:
            process.kill()
    assert b"Traceback" not in err
    assert len(children) >= 3
    eventually(lambda: not any(map(is_running, children)))
    if number == signal.SIGKILL:
        shutil.rmtree(*(tmp_path / "tmp").glob(".engine-result-*"))
    else:
        assert process.returncode == status_after(number)


USES_GLOBAL = """
from engine.mapreduce import Job
VALUE = {}
class Uses(Job):
    def map(self, document, line):
        yield line, bool(VALUE)
"""


def test_memory_that_workers_share_is_not_counted_for_each(folder):
    (folder / "job.py").write_text(USES_GLOBAL.format("b'x' * 200_000_000"))
    (case,) = bench("job.py", "lines.txt", *ONCE)["cases"]
    # Four processes have it. A sample during their starts or exits may count it about twice.
    assert 200 < samples(case, "memory_mb")[0] < 600


def test_job_that_falls_back_to_one_process_gets_no_limit(folder):
    (folder / "job.py").write_text(USES_GLOBAL.format("open('job.log', 'w')"))
    findings = " ".join(bench("job.py", "lines.txt", *ONCE, "--profile")["findings"])
    assert re.search("ran in one process, since .*job.py, line 3", findings)
    assert not re.search("The limit is|compiled kernels", findings)


# --- the choice of workers -----------------------------------------------------------------------

LOG_COMMANDS = """
import sys
if "engine_cmd.main" in sys.orig_argv or sys.orig_argv[1].endswith("/engine"):
    with open("../commands", "a") as log:
        print(*(word.partition("=")[0] for word in sys.orig_argv), file=log)
"""


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Return a function that lists the command lines of all runs, without the values of flags."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(LOG_COMMANDS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
    pattern = r"(?m)^\S+ (?:-m )?\S+ ((?:mr run|count) .*)"
    return lambda: re.findall(pattern, (tmp_path / "commands").read_text())


@pytest.fixture
def two_cores():
    if usable_cores() < 2 or not hasattr(os, "sched_setaffinity"):
        pytest.skip("needs two cores, and an affinity mask")
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(cores)[:2])
    yield
    os.sched_setaffinity(0, cores)


def bench_on_two_cores(*arguments, code=0):
    """Run a benchmark in a new interpreter, which inherits the affinity mask of `two_cores`."""
    command = [sys.executable, "-m", "engine_cmd.main", "bench", *arguments]
    ran = run([*command, "--rounds=1", "--json", "--no-html"])
    assert ran.code == code, ran.out + ran.err
    return json.loads(ran.out)


def rows(result):
    return [(case["name"], case["workers"], case["default"]) for case in result["cases"]]


@pytest.mark.usefixtures("two_cores")
@pytest.mark.parametrize(
    ("arguments", "plain"),
    [
        ("count lines.txt", "count --scratch lines.txt"),
        ("mr wordcount lines.txt", "mr run --out --json wordcount lines.txt"),
        ("mr jobs.py:Lines lines.txt", "mr run --out --json jobs.py:Lines lines.txt"),
    ],
)
def test_small_input_is_measured_and_diagnosed_without_workers(commands, arguments, plain):
    result = bench_on_two_cores(*arguments.split())
    assert rows(result) == [
        ("default workers", 1, True),
        ("1 worker", 1, False),
        ("2 workers", 2, False),
    ]
    timed, *_, diagnosed = commands()[-4:]
    assert timed == diagnosed == plain
    answer, limit, *_ = result["findings"]
    assert re.fullmatch(r"Without --workers, a run takes \S+ s \(\S+ MB/s\) with 1 worker.", answer)
    assert re.match("The limit is .* of one run with default workers", limit)
    assert result["parts"]["map"]["share"] > 0 < result["parts"]["reduce"]["share"]
    assert (result["serial_share"], result["outputs_equal"]) == (None, True)


@pytest.mark.usefixtures("two_cores")
def test_large_input_has_the_default_run_as_its_last_row(commands):
    result = bench_on_two_cores("mr", "--size=17M")
    assert rows(result) == [("1 worker", 1, False), ("2 workers", 2, True)]
    assert ["--workers" in command for command in commands()[-3:]] == [True, False, False]
    assert re.match(r"Without --workers, .* with 2 workers\.", result["findings"][0])


@pytest.mark.usefixtures("two_cores")
def test_growth_does_not_mix_choices_of_workers():
    result = bench_on_two_cores("mr", "--size=100K,17M")
    assert rows(result) == [
        ("size=100K, default workers", 1, True),
        ("size=100K, 2 workers", 2, False),
        ("size=17M, 2 workers", 2, True),
    ]
    assert {entry["curve"] for entry in result["growth"]} == {"2 workers"}


@needs_duets
@pytest.mark.usefixtures("two_cores")
def test_jobs_are_compared_in_duets_with_all_workers_even_on_a_small_input():
    comparison = bench_on_two_cores("mr", "--size=100K", "--against=wordcount", code=5)[
        "comparison"
    ]
    paths = [one["case"] for one in comparison["changes"] if one["metric"] == "path_seconds"]
    assert (paths, comparison["reason"]) == (["2 workers"], "")


def test_printed_tables_are_compared_without_their_times(tmp_path):
    def output(text):
        (tmp_path / "stdout").write_text(text)
        (tmp_path / "stderr").touch()
        return count.read_output("round", tmp_path, Measurement(1, 1, 0, 0, None, 0, False, 0))

    count = PrintingCount(Row("", [], ["lines.txt"], None, tmp_path), "")
    count.warm_ups.append(Run("warm-up", None, RunOutput(1, {}, True, {}), [], []))
    printed = engine("count", "lines.txt", "--top=all").out + "1  filler\n" * 10_000
    slower = printed.replace(" in ", " in 10").replace("r)", "r); 2 workers died and were replaced")
    assert output(slower).digests == output(printed).digests != output(f"{printed}1  a\n").digests
    assert output(printed.replace("line", "lime")).digests != output(printed).digests
    assert (output(printed).summary["deaths"], output(slower).summary["deaths"]) == (0, 2)


@pytest.mark.parametrize(
    ("one", "two", "is_large", "ending"),
    [
        ([2, 2.02, 1.98], [1, 1, 1], True, " times as fast as with 1 worker."),
        ([2, 0.9, 1.2], [1, 1, 1], True, "with 2 workers."),
        ([2], [1], True, "with 2 workers."),
        ([2, 2.02, 1.98], [1, 1, 1], False, "with 1 worker; with --workers 2 it is 2.00 times"),
        ([1, 1, 1], [2, 2.02, 1.98], False, "MB/s) with 1 worker."),
    ],
)
def test_answer_has_a_speed_up_only_if_the_rounds_show_one(tmp_path, one, two, is_large, ending):
    programs = []
    for workers, times in enumerate((one, two), 1):
        programs.append(program := JobProgram("", Row("", [], [], workers, tmp_path), "grep"))
        for seconds in times:
            cost = Measurement(seconds, 1, 0, 0, None, 0, False, 0)
            program.turns.append(Run("round", cost, RunOutput(10**6, {}, True, {}), [], []))
    assert ending in _answer(programs[is_large], programs)


# --- the stopwatch -------------------------------------------------------------------------------

PARENT_AND_ORPHAN = """
import os, time
read, write = os.pipe()
is_parent = os.fork()
memory = b"x" * 100_000_000
if is_parent:
    os.read(read, 1)
    while not os.path.exists("seen"):
        time.sleep(0.01)
    raise SystemExit(3)
while time.process_time() < 0.3:
    pass
os.write(write, b"!")
time.sleep(600)
"""


def test_stopwatch_counts_the_whole_tree_and_ends_orphans(folder):
    class Sampler(TreeSampler):
        def __call__(self, launcher):
            if self.samples and self.samples[-1].resident > 200e6:
                (folder / "seen").touch()
            return super().__call__(launcher)

    command = [sys.executable, "-c", PARENT_AND_ORPHAN]
    ran = measure(command, folder, os.environ, timeout=WATCHDOG, watch=Sampler())
    assert (ran.code, ran.timed_out, ran.left_behind > 0) == (3, False, True)
    assert ran.tree > 200e6 > ran.largest > 100e6
    assert min(ran.cpu, ran.wall) > 0.25


def test_stopwatch_ends_a_command_at_its_timeout(folder):
    ran = measure(["sleep", "600"], folder, os.environ, timeout=0.05)
    assert (ran.code, ran.timed_out) == (-signal.SIGKILL, True)


def test_text_that_cannot_fit_is_refused(folder):
    ran = engine("bench", "mr", "--size", "900000G")
    assert (ran.code, "give a smaller --size" in ran.err) == (2, True)


def test_profile_of_a_join_has_only_the_users_functions(folder):
    (folder / "more.txt").write_text("line 1\n")
    result = bench("jobs.py:Joining", "lines.txt", "more.txt", *ONCE, "--profile")
    assert {os.path.basename(row["file"]) for row in result["profile"]} == {"jobs.py"}
