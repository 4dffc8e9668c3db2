"""The probes of a job, and the limit that `engine bench` finds with them.

Only the tests with `real_timeouts` depend on a speed. The others plant their bottlenecks in a fake
clock, or check lower bounds.
"""

import gzip
import json
import os
import pkgutil
import shlex
import shutil
import sys
import tempfile
from collections import Counter
from importlib import import_module
from itertools import pairwise
from pathlib import Path

import pytest
from bench.planted_delays import DELAY_SECONDS
from support import WATCHDOG, engine

from engine.bench.job_diagnosis import limit_findings, parts_table, serial_share, tasks_plot
from engine.bench.job_limits import PARTS, PartTime, TaskTime, divide_time, read_profile, read_tasks
from engine.bench.stopwatch import Measurement, TreeSample, TreeSampler, measure
from engine.mapreduce import execution
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.execution.task_output import TaskOutput
from engine.mapreduce.request import PROBE_VARIABLE

pytestmark = pytest.mark.forked_programs()
HERE = Path(__file__).parent
LINES = 4


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    shutil.copy(HERE / "limited_jobs.py", tmp_path / "jobs.py")
    shutil.copy(HERE / "planted_delays.py", tmp_path / "slow.py")
    (tmp_path / "lines.txt").write_text("".join(f"a line {n}\n" for n in range(LINES)))
    (tmp_path / "lines.jsonl").write_text('{"text": "a line"}\n' * LINES)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # so that workers are copies of the program


def measure_stages(program, arguments, bytecode, watch=None):
    """Return the measurement and the tasks of a command with one worker."""
    command = [sys.executable, *program.split(), *shlex.split(arguments), "--workers=1"]
    variables = {"PYTHONPYCACHEPREFIX": str(bytecode), "PYTHONDONTWRITEBYTECODE": ""}
    variables[PROBE_VARIABLE] = f"stages:{Path.cwd()}"
    ran = measure(command, Path.cwd(), os.environ | variables, timeout=WATCHDOG, watch=watch)
    assert ran.code == 0, Path("stderr").read_text()
    return ran, read_tasks(Path.cwd())


def run_job(probe, arguments):
    """Return a new folder with the files of the probe, and with the output in `out`."""
    work = Path(tempfile.mkdtemp(dir=Path.cwd()))
    flags = ["lines.txt", "--workers=1", "--reducers=2", f"--out={work}/out"]
    environment = os.environ | {PROBE_VARIABLE: probe and f"{probe}:{work}"}
    ran = engine("mr", "run", *shlex.split(arguments), *flags, env=environment)
    assert ran.code == 0, ran.err
    return work


# --- every executor and phase --------------------------------------------------------------------

COMMANDS = " ".join(
    f"--set '{name}=echo {part} >> delays; cat'"
    for name, part in [("map", "map"), ("combine", "map"), ("reduce", "reduce")]
)
CASES = [
    ("NativeExecutor", "mr run wordcount lines.txt"),
    ("NativeExecutor", "mr run wordcount lines.jsonl --field=text --ngram=2"),
    ("TokenExecutor", "mr run wordcount lines.txt --words=unicode --ngram=2"),
    ("TokenExecutor", "count lines.txt"),
    ("TokenExecutor", "count lines.jsonl --field=text --by=document"),
    ("SortExecutor", "mr run sort lines.txt"),
    ("GrepExecutor+GroupedOutput", "mr run grep lines.txt --set pattern=line"),
    ("IndexExecutor+GroupedOutput", "mr run index lines.jsonl --field=text"),
    ("StreamExecutor+GroupedOutput", f"mr run stream lines.txt {COMMANDS}"),
    ("PythonExecutor+GroupedOutput", "mr run slow.py:AllMethods lines.txt"),
    ("PythonExecutor+GroupedOutput", "mr run slow.py:Sampled lines.txt"),
    ("PythonExecutor+GroupedOutput", "mr run slow.py:Sampled lines.txt --on=inline"),
    ("PythonExecutor+GroupedOutput", "mr run slow.py:Steps lines.txt"),
    ("PythonExecutor+OrderedOutput", "mr run slow.py:MapOnly lines.txt"),
    ("BatchExecutor+GroupedOutput", "mr run slow.py:ReducedBatches lines.txt"),
    ("BatchExecutor+OrderedOutput", "mr run slow.py:Batches lines.txt"),
    ("BatchExecutor+TableOutput", "mr run slow.py:Batches lines.txt --format=parquet"),
]


