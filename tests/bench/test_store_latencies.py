"""The figures of `engine bench kv`, from a simulated server on a simulated clock."""

import json
import re
import signal
from contextlib import nullcontext
from heapq import heappop, heappush

import pytest

from engine.bench import store_load
from engine.bench.compare import compare_reports
from engine.bench.results import from_json
from engine.bench.store_cpu import CpuMeter
from engine.bench.store_target import Target
from engine.errors import RefusedError
from engine.kv.messages import READ
from engine.sansio import NEVER, SECOND
from engine_cmd import layout
from engine_cmd.instruments import bench_kv
from engine_cmd.main import run as run_command

MS = SECOND // 1000


class Server(Target):
    """Server that takes up `capacity` requests a second. Turns are numbered from 1."""

    capacity = 1000
    read_ms = write_ms = 1
    stalled_turns = ()
    stall = 1.0, 2.0
    """Seconds from the start of a turn's warm-up to the start and the end of its stall."""
    interrupted_turn = None
    generator_capacity = 10**9
    oversleep_ms = 0

    def __init__(self):
        super().__init__("a simulation")
        self.now = self.cpu = self.free_at = 0
        self.turn, self.answers, self.is_clean = -1, [], False

    def connected(self, connections, value):
        self.turn, self.begin = self.turn + 1, self.now
        if self.turn == self.interrupted_turn:
            signal.raise_signal(signal.SIGINT)
        return nullcontext()

    def exchange(self, clients, due, now, wake_at):
        stop, resume = (self.begin + int(seconds * SECOND) for seconds in self.stall)
        for client in due:
            start = max(now, self.free_at)
            if self.turn in self.stalled_turns and stop <= start < resume:
                start = resume
            self.free_at = start + SECOND // self.capacity
            latency = self.read_ms if clients.request(client)[0] == READ else self.write_ms
            heappush(self.answers, (start + latency * MS, client))
        work = len(due) * SECOND // self.generator_capacity
        timer = NEVER if wake_at is None else wake_at + self.oversleep_ms * MS
        self.cpu += work / SECOND
        self.now = max(now + work, min(timer, self.answers[0][0] if self.answers else NEVER))
        done = []
        while self.answers and self.answers[0][0] <= self.now:
            done.append(heappop(self.answers)[1])
        return done

    def remove(self, prefix, count):
        self.is_clean = True


class NoMeter(CpuMeter):
    def _read(self):
        raise RefusedError("it is simulated")

    def close(self):
        pass


@pytest.fixture
def server(monkeypatch, tmp_path):
    server = Server()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("engine.bench.machine.busy_warnings", list)
    monkeypatch.setattr(bench_kv, "_open_target", lambda *_: (server, NoMeter(), None))
    monkeypatch.setattr(store_load, "monotonic_ns", lambda: server.now)
    for clock in "thread_time", "process_time":
        monkeypatch.setattr(store_load, clock, lambda: server.cpu)
    return server


@pytest.fixture
def bench(server, capsys):
    def run(flags, code=0):
        assert run_command(["bench", "kv", "--records=9", "--clients=8", *flags.split()]) == code
        out = capsys.readouterr().out
        return json.loads(out) if "--json" in flags else out

    return run


def curves(result, title):
    (plot,) = (plot for plot in result["plots"] if title in plot["title"])
    return [dict(series["points"]) for series in plot["series"]]


# --- percentiles ---------------------------------------------------------------------------------


@pytest.mark.parametrize("turn", [1, 3, 5])
def test_stall_in_one_round_counts_in_every_percentile(turn, server, bench, tmp_path):
    server.stalled_turns = [turn]
    result = bench("--mix C --rate 200 --json")
    (case,) = result["cases"]
    p99 = case["metrics"]["p99_ms"]["median"]
    assert p99 == pytest.approx(920, rel=0.01)  # the 21st of the queue, which gains 4 ms on each
    assert sorted(case["metrics"]["p99_ms"]["samples"])[:4] == [1] * 4
    assert f"a p99 of {round(p99, -2):.0f} ms" in result["findings"][0]
    assert re.search(f"at least (980|1,000) ms in round {turn} ", "".join(result["findings"]))
    assert f'"p99 ms">{round(p99, -2):.0f}<' in (tmp_path / "bench-kv.html").read_text()
    assert [*curves(result, "(p99)")[0].values()] == [p99]
    assert curves(result, "distribution of reads")[0][100] == case["reads"]["p99_ms"] == p99
    assert from_json(result, "").cases[0].metric("p99_ms").overall == p99


