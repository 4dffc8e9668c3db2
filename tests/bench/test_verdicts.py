"""The critical path, the rule for stopping, and growth, with runs whose figures are made up."""

import math
import random
import re
from collections import Counter

import pytest

from engine.bench import command_benchmark, growth, rounds, schedule
from engine.bench.command_benchmark import CommandBenchmark
from engine.bench.command_runs import Command
from engine.bench.compare import MetricPair, compare_pairs
from engine.bench.conflicts import WarmUp
from engine.bench.critical_path import Interval, concurrency_of, job_path
from engine.bench.footprint import Footprint
from engine.bench.growth import NO_PARAMETER, Parameter, growth_verdict
from engine.bench.job_limits import TaskTime
from engine.bench.results import Case, Metric, Report
from engine.bench.rounds import RoundRunner, Rules, Run, RunOutput
from engine.bench.run_report import process_plots, serial_finding
from engine.bench.stopwatch import Measurement, ProcessSample, TreeSample


def cost(wall, cpu):
    return Measurement(wall, cpu, 10**8, 0, None, 0, False, 0)


def intervals(*stretches):
    """Return ten samples for each (seconds, runnable threads)."""
    found, now = [], 0
    for seconds, threads in stretches:
        for _ in range(10):
            found.append(Interval(now, now := round(now + seconds / 10, 9), threads))
    return found


ONE, TWO = [(1, 1)], [(1, 1), (2, 2)]

# --- the critical path ---------------------------------------------------------------------------


def task(pid, cpu, blocked=0, method="scan", job=""):
    fields = {"pid": pid, "method": method, "end": 10, "cpu": cpu, "blocked": blocked, "job": job}
    return TaskTime(**dict.fromkeys(TaskTime._fields, 0) | fields)


@pytest.mark.parametrize(
    ("tasks", "samples", "path"),
    [
        ([task(1, 2), task(2, 2)], [], 3),
        ([task(1, 3), task(2, 1)], [], 4),
        ([task(1, 2, 1), task(2, 2, 1)], [(10, [])], 4),
        ([task(1, 2), task(2, 2, method="reduce")], [], 5),
        ([task(1, 2), task(2, 2, job="step 2")], [], 5),
        ([task(1, 2, 1, "load"), task(1, 2, 0, "load")], [], 6),
        ([task(1, 2), task(2, 2)], [(10, TWO), (2, [])], 5),
        ([task(1, 2, 9), task(2, 2, 9)], [(10, [(1, 7, 7), (2, 8)])], 3),
    ],
    ids=["even", "uneven", "waits", "phases", "steps", "load", "idle", "child and thread"],
)
def test_path_of_a_job_with_two_workers_and_a_second_outside_tasks(tasks, samples, path):
    assert job_path(cost(20, 5), tasks, intervals(*samples), 2) == pytest.approx(path)


@pytest.mark.parametrize("stretch", [1, 5])
def test_path_of_a_command_leaves_out_other_load(stretch):
    samples = intervals((stretch, ONE), (1, []), (stretch, TWO * 4))
    found = concurrency_of(cost(1 + 2 * stretch, 3), samples, cores=2)
    assert (found.path(3), found.serial_share) == pytest.approx((3, 0.5))


def test_path_of_a_command_without_samples_is_its_time():
    assert concurrency_of(cost(0.004, 0.001), [], 2).path(0.001) == pytest.approx(0.004)
    queued = cost(0.009, 0.001)._replace(queued=0.005)
    assert concurrency_of(queued, [], 2).path(0.001) == pytest.approx(0.004)


# --- comparisons ---------------------------------------------------------------------------------