@pytest.mark.parametrize(("executor", "command"), CASES, ids=lambda text: text[:50])
def test_each_planted_delay_counts_for_its_part(bytecode, executor, command):
    Path("delays").touch()
    ran, tasks = measure_stages("slow.py", f"{command} --reducers=2 --out=out.csv", bytecode)
    assert Path("executors").read_text().split()[0] == executor
    planted = Counter(Path("delays").read_text().split())
    applies = {
        "start": "slow.py" in command,
        "map": executor != "SortExecutor",
        "table": command.startswith("count"),
        "disk": False,
    }
    assert set(planted) == {part for part in PARTS if applies.get(part, True)}
    parts = divide_time(ran._replace(wall=ran.wall + planted.total() * DELAY_SECONDS), tasks, [])
    found = {name: part.share * planted.total() for name, part in parts.items()}
    assert found == pytest.approx({name: planted[name] for name in PARTS}, abs=0.1)
    in_order = sorted(tasks, key=lambda task: task.start)
    assert all(one.end <= later.start for one, later in pairwise(in_order))


def test_cases_cover_all_executors_and_outputs():
    for module in pkgutil.iter_modules(execution.__path__):
        import_module(f"{execution.__name__}.{module.name}")
    classes = [Executor, TaskOutput]
    for cls in classes:
        classes += cls.__subclasses__()
    names = {cls.__name__ for cls in classes if cls.__module__.startswith("engine.")}
    covered = {name for parts, _ in CASES for name in parts.split("+")}
    assert names - {"Executor", "CountExecutor", "_TextExecutor", "TaskOutput"} == covered
    assert all(len(cls.__bases__) == 1 for cls in classes)


@pytest.mark.parametrize("members", [{}, {"stages": {"_renamed": "map"}}])
def test_executor_without_valid_stages_cannot_be_defined(members):
    with pytest.raises(TypeError, match="stages"):
        type("Forgotten", (Executor,), members)


@pytest.mark.real_timeouts
@pytest.mark.parametrize(
    ("limit", "arguments"),
    [
        ("start", "jobs.py:SlowStart lines.txt --set seconds=2"),
        ("reading", "jobs.py:Ignoring nested.jsonl.gz"),
        ("map", "jobs.py:SlowMap lines.txt --set seconds=0.15"),
        ("map", "jobs.py:SlowOperator lines.txt"),
        ("shuffle", "jobs.py:LargeValues lines.txt"),
        ("reduce", "jobs.py:SlowSecondStep lines.txt --set seconds=0.2"),
        ("disk", "jobs.py:Blocked lines.txt --set seconds=0.15 --set fifo=fifo"),
    ],
)
def test_limit_is_found_with_the_real_clock(bytecode, limit, arguments):
    os.mkfifo("fifo")
    record = gzip.compress(b'{"a": %s}\n' % json.dumps([[{"b": 1.5}]] * 5000).encode())
    Path("lines.txt").write_text("".join(f"line {n}\n" for n in range(40)))
    Path("nested.jsonl.gz").write_bytes(record * 3000)
    sampler = TreeSampler(states=True)
    run = measure_stages("-m engine_cmd.main mr run --out=out", arguments, bytecode, sampler)
    shares = {name: part.share for name, part in divide_time(*run, sampler.samples).items()}
    if limit != "disk":
        del shares["disk"]  # other tests may keep it busy for any time
    assert max(shares, key=shares.get) == limit, shares


# --- the probes ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "arguments",
    [
        "wordcount --ngram=2",
        "sort --compress=gzip",
        "index --format=jsonl",
        "grep '--set=pattern=line 1'",
        "stream '--set=map=cut -c1-6' '--set=reduce=uniq -c'",
        "jobs.py:Summing --format=csv --record-timeout=60 --skip-bad=1",
        "jobs.py:Joining more.txt",
        "jobs.py:Averaging",
        "slow.py:Batches --format=csv",
        "slow.py:Steps",
    ],
    ids=lambda arguments: arguments.split()[0],
)
def test_timing_of_stages_does_not_change_the_output(arguments):
    def output(probe):
        files = run_job(probe, arguments).glob("out/mr-out-*")
        return {path.name: path.read_bytes() for path in files}

    shutil.copy("lines.txt", "more.txt")
    assert output("stages") == output("") != {}


