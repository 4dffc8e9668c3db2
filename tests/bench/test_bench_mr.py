"""`engine bench mr` as a user runs it, and the limits that it finds in planted jobs.

No test depends on a speed: a planted job needs many times more CPU time in one part than in all
others together.
"""

import gzip
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support import WATCHDOG, ci_or_full, engine, eventually, is_running, run, status_after

from engine.bench.job_limits import PARTS, TaskTime, divide_time
from engine.bench.job_runs import JobRunner
from engine.bench.stopwatch import Measurement, TreeSample, TreeSampler, measure
from engine.runtime.system import usable_cores
from engine_cmd.instruments.bench_mr import _worker_counts

pytestmark = pytest.mark.forked_programs(
    "engine_cmd.instruments.bench", "engine_cmd.instruments.bench_mr"
)
JOBS = Path(__file__).with_name("limited_jobs.py")
LINES = 20
ONCE = ("--workers", "2,2", "--rounds", "1")


@pytest.fixture(scope="module")
def bytecode(tmp_path_factory):
    """Return a folder with the byte code of a job; compiling it would count as planning."""
    cache = tmp_path_factory.mktemp("bytecode")
    environment = os.environ | {"PYTHONPYCACHEPREFIX": str(cache), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-m", "engine_cmd.main", "mr", "run", f"{JOBS}:Lines", str(JOBS)]
    assert run([*command, "--top=1", "--workers=1"], env=environment).code == 0
    return cache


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
    speed_up, tasks, _ = result["plots"]
    assert speed_up["series"][1] == {"name": "ideal", "points": [[1, 1], [2, 2]], "ideal": True}
    for series in tasks["series"]:
        assert max(value for _, value in series["points"]) > 0, series["name"]
    assert result["page"] == str(folder / "bench-mr.html")
    (folder / "a.json").write_text(ran.out)
    assert engine("bench", "compare", "a.json", "a.json").code in (0, 5)


def test_two_versions_alternate_and_are_compared():
    versions = "jobs.py:Lines", "lines.txt", "--against", "wordcount"
    ran = engine("bench", "mr", *versions, "--workers=1", "--rounds=2", "--json")
    assert re.findall(r"engine: round \d .*\((.)\)", ran.err) == ["A", "B", "B", "A"]
    comparison = json.loads(ran.out)["comparison"]
    assert ran.code == {"ok": 0, "worse": 1, "undecided": 5}[comparison["verdict"]]
    assert "The two versions give different results" in ran.err
    assert "in alternating rounds" in Path("bench-mr.html").read_text()


def test_version_that_needs_more_memory_is_worse():
    versions = "jobs.py:Ballast", "lines.txt", "--against", "jobs.py:Lines"
    comparison = bench(*versions, "--workers=1", "--rounds=3", code=1)["comparison"]
    verdicts = {one["metric"]: one["verdict"] for one in comparison["changes"]}
    assert (verdicts["largest_mb"], comparison["warnings"]) == ("worse", [])


def test_one_round_and_an_empty_output_show_nothing():
    result = bench("grep", "lines.txt", "--set=pattern=absent", "--against=grep", *ONCE, code=5)
    assert result["findings"][0].startswith("undecided: ")
    assert "no results were compared" in result["findings"][1]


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
    assert {row[0] for row in rows} == {"burn", "SlowMap.map", "SlowMap.cheap", "Lines.reduce"}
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
        ("wordcount .", 2, "would become a part of the input ."),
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
        ("--out out", 2, "unrecognized arguments"),
    ],
)
def test_wrong_argument_gets_one_sentence(folder, arguments, code, text):
    os.mkfifo("fifo")
    (folder / "empty.txt").touch()
    ran = engine("bench", "mr", *arguments.split())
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


# --- limits --------------------------------------------------------------------------------------


def shares_of(work, *arguments):
    probed, tasks = JobRunner(arguments, work, lambda _: None).time_stages(1)
    parts = divide_time(probed.measurement, tasks, probed.samples)
    return {name: part.share for name, part in parts.items()}


@pytest.mark.real_timeouts
@pytest.mark.parametrize(
    ("limit", "arguments"),
    [
        ("planning", "jobs.py:SlowStart lines.txt --set seconds=0.4"),
        ("reading", "jobs.py:Ignoring nested.jsonl.gz"),
        ("map", "jobs.py:SlowMap lines.txt --set seconds=0.15"),
        ("map", "jobs.py:SlowOperator lines.txt"),
        ("shuffle", "jobs.py:LargeValues lines.txt"),
        ("reduce", "jobs.py:SlowSecondStep lines.txt --set seconds=0.2"),
        ("disk", "jobs.py:Blocked lines.txt --set seconds=0.15 --set fifo=fifo"),
    ],
)
def test_planted_limit_is_found(folder, tmp_path, limit, arguments):
    """Shares are of the elapsed time, so on a busy computer the start of the job may outweigh
    the planted part."""
    os.mkfifo("fifo")
    lines = 2 * LINES
    record = gzip.compress(b'{"a": %s}\n' % json.dumps([[{"b": 1.5}]] * 5000).encode())
    (folder / "lines.txt").write_text("".join(f"line {n}\n" for n in range(lines)))
    (folder / "nested.jsonl.gz").write_bytes(record * 75 * lines)
    shares = shares_of(tmp_path, *arguments.split())
    if limit != "disk":
        del shares["disk"]  # other tests may keep it busy for any time
    assert max(shares, key=shares.get) == limit, shares


@pytest.mark.parametrize(
    "arguments",
    [
        ("wordcount", "--ngram=2"),
        ("sort", "--compress=gzip"),
        ("index", "--format=jsonl"),
        ("grep", "--set=pattern=line 1"),
        ("stream", "--set=map=cut -c1-6", "--set=reduce=uniq -c"),
        ("jobs.py:Summing", "--format=csv", "--record-timeout=60", "--skip-bad=1"),
        ("jobs.py:Joining", "more.txt"),
    ],
    ids=lambda arguments: arguments[0],
)
def test_probes_do_not_change_the_output_of_any_executor(tmp_path, arguments):
    shutil.copy("lines.txt", "more.txt")
    runner = JobRunner([*arguments, "lines.txt"], tmp_path, lambda _: None)
    probed, tasks = runner.time_stages(1)
    assert {task.method for task in tasks} == {"scan", "commit", "reduce"}
    assert any(task.seconds["shuffle"] for task in tasks)
    assert any(task.seconds["map"] for task in tasks) == (arguments[0] != "sort")
    assert probed.digests == runner.run("plain run", 1).digests != {}


def test_moments_are_divided_among_tasks_waits_and_planning():
    def task(pid, start, end, **seconds):
        return TaskTime(pid, "scan", start, end, dict.fromkeys(PARTS[1:-1], 0) | seconds)

    tasks = [task(1, 2, 6, reading=1, map=3), task(2, 2, 6, map=4), task(2, 6, 9, reduce=3)]
    waits = [(2, {1}), (3, ()), (9, {7})]
    sampled = [TreeSample(at, 0, frozenset(pids)) for at, pids in waits]
    parts = divide_time(Measurement(10, 0, 0, 0, 0, None, 0, False, 0), tasks, sampled)
    shares = {"planning": 0.2, "reading": 0, "map": 0.35, "shuffle": 0, "reduce": 0.3, "disk": 0.15}
    assert {name: part.share for name, part in parts.items()} == pytest.approx(shares)
    assert (parts["map"].workers, parts["reduce"].workers) == pytest.approx((2, 1))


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
