"""`engine bench compare`, and the parts of a report that all benchmarks share."""

import gzip
import json
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from engine.bench.answers import ratio_sentence
from engine.bench.compare import (
    Comparison,
    MetricPair,
    compare_cases,
    compare_pairs,
    compare_reports,
)
from engine.bench.confidence import t_critical
from engine.bench.machine import busy_warnings
from engine.bench.page import HEAD
from engine.bench.results import Case, Metric, Report, to_json
from engine.web.plots import format_number
from engine_cmd.main import main


def report(speeds, *, kind="mr", case="2 workers", latencies=(1, 1), **settings):
    metrics = [
        Metric("mb_per_second", "MB/s", list(speeds), "higher"),
        Metric("p99", "p99 ms", list(latencies), "lower"),
        Metric("derived", "speed-up", list(speeds)),
    ]
    return Report(kind, "title", settings, {"cores": 2}, [Case(case, metrics)], [], [], [])


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(before, after, *flags):
        for name, one in (("a.json", before), ("b.json", after)):
            data = one if isinstance(one, bytes) else json.dumps(to_json(one)).encode()
            Path(name).write_bytes(data)
        return main(["bench", "compare", "a.json", "b.json", *flags]), *capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("after", "flags", "code", "verdicts"),
    [
        (report([100, 102, 98]), [], 0, ["same", "same"]),
        (report([70, 71, 69]), [], 1, ["worse", "same"]),
        (report([70, 71, 69]), ["--threshold", "40"], 0, ["same", "same"]),
        (report([130, 131, 129]), [], 0, ["better", "same"]),
        (report([20, 70, 120]), [], 5, ["unknown", "same"]),
        (report([80, 100, 120]), ["--threshold", "40"], 0, ["same", "same"]),
        (report([10]), [], 5, ["unknown", "same"]),
        (report([130, 131, 129], latencies=[2, 2]), [], 1, ["better", "worse"]),
        (report([10], latencies=[9]), [], 5, ["unknown", "unknown"]),
    ],
)
def test_only_a_change_beyond_noise_and_threshold_counts(compare, after, flags, code, verdicts):
    found, out, _ = compare(report([100, 101, 99]), after, "--json", *flags)
    assert (found, [one["verdict"] for one in json.loads(out)["changes"]]) == (code, verdicts)


def test_table_shows_change_and_noise(compare):
    _, out, err = compare(report([100, 101, 99], size=1), report([70, 71, 69], size=2))
    answer, verdict, _, _, row, _ = out.splitlines()
    assert answer.startswith("A (a.json) is 1.43 times as fast as B (b.json); with 95% confidence")
    assert answer.endswith(", 1.37 to 1.49 times.")
    assert verdict == "worse: MB/s (row 2 workers) by 30%."
    assert " ".join(row.split()[2:]) == "MB/s 100 70 -30% -33% to -27% worse"
    assert err == "engine: warning: size differs: 1 in A, 2 in B.\n"


def test_false_alarms_stay_rare_with_many_cases():
    draw = random.Random(1)

    def noisy(mean):
        cases = [
            Case(str(n), [Metric("m", "m", [draw.gauss(mean, 5) for _ in range(5)], "higher")])
            for n in range(20)
        ]
        return report([])._replace(cases=cases)

    def alarms(mean):
        return sum(
            compare_reports(noisy(100), noisy(mean), 0).verdict == "worse" for _ in range(200)
        )

    assert alarms(100) <= 10
    assert alarms(70) == 200


@pytest.mark.parametrize("outlier", [1, 60, 1000])
def test_one_outlier_neither_hides_nor_feigns_a_loss(compare, outlier):
    steady, disturbed = report([100, 101, 99, 100, 100]), report([100, 101, 99, 100, outlier])
    assert compare(disturbed, report([70, 71, 69, 70, 70]))[0] == 1
    assert compare(steady, report([70, 71, 69, 70, outlier]))[0] == 1
    assert compare(steady, disturbed)[0] == compare(disturbed, steady)[0] == 0


@pytest.mark.parametrize(
    ("speed", "free_cores", "code"), [(70, 1.0, 5), (70, 3.0, 1), (100, 3.0, 5), (100, 1.0, 0)]
)
def test_verdict_that_other_load_explains_is_undecided(compare, speed, free_cores, code):
    before = report([100, 100])._replace(machine={"free_cores": 2.0})
    found, out, _ = compare(
        before, report([speed] * 2)._replace(machine={"free_cores": free_cores})
    )
    assert (found, "--against" in out) == (code, code == 5)


def test_noise_that_could_hide_a_loss_is_named_with_advice(compare):
    code, out, _ = compare(report([100, 100, 100]), report([80, 100, 120]))
    assert (code, "could hide a loss of 70% in MB/s" in out, "--rounds" in out) == (5, True, True)
    assert "-70% to +70%" in out
    assert out.startswith("Neither is measurably faster")


def test_interval_that_says_nothing_is_not_printed():
    old, new = (Metric("seconds", "seconds", one, "lower") for one in ([1, 1], [1, 4]))
    (change,) = compare_pairs([MetricPair("B", old, new)], 0.05)
    assert ratio_sentence(change, "A", "B").startswith("The rounds vary too much to tell")
    assert change.cells()[-2:] == ["-", "undecided"]
    assert "too few rounds" in Comparison([change], []).summary()