def test_tasks_have_their_cpu_time_and_their_step():
    tasks = read_tasks(run_job("tasks", "jobs.py:SlowSecondStep --set seconds=0.01"))
    assert {task.method for task in tasks} == {"load", "start", "scan", "commit", "reduce"}
    assert not any(task.seconds for task in tasks)
    reduces = [task for task in tasks if task.method == "reduce"]
    assert len({task.job for task in reduces}) == 2
    assert sum(task.cpu for task in reduces) >= LINES * 0.01
    assert all(task.blocked + task.queued <= task.end - task.start for task in reduces)


def test_job_that_a_task_starts_is_a_part_of_that_task():
    tasks = read_tasks(run_job("tasks", "jobs.py:Delegating --set seconds=0.01"))
    assert len({task.pid for task in tasks}) == 2
    setup = max((task for task in tasks if task.method == "start"), key=lambda task: task.end)
    assert setup.cpu >= LINES * 0.01
    assert setup.blocked > 0


def test_profile_has_the_start_in_every_process():
    calls = {one.name: one.calls for one in read_profile(run_job("profile", "slow.py:Sampled"))}
    assert (calls["Hooks.__init__"], calls["Hooks.setup"], calls["Hooks.teardown"]) == (3, 2, 2)


# --- the diagnosis -------------------------------------------------------------------------------


def run_of(wall, cpu=0):
    return Measurement(wall, cpu, 0, 0, None, 0, False, 0)


def shares_of(parts):
    return {name: part.share for name, part in parts.items() if part.share}


def test_moments_are_divided_among_tasks_waits_and_planning():
    tasks = [
        TaskTime(1, "scan", 2, 6, {"reading": 1, "map": 3}),
        TaskTime(2, "scan", 2, 6, {"map": 4}),
        TaskTime(2, "reduce", 6, 9, {"reduce": 3}),
    ]
    sampled = [TreeSample(at, 0, frozenset(pids)) for at, pids in [(2, {1}), (3, ()), (9, {7})]]
    parts = divide_time(run_of(10), tasks, sampled)
    shares = {"planning": 0.2, "map": 0.35, "reduce": 0.3, "disk": 0.15}
    assert shares_of(parts) == pytest.approx(shares)
    assert (parts["map"].workers, parts["reduce"].workers) == pytest.approx((2, 1))


@pytest.mark.parametrize("contention", [0, 15])
def test_waiting_for_a_core_does_not_hide_a_sleeping_map(contention):
    second = 1 + contention  # the duration of one CPU second
    tasks = [
        TaskTime(1, "load", second, 2 * second, {}, 1, queued=contention, contention=contention),
        TaskTime(2, "scan", 2 * second, 2 * second + 3, {"map": 3}, blocked=3),
    ]
    parts = divide_time(run_of(2 * second + 3, cpu=2), tasks, [])
    assert shares_of(parts) == pytest.approx({"planning": 0.2, "start": 0.2, "map": 0.6})


def test_serial_share_counts_starts_and_single_tasks():
    spans = [("start", 0, 2), ("start", 0, 2), ("scan", 2, 6), ("scan", 2, 9)]
    tasks = [TaskTime(1, *span, {}) for span in spans]
    assert serial_share(run_of(10), tasks) == pytest.approx(6 / (6 + 8))
    assert serial_share(run_of(10), []) == 1
    series = tasks_plot(run_of(10), tasks, "2 workers").series
    assert {one.name: max(y for _, y in one.points) for one in series} == {"start": 2, "map": 2}


@pytest.mark.parametrize("limit", PARTS)
def test_advice_for_a_kernel_names_no_python_code(limit):
    parts = {limit: PartTime(0.9, 2)}
    (finding,) = limit_findings(parts, 2, "2 workers", is_kernel=True, has_profile=False)
    assert not any(word in finding for word in ("combine", "--profile", "__init__", "own map"))
    assert parts_table(parts, "2 workers").rows[1][:2] == [limit, "90%"]


def test_parts_that_one_run_cannot_rank_are_named_together_without_advice():
    shares = {"planning": 0.2, "map": 0.38, "shuffle": 0.42}
    parts = {name: PartTime(share, 2) for name, share in shares.items()}
    assert limit_findings(parts, 2, "2 workers", is_kernel=True, has_profile=False) == [
        "The limit is shuffle or map: 42% and 38% of one run with 2 workers."
    ]