@pytest.fixture
def compare(monkeypatch, tmp_path):
    """Return a function that compares two commands on a simulated machine with two cores. Its speed
    varies by 12 % between runs, and by 1 % between the commands of a duet."""
    draw, versions = random.Random(1), {}

    def run(name, speed, in_duet, cpu=1, sleep=0, threads=ONE, load=1, contention=1, waiter=False):
        cpu *= speed if in_duet else speed * contention
        busy, output = load * cpu / len(threads), RunOutput(0, {}, False, {})
        samples = intervals((busy, threads), (sleep, []))
        samples = [sample._replace(has_waiter=waiter) for sample in samples]
        return Run(name, cost(busy + sleep, cpu), output, [], samples)

    def alone(_, program, purpose, *rest):
        return run(purpose, draw.gauss(1, 0.12), False, **versions[program.name])

    def trace(runner, program, verb):
        program.warm_ups.append(alone(runner, program, "warm-up"))
        return WarmUp(Footprint(), Footprint(), 0)

    def duet(_, group, purpose):
        speed = draw.gauss(1, 0.12)
        return [
            run(purpose, speed * draw.gauss(1, 0.01), True, **versions[one.name]) for one in group
        ]

    monkeypatch.setattr(RoundRunner, "_run_alone", alone)
    monkeypatch.setattr(RoundRunner, "_duet", duet)
    monkeypatch.setattr(RoundRunner, "_trace", trace)
    monkeypatch.setattr(schedule, "PLAIN_SECONDS", 0)
    monkeypatch.setattr(schedule, "COMPARED_SECONDS", 0)
    monkeypatch.setattr(schedule, "LOOKS", [look for look in schedule.LOOKS if look <= 24])
    monkeypatch.setattr(rounds, "CAN_PIN", True)
    monkeypatch.setattr(rounds, "can_watch_threads", lambda: True)
    monkeypatch.setattr(command_benchmark, "usable_cores", lambda: 2)

    def comparison(old, new, method="auto", total=None):
        versions.update(A=old, B=new)
        commands = [Command(name, "", "", [], False) for name in "AB"]
        benchmark = CommandBenchmark(
            commands, NO_PARAMETER, Rules(method), tmp_path, lambda _: None
        )
        benchmark.run(total)
        report = benchmark.report({"cores": 2}, [])
        return report.details["comparison"] | {"answer": report.answer, "bars": report.bars}

    return comparison


@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        ({}, {}, "ok"),
        ({"load": 3}, {"load": 3}, "ok"),
        ({}, {"cpu": 0.7}, "ok"),
        ({"cpu": 0.001, "sleep": 1}, {"cpu": 0.002, "sleep": 1}, "ok"),
        ({}, {"cpu": 1.1}, "worse"),
        ({"load": 9}, {"load": 9, "sleep": 0.2}, "worse"),
        ({"threads": TWO}, {}, "worse"),
        ({}, {"contention": 3}, "worse"),
    ],
    ids=str,
)
def test_duets_decide_in_few_rounds(compare, old, new, verdict):
    found = [compare(old, new) for _ in range(200)]
    assert Counter(one["verdict"] for one in found)[verdict] >= 198
    assert sorted(one["rounds"] for one in found)[100] <= (8 if "contention" in new else 4)


def test_loss_just_beyond_the_threshold_rarely_passes_despite_early_stops(compare):
    assert sum(compare({}, {"cpu": 1.051})["verdict"] == "ok" for _ in range(200)) <= 10


def test_wait_that_other_load_may_cover_is_not_ok(compare):
    assert compare({}, {"waiter": True})["verdict"] == "ok"
    found = compare({"load": 2}, {"load": 2, "waiter": True})
    assert found["verdicts"] == {"B": {"cpu": "ok", "elapsed": "undecided", "memory": "ok"}}
    assert "other load may hide waits" in found["summary"]


@pytest.mark.parametrize(
    ("old", "new", "pattern"),
    [
        ({}, {"cpu": 0.25}, r"B is (3\.9|4\.[01])\d? times as fast as A; with 95% confidence, "),
        ({"load": 3}, {"load": 3, "cpu": 2}, r"Estimated for an idle machine: A is (1\.9|2\.0)"),
        ({}, {"contention": 3}, r"A is [23][.\d]* times as fast as B"),
        ({}, {}, r"Neither is measurably faster: with 95% confidence, . is (0\.9|1\.0)\d* to 1\.0"),
    ],
)
def test_answer_says_which_is_faster_how_many_times_and_how_sure(compare, old, new, pattern):
    found = compare(old, new, total=12)
    assert re.match(pattern, found["answer"][0])
    assert found["answer"][1:] == [found["summary"]]
    (_, (first,)), (_, (second, low, high)) = found["bars"].seconds
    assert (low < first < high) == found["answer"][0].startswith("Neither")
    assert second / first == pytest.approx(new.get("cpu", 1) * new.get("contention", 1), rel=0.15)