def test_only_the_chosen_figures_of_saved_results_decide(compare):
    slower = report([70, 71, 69])
    for one in (before := report([100, 101, 99]), slower):
        one.cases[0].metrics.append(Metric("cpu_seconds", "CPU s", [1, 1], "lower"))
    codes = [compare(before, slower, f"--judge={one}")[0] for one in ("cpu", "elapsed", "memory")]
    assert codes == [0, 1, 2]


def test_short_command_is_not_compared_with_a_result_that_timed_the_shell(compare):
    def result(seconds, *, is_new):
        keys = ["seconds", "min_seconds"] if is_new else ["seconds"]
        metrics = [Metric(key, key, [seconds] * 2, "lower") for key in keys]
        memory = Metric("largest_mb", "MB", [13 if is_new else 11] * 2, "lower", is_bound=is_new)
        return report([], kind="run")._replace(cases=[Case("A", [*metrics, memory])])

    codes = [compare(result(one, is_new=False), result(one, is_new=True))[0] for one in (0.005, 1)]
    assert codes == [5, 0]


@pytest.mark.parametrize(
    ("samples", "text"),
    [
        ([411, 412.3, 413], "412 ±0%"),
        ([380, 412.3, 440], "410 ±7%"),
        ([0.2, 0.218, 10.9], "0.2 ±2500%"),
        ([12_950, 14_056, 26_919], "14,000 ±50%"),
        ([1.234], "1.23"),
        ([*[0.00601, 0.00622] * 100, 9], "0.00622 ±2%"),
    ],
)
def test_figure_has_no_more_digits_than_its_noise_allows(samples, text):
    assert Metric("", "", samples).text() == text


@pytest.mark.parametrize("paired", [False, True])
@pytest.mark.parametrize("deviation", [1, 10, 30])
def test_loss_beyond_the_threshold_rarely_passes_with_any_noise(paired, deviation):
    draw = random.Random(1)

    def passes():
        two = (report(draw.gauss(mean, deviation) for _ in range(10)).cases for mean in (100, 94))
        return compare_cases(*two, 0.05, paired=paired)[0].verdict in ("same", "better")

    assert sum(passes() for _ in range(200)) <= 15  # 5 %, and the error of this sample


@pytest.mark.parametrize(("factor", "verdict"), [(0.99, "same"), (0.9, "worse")])
def test_pairs_cancel_the_drift_of_the_machine(factor, verdict):
    speeds = range(60, 160, 10)
    two = report(speeds).cases, report(factor * speed for speed in speeds).cases
    found = [compare_cases(*two, 0.05, paired=paired)[0].verdict for paired in (False, True)]
    assert found == ["unknown", verdict]


def test_critical_values_are_those_of_the_tables():
    found = [t_critical(*one) for one in ((0.05, 1), (0.05, 2), (0.01, 9), (0.001, 30))]
    assert found == pytest.approx([12.706, 4.303, 3.250, 3.646], abs=0.001)


GOOD = json.dumps(to_json(report([1, 2])))


@pytest.mark.parametrize(
    ("after", "message"),
    [
        (report([1, 2], kind="kv"), "two results of the same benchmark"),
        (report([1, 2], case="3 workers"), "no case in common"),
        (b"", "b.json is not JSON"),
        (b"engine: round 1\n" + GOOD.encode(), "save only the standard output"),
        (b"[]", "b.json is not the result of a benchmark"),
        (b'{"error": "No leader.", "exit_code": 4}', "a benchmark that failed"),
        (GOOD.replace("bench 1", "bench 2").encode(), "has the format 'engine bench 2'"),
        (GOOD.replace("[1, 2]", "[NaN]").encode(), "not the result"),
        (GOOD.replace("[1, 2]", "[]").encode(), "not the result"),
    ],
)
def test_unusable_result_gets_one_sentence(compare, after, message):
    code, out, err = compare(report([1, 2]), after)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert message in err


@pytest.mark.parametrize(
    "saved",
    [GOOD.encode("utf-16"), GOOD.encode("utf-8-sig"), gzip.compress(GOOD.encode(), mtime=0)],
)
def test_result_is_read_as_shells_save_it(compare, saved):
    assert compare(report([1, 2]), saved) == compare(report([1, 2]), report([1, 2]))


@pytest.mark.parametrize("kind", ["mr", "kv"])
def test_page_replaces_no_other_file(kind, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    mine = Path(f"bench-{kind}.html")
    mine.write_text(HEAD[:30] + "my own page")
    cases = ([], 6, "is not the page"), (["--html", "no/a.html"], 2, "no folder")
    for flags, code, message in cases:
        assert main(["bench", kind, *flags]) == code
        assert message in capsys.readouterr().err
    assert os.listdir() == [mine.name]
    assert mine.read_text().endswith("my own page")


def test_numbers_have_three_digits():
    values = (0, 0.01234, 1.5, 12, 99.96, 1234.5, -2.345)
    texts = ["0", "0.0123", "1.50", "12", "100", "1,234", "-2.35"]
    assert list(map(format_number, values)) == texts


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs CPU affinity")
def test_busy_core_gives_a_warning():
    cores = os.sched_getaffinity(0)
    spin = "import time\nprint(flush=True)\nwhile time.process_time() < 60: pass"
    os.sched_setaffinity(0, {min(cores)})
    try:
        with subprocess.Popen([sys.executable, "-c", spin], stdout=subprocess.PIPE) as other:
            other.stdout.readline()
            warnings = busy_warnings()
            other.kill()
    finally:
        os.sched_setaffinity(0, cores)
    assert "The machine is busy" in warnings[0]