@pytest.mark.parametrize("stall", [(1.0, 1.2), (2.2, 3.0)], ids=["middle", "end"])
def test_timelines_show_a_stall_in_the_first_round_of_the_slowest_case(stall, server, bench):
    server.stalled_turns, server.stall = [1], stall
    result = bench("--mix C --rate 100,200 --rounds 12 --json")
    rates, longest = curves(result, "of throughput"), curves(result, "longest latency")
    assert [min(curve.values()) for curve in rates] == [0, 200]
    expected = [1000 * (stall[1] - stall[0]), 1]
    assert [max(curve.values()) for curve in longest] == pytest.approx(expected, abs=10)
    assert max(map(len, rates + longest)) <= 500


def test_stall_that_the_percentiles_miss_is_named(server, bench):
    server.stalled_turns, server.stall = [2], (0.2, 0.5)
    assert "give a --rate" in bench("--mix C")
    server.turn, server.stall = -1, (0.05, 0.5)
    assert "during a warm-up" in bench("--mix C --json")["warnings"][0]


@pytest.mark.parametrize(("flags", "read_ms"), [("--rate 2", 1), ("--clients 1", 300)])
def test_idle_or_evenly_slow_server_has_no_stall(flags, read_ms, server, bench):
    server.read_ms = read_ms
    assert "No answer" not in bench(f"--mix C {flags}")


@pytest.mark.parametrize(("mix", "write_ms"), [("A", 20), ("F", 21)])
def test_reads_and_writes_have_their_own_latencies(mix, write_ms, server, bench):
    server.write_ms = 20
    result = bench(f"--mix {mix} --rate 200 --json")
    (case,) = result["cases"]
    assert case["reads"]["operations"] + case["writes"]["operations"] == 2000
    for kind, latency in ("reads", 1), ("writes", write_ms):
        assert case[kind]["p50_ms"] == case[kind]["p99_ms"] == latency
        assert {*curves(result, f"distribution of {kind}")[0].values()} == {latency}


@pytest.mark.parametrize(("count", "shown"), [(9, 0), (10, 1), (499, 1), (500, 2), (5000, 3)])
def test_percentile_of_too_few_operations_is_only_in_json(count, shown, server, bench):
    server.capacity = 10_000
    flags = f"--mix C --rate {count} --rounds 1 --seconds 1"
    text, result, ones = bench(flags), bench(f"{flags} --json"), r" +1\.00"
    assert re.search(r"clients, \S+/s +\S+" + ones * shown + " +-" * (3 - shown) + ones, text)
    assert ("a p99 of" in text, "raise --seconds" in text) == (shown >= 2, shown < 3)
    assert sum("against" in plot["title"] for plot in result["plots"]) == min(shown, 2)
    assert not shown or max(curves(result, "distribution")[0]) <= count / 5
    p999 = result["cases"][0]["metrics"]["p999_ms"]
    assert (p999["median"], p999["too_few"]) == (1, shown < 3)


@pytest.mark.parametrize(
    ("flags", "read_ms", "words"),
    [
        ("--rounds 1", 1, "up to 1,000 operations a second"),
        ("--rate 200", 1, "kept up with the requested rate of 200 a second"),
        ("--rate 200 --seconds 0.2", 30, "kept up with the requested rate of 200 a second"),
        ("--rate 1200", 1, "only 1,000 of the requested 1,200 operations a second"),
    ],
)
def test_headline_tells_a_requested_rate_from_a_limit(flags, read_ms, words, server, bench):
    server.read_ms = read_ms
    assert words in bench(f"--mix C {flags} --json")["findings"][0]


def test_tables_without_cpu_time_fit_a_narrow_terminal_in_one_piece(bench, monkeypatch):
    monkeypatch.setattr(layout, "terminal_width", lambda stream: 80)
    tables = bench("--clients 1,256 --rounds 2").split("\n\n")[2:-1]
    assert [table.count(" ms") for table in tables] == [4, 4, 4]
    assert max(len(line) for table in tables for line in table.splitlines()) <= 80