def test_turns_and_given_rounds_never_stop_early(compare):
    assert compare({}, {"cpu": 3}, method="turns")["rounds"] == 10
    assert compare({}, {"cpu": 3}, total=7)["rounds"] == 7


def test_stall_in_one_round_does_not_pass():
    old = Metric("p99_ms", "p99 ms", [19] * 5, "lower", 19)
    new = Metric("p99_ms", "p99 ms", [19, 19, 19, 19, 990], "lower", 900)
    changes = compare_pairs(
        [MetricPair("", old, new), MetricPair("", new, old)], 0.05, paired=False
    )
    assert [change.verdict for change in changes] == ["unknown", "same"]
    assert (changes[0].before, changes[0].after) == (19, 900)


# --- growth --------------------------------------------------------------------------------------


@pytest.mark.parametrize("xs", [(1, 2, 4), (1, 10, 100), range(1, 11), (0, 2, 4), (1, 8)], ids=str)
@pytest.mark.parametrize(
    ("curve", "verdict"),
    [
        (lambda x: 5, "linear"),
        (lambda x: 1 + x, "linear"),
        (lambda x: 1 + x * math.log(1 + 1000 * x), "linear"),
        (lambda x: 3 + x**2, "superlinear"),
    ],
)
def test_growth_is_told_from_a_fixed_cost_and_from_a_sort(xs, curve, verdict):
    draw = random.Random(1)
    metrics = [Metric("", "", [curve(x) * draw.gauss(1, 0.03) for _ in range(5)]) for x in xs]
    if len(xs) == 2 and verdict == "linear":
        verdict = "unknown"
    assert growth_verdict(xs, metrics, has_fixed_cost=True) == verdict


def test_noise_and_a_floor_of_memory_are_no_superlinear_growth():
    noisy = [Metric("", "", samples) for samples in ([1, 1, 1], [2, 2, 2], [3, 5, 9])]
    assert growth_verdict((1, 2, 4), noisy, has_fixed_cost=True) == "unknown"
    peaks = [Metric("", "", [max(11, 5 * x)] * 3) for x in (1, 2, 4)]
    assert growth_verdict((1, 2, 4), peaks, has_fixed_cost=False) == "linear"


def test_growth_that_is_not_shown_is_not_stated():
    rounds = {1: [1, 1, 1], 2: [2, 2, 2], 4: [3, 5, 9]}
    cases = [Case("", [Metric(key, "", one) for key in growth.FIGURES]) for one in rounds.values()]
    blank, parameter = Report("run", "", {}, {}, [], [], [], []), Parameter("n", ("1", "2", "4"))
    assert growth.add_growth(blank, parameter, [], {"A": cases}).answer == [
        "From n=1 to 4 (×4), A: time ×5, CPU time ×5, memory ×5. None is measurably faster than "
        "linear."
    ]


def test_speed_up_follows_amdahl():
    assert serial_finding("A", 0.1, 2).endswith("at most 3.1 on 4 cores and 6.4 on 16.")


def test_plots_have_a_curve_for_each_process():
    def sample(at):
        processes = ProcessSample(1, "a", at, 10**6), ProcessSample(2, "b", at / 2, at * 10**6)
        return TreeSample(at, (1 + at) * 10**6, frozenset(), processes)

    memory, cpu = process_plots(Run("", cost(2, 3), None, [sample(1), sample(2)], []), "A")
    last = {series.name: series.points[-1][1] for series in memory.series}
    assert last == {"all processes": 3, "a 1": 1, "b 2": 2}
    assert [series.points for series in cpu.series] == [[(1.5, 1)], [(1.5, 0.5)]]