def test_result_without_overall_figures_compares(bench):
    result = bench("--mix A --rate 200 --json")
    after = from_json(result, "")
    for metric in result["cases"][0]["metrics"].values():
        del metric["overall"], metric["too_few"]
    comparison = compare_reports(from_json(result, ""), after, 0.05)
    assert [change.metric for change in comparison.changes] == [
        "ops_per_second",
        "p50_ms",
        "p99_ms",
    ]
    assert comparison.verdict == "ok"


# --- the search for a rate -----------------------------------------------------------------------


def search(bench, p99_ms=20):
    result = bench(f"--max-p99 {p99_ms} --rounds 2 --json")
    return result["searches"][0], result["findings"][0]


@pytest.mark.parametrize(("capacity", "p99_ms"), [(170, 20), (777, 20), (1234, 20), (500, 9000)])
def test_search_finds_the_capacity(capacity, p99_ms, server, bench):
    server.capacity = capacity
    found, sentence = search(bench, p99_ms)
    assert capacity / 1.1 <= found["rate"] <= capacity / 0.95
    assert capacity < found["failed_rate"] <= 1.1 * found["rate"]
    assert found["limit"] in ("latency", "throughput")
    assert f"for 8 s is {found['rate']:,} operations a second" in sentence


@pytest.mark.parametrize("fault", [{"write_ms": 30}, {"stalled_turns": range(1, 99, 2)}])
def test_search_names_no_rate_if_none_keeps_the_p99(fault, server, bench):
    vars(server).update(fault)
    found, sentence = search(bench)
    assert (found["rate"], found["failed_rate"], found["limit"]) == (None, 125, "latency")
    assert "none of the measured rates" in sentence


@pytest.mark.parametrize(
    ("fault", "p99_ms"), [({"generator_capacity": 600}, 20), ({"oversleep_ms": 30}, 0.5)]
)
def test_search_names_the_generator_as_the_limit(fault, p99_ms, server, bench):
    vars(server).update(fault, capacity=3000)
    found, sentence = search(bench, p99_ms)
    assert (found["limit"], "the server may do better" in sentence) == ("generator", True)


@pytest.mark.parametrize("period", [5, 7, 11])
def test_search_doubts_a_rate_that_passed_between_rare_stalls(period, server, bench):
    server.stalled_turns = range(period, 999, period)
    found, sentence = search(bench)
    assert found["rate"] is None or (found["limit"], "may be luck" in sentence) == ("stall", True)


def test_search_drops_a_rate_that_fails_when_it_is_measured_again(server, bench):
    undisturbed, _ = search(bench)
    server.stalled_turns, server.turn = [server.turn], -1
    assert search(bench)[0]["rate"] < undisturbed["rate"]


# --- Ctrl-C --------------------------------------------------------------------------------------


def test_ctrl_c_reports_only_whole_rounds(server, bench, tmp_path):
    server.interrupted_turn = 8
    result = bench("--mix A,C --rounds 9 --json", 130)
    warning = "Interrupted: the figures are from 3 finished rounds."
    assert (result["interrupted"], result["warnings"], server.is_clean) == (True, [warning], True)
    assert [len(case["metrics"]["p50_ms"]["samples"]) for case in result["cases"]] == [3, 3]
    assert "3 × 0.5 s" in result["title"]
    assert warning in (tmp_path / "bench-kv.html").read_text()
    assert bench("--mix C --json")["interrupted"] is False


def test_ctrl_c_in_the_first_round_reports_nothing(server, bench, tmp_path):
    server.interrupted_turn = 2
    assert (bench("--mix A,C", 130), [*tmp_path.iterdir()], server.is_clean) == ("", [], True)


def test_interrupted_search_names_no_rate(server, bench):
    server.interrupted_turn = 6
    result = bench("--mix A,C --max-p99 20 --rounds 2 --json", 130)
    assert [(one["finished"], one["rate"]) for one in result["searches"]] == [(False, None)] * 2
    assert len(result["cases"]) == 3
