"""The benchmarks evaluate targets, draw the manual's picture, and count words correctly.

No test depends on a measured time.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import threading
from collections import Counter
from importlib import import_module
from types import SimpleNamespace
from xml.etree import ElementTree

import psutil
import pytest
from code_rules import ROOT
from support import WATCHDOG, ci_or_full, run

from engine.bench.machine import IN_MEMORY, filesystem
from engine.bench.stopwatch import Measurement
from engine.mapreduce.apps.wordcount import words
from engine.runtime.system import CAN_PIN

FOLDER = ROOT / "benchmarks"
MODULES = {
    **{
        name: f"jobs.{name}" for name in ("competitors", "inputs", "report", "targets", "wordcount")
    },
    **{name: f"harness.{name}" for name in ("duets", "rounds", "system_info", "workload")},
    **{name: name for name in ("figures", "run", "run_all")},
    "checker": "checker.speed",
    "faults": "jobs.faults",
    "footprint": "jobs.footprint",
    "store": "store.report",
}
GIGABYTE = 10**9
PARSE_ONLY = """
import argparse, contextlib, json, sys, run
parse = argparse.ArgumentParser.parse_args
def parse_and_stop(parser, arguments=None):
    options = parse(parser, arguments)
    if arguments is None:  # not those of run.py itself
        print(sys.argv[0].split()[1])
        raise StopIteration
    return options
argparse.ArgumentParser.parse_args = parse_and_stop
for command in json.loads(sys.argv[1]):
    sys.argv = command[1:]
    with contextlib.suppress(StopIteration):
        run.main()
"""

pytestmark = pytest.mark.skipif(not FOLDER.exists(), reason="an sdist has no benchmarks")


@pytest.fixture(scope="module")
def bench():
    """Import the benchmarks aside, since the tests have modules of the same names."""
    own = {path.stem for path in FOLDER.iterdir()}

    def take_modules():
        names = [name for name in sys.modules if name.partition(".")[0] in own]
        return {name: sys.modules.pop(name) for name in names}

    hidden = take_modules()
    sys.path.insert(0, str(FOLDER))
    try:
        return SimpleNamespace(**{name: import_module(path) for name, path in MODULES.items()})
    finally:
        sys.path.remove(str(FOLDER))
        take_modules()
        sys.modules.update(hidden)


def row(bench, name, *walls, memory=50e6, size=GIGABYTE, answer="equal"):
    kinds = {"engine": "engine", "limit": "limit", "python": "floor"}
    kind = kinds.get(name.split()[0].rstrip(":"), "peer")
    turns = [Measurement(wall, 1, memory, 0, 0, 0, False, 0) for wall in walls]
    return bench.rounds.Result(name, kind, 2, size, turns[0], tuple(turns), answer)


def table(bench, kind, *rows):
    return bench.report.Table(kind, kind, "", rows)


def outcomes(goals):
    return [(goal.value and round(goal.value, 3), goal.met) for goal in goals]


# --- targets -------------------------------------------------------------------------------------


def test_targets_are_ratios_of_medians(bench):
    ours, kernel = row(bench, "engine", 1.1, 9.0, 1.2), row(bench, "limit: kernel in C", 1.1)
    given, rust = row(bench, "limit: wc_limit", 1.0, 0.1, 1.0), row(bench, "Rust, tuned", 2.4)
    goals = bench.targets.check_targets([table(bench, "repeated", ours, given, rust)])
    assert outcomes(goals) == [(1.2, False), (0.5, True), (50, True)]
    assert "| 1.2 x | at most 1.15 x | **missed** |" in bench.report.target_lines(goals)
    goals = bench.targets.check_targets([table(bench, "natural", ours, kernel)])
    assert outcomes(goals) == [(1.091, True), (None, None), (50, True)]


def test_books_are_compared_with_bare_python(bench):
    books = table(bench, "books", row(bench, "engine", 0.07), row(bench, "python -c pass", 0.028))
    assert outcomes(bench.targets.check_targets([books])) == [(70, False), (2.5, True)]


def test_large_corpus_is_compared_with_the_gigabyte_of_its_kind(bench):
    tables = [
        table(bench, "natural", row(bench, "engine", 5), row(bench, "limit", 1)),
        table(bench, "repeated", row(bench, "engine", 1), row(bench, "limit", 1)),
        table(
            bench, "large repeated", row(bench, "engine", 11, memory=6e7), row(bench, "limit", 10)
        ),
    ]
    goals = bench.targets.check_targets(tables)
    assert outcomes(goals[-3:]) == [(1.1, True), (1.1, False), (1.2, False)]


def test_other_build_is_compared_within_rounds_and_without_outliers(bench):
    rounds = [(1.1, 1), (2.2, 2), (3.3, 3), (4.4, 4), (50, 5)]
    target = bench.duets.cost_target("a put", rounds, "s", in_duets=True)
    assert (target.value, target.met) == (pytest.approx(1.1), False)
    assert target.text.endswith("noise ±0.0%")
    alone = bench.duets.cost_target("a put", [[1], [2], [9]], "s", in_duets=True)
    assert (alone.value, alone.unit, alone.met) == (2, "s", None)


@pytest.mark.parametrize("turn", [0, 1])
def test_sides_of_a_duet_run_at_once_and_keep_their_order(bench, turn):
    both = threading.Barrier(2 if CAN_PIN else 1)

    def measure(side):
        both.wait(WATCHDOG)
        return side

    assert bench.duets.duet(measure, [1, 2], turn) == [1, 2]


@pytest.mark.skipif(not CAN_PIN, reason="this system cannot pin processes")
def test_pinning_moves_every_thread(bench):
    program = "import sys, threading; threading.Thread(target=sys.stdin.read).start(); print()"
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-uc", program], stdin=pipe, stdout=pipe) as process:
        process.stdout.readline()
        bench.duets.pin([process.pid], 0)
        cores = [os.sched_getaffinity(one.id) for one in psutil.Process(process.pid).threads()]
    assert cores == [{bench.duets.duet_core(0)}] * 2


def test_busiest_workers_are_killed_once_in_each_run(bench):
    killed = []

    def process(title, cpu):
        return SimpleNamespace(
            cmdline=title.split,
            cpu_times=lambda: SimpleNamespace(user=cpu),
            kill=lambda: killed.append(cpu),
            is_running=lambda: False,
        )

    tree = [process("engine mr run", 9), *(process("engine: worker", cpu) for cpu in (2, 1, 3))]
    injector = bench.faults.FaultInjector(bench.faults.Fault("", kills=2), 3)
    for _ in range(2):
        injector.begin(kill_after=0)
        for _ in range(4):
            injector.poll(SimpleNamespace(children=lambda recursive: tree))
    assert (killed, injector.struck_runs, len(injector.noticed_ms)) == ([3, 2] * 2, {1, 2}, 2)


@pytest.mark.parametrize(("struck", "shown"), [(4, "| 1.10 (≤ 1.25: met) |"), (3, "| 1.10 |")])
def test_fault_meets_its_target_only_if_it_struck_every_run(
    bench, monkeypatch, capsys, struck, shown
):
    monkeypatch.setattr(bench.faults, "print_machine", lambda machine: None)
    row = {"seconds": 2, "cpu": 4, "ratio": 1.1, "ratio_max": 1.25, "noticed_ms": []}
    job = {
        "runs": {"two killed": {**row, "runs": 4, "struck": struck}},
        "resumed": {"finished": 1, "tasks": 3, "done_again": 0},
    }
    bench.faults.show({"jobs": {"wordcount": job}}, {})
    assert shown in capsys.readouterr().out


def test_stall_in_one_round_shows_in_the_percentiles_of_a_store(bench):
    turns = [{"ops": ops, "p99_ms": p99} for ops, p99 in ((100, 2), (10, 900), (90, 3))]
    (found,) = bench.store.rows({("ours", "put", 1): turns}, [1])
    assert (found["ops"], found["p99_ms"]) == (90, 900)


def test_store_targets_are_lower_bounds(bench):
    rows = [
        {"protocol": "put", "store": "etcd", "clients": 16, "ours_over": 1.29},
        {"protocol": "get", "store": "redis", "clients": 256, "ours_over": 0.8},
        {"protocol": "get", "store": "redis", "clients": 1, "ours_over": 0.1},
    ]
    goals = [goal for goal in bench.store.store_targets(rows) if goal.met is not None]
    assert outcomes(goals) == [(1.29, False), (0.8, True)]


@pytest.mark.parametrize(
    ("ours", "peer", "met"), [(1, 1.5, True), (2, 1.5, False), (None, 1.5, False), (2, None, True)]
)
def test_worst_history_decides_the_target_of_the_checker(bench, ours, peer, met):
    times = [{"engine": 1, "Porcupine": 9}, {"engine": ours, "Porcupine": peer}]
    rows = [{"table": "The check alone", "seconds": seconds} for seconds in times]
    assert [goal.met for goal in bench.checker.checker_targets(rows)] == [met, None]


def test_corpora_of_similar_size_do_not_distort_a_prediction(bench):
    assert bench.wordcount.predict([(1000, 2.0), (1001, 3.0)], 10_000) == 3.0
    assert bench.wordcount.predict([(0, 1.0), (1000, 2.0), (1000, 3.0)], 10_000) == 21.0


# --- the picture ---------------------------------------------------------------------------------


def save_results(
    bench, folder, size=GIGABYTE, rounds=5, answer="equal", peers=("etcd", "redis"), seconds=1.0
):
    machine = {"cpu": "R&D <CPU>", "cores": 2, "when": "2026-01-02T03:04"}
    walls = {"engine": 1.25, "limit: kernel in C": 1.0, "Rust, tuned": 2.5, "Rust, std": 10.0}
    rows = [
        row(bench, name, *[wall] * rounds, size=size, answer=answer if wall == 1.25 else "equal")
        for name, wall in walls.items()
    ]
    tables = tuple(table(bench, kind, *rows) for kind in bench.figures.CORPORA)
    results = bench.report.Results(machine, tables, (), {})
    (folder / "wordcount.json").write_text(bench.report.as_json(results))
    throughput = [
        {"protocol": load, "clients": clients, "store": who, "ops": clients * 600 / slower}
        | {"turns": [{}] * 5}
        for load in ("put", "get")
        for clients in (1, 16, 64, 256, 1000)
        for slower, who in enumerate(("ours", *peers), 1)
    ]
    report = {"throughput": throughput, "seconds": seconds}
    bench.workload.save_report(folder / "store.json", machine, report)


def test_full_results_are_drawn_to_scale_and_published(bench, tmp_path):
    save_results(bench, tmp_path)
    bench.figures.draw_saved(tmp_path, tmp_path / "manual.svg")
    picture = ElementTree.parse(tmp_path / "manual.svg").getroot()
    labels = {element.text for element in picture.findall("{*}text")}
    assert {"Rust, tuned", "C, the limit", "1.25 s", "1,000 clients", "Redis", "38,400"} <= labels
    widths = [float(bar.get("width")) for bar in picture.findall("{*}rect")[1:]]
    assert len(widths) == 3 * 4 + 2 * 5 * 3
    shares = [width / max(widths) for width in widths[:4] + widths[-3:]]
    assert shares == pytest.approx([1 / 8, 1 / 10, 1 / 4, 1, 1, 1 / 2, 1 / 3], abs=0.001)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"size": 16_000_000}, "smaller than 1 GB"),
        ({"rounds": 1}, "fewer than 5 rounds"),
        ({"answer": "differs"}, "no correct result of engine"),
        ({"peers": ("etcd",)}, "the store Redis lacks"),
        ({"seconds": 0.3}, "the store engine lacks"),
    ],
)
def test_partial_results_leave_the_readme_picture(bench, tmp_path, change, reason):
    save_results(bench, tmp_path, **change)
    assert reason in bench.figures.draw_saved(tmp_path, tmp_path / "manual.svg")
    assert not (tmp_path / "manual.svg").exists()
    assert ElementTree.parse(tmp_path / "figures.svg").getroot().findall("{*}rect")


@pytest.mark.parametrize(
    ("arguments", "code", "published"),
    [([], 0, True), (["--run", "store"], 0, False), (["--quick"], 0, False), ([], 1, False)],
)
def test_only_a_full_successful_run_publishes(
    bench, tmp_path, monkeypatch, arguments, code, published
):
    def pretend_to_measure(command):
        save_results(bench, tmp_path / "quick" if "--quick" in command else tmp_path)
        return code

    monkeypatch.setattr(bench.run_all.subprocess, "call", pretend_to_measure)
    monkeypatch.setattr(bench.run_all, "MANUAL_PICTURE", tmp_path / "manual.svg")
    monkeypatch.setattr(sys, "argv", ["run_all.py", "--folder", str(tmp_path), *arguments])
    assert bench.run_all.main() == code
    assert (tmp_path / "manual.svg").exists() == published


# --- corpora and competitors ---------------------------------------------------------------------


def plain_counts(paths):
    counts = Counter()
    for path in paths:
        counts.update(words(path.read_bytes().decode(errors="replace"), "letters"))
    return "".join(f"{word} {count}\n" for word, count in sorted(counts.items())).encode()


def test_repeated_corpus_has_exact_counts_and_is_written_once(bench, tmp_path):
    (tmp_path / "a.txt").write_text("to be or not to be")
    (tmp_path / "b.txt").write_text("cafe\u0301 été", "utf-8")
    books = bench.inputs.books(tmp_path, tmp_path / "work")
    corpus = bench.inputs.repeated(tmp_path / "work", books, 1000)
    cut, kept = corpus.inputs.paths[:2]
    cut.write_bytes(b"to")
    os.utime(kept, (0, 0))
    assert bench.inputs.repeated(tmp_path / "work", books, 1000) == corpus
    assert kept.stat().st_mtime == 0
    assert corpus.bytes == pytest.approx(1000, abs=20)
    assert corpus.inputs.expected.read_bytes() == plain_counts(corpus.inputs.paths)
    assert "words=letters" in bench.competitors.engine(0, corpus.inputs).command(tmp_path)


def test_missing_peer_says_how_it_is_installed(bench, tmp_path):
    nothing = bench.competitors.Build(sys.executable, tmp_path, path=str(tmp_path))
    tuned = bench.competitors.DEFAULT_PEERS[0]
    assert "rustup.rs" in bench.competitors.command_prefix(tuned, nothing)


def test_tuned_rust_counts_like_engine(bench, tmp_path):
    path = bench.system_info.environment()["PATH"]
    version = bench.system_info.output(["rustc", "-V"]) if shutil.which("rustc", path=path) else ""
    if not version or int(version.split(".")[1]) < 77:
        pytest.skip("rustc 1.77 or later is missing")
    build = bench.competitors.Build(sys.executable, tmp_path, path)
    program = bench.competitors.command_prefix(bench.competitors.DEFAULT_PEERS[0], build)
    assert isinstance(program, list), program
    pieces = [one.encode() for one in ("a", "Z", "é", "語", "𝐀", "x" * 15, " ", "@[`{", "Ⅷ", "\0")]
    pieces += [b"\xff", b"\x80", b"\xe8\xaa", b"\xc1\x81", b"\xed\xa0\x80"]
    texts = {
        "code points": "".join(map(chr, range(0x32400))).encode(errors="surrogatepass"),
        "mixed": b"".join(random.Random(1).choices(pieces, k=50_000)) * 10,
        "one word": "é".encode() * 600_000,
        "whole block": b"y" * 64,
        "cut letter": b"ab\xf0\x9d",
        "empty": b"",
    }
    paths = [tmp_path / name for name in texts]
    for file in paths:
        file.write_bytes(texts[file.name])
    assert run([*program, "3", str(tmp_path / "answer"), *map(str, paths)]) == (0, "", "")
    assert (tmp_path / "answer").read_bytes().split(b"\n") == plain_counts(paths).split(b"\n")


def test_footprint_has_the_memory_and_the_files_of_a_running_command(bench, tmp_path):
    (tmp_path / "scratch").write_bytes(bytes(5000))
    code = "held = b'x' * 50_000_000; print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    peaks = bench.footprint.Footprint(tmp_path)
    with subprocess.Popen([sys.executable, "-c", code], **pipes) as command:
        command.stdout.readline()
        peaks.sample(psutil.Process())
        command.communicate(b"\n")
    assert peaks.memory >= peaks.coordinator > 50_000_000
    assert peaks.scratch >= 5000


# --- whole runs ----------------------------------------------------------------------------------


def test_full_run_passes_valid_options_to_every_benchmark(bench, tmp_path, monkeypatch):
    commands = []
    monkeypatch.setattr(bench.run_all.subprocess, "call", commands.append)
    monkeypatch.setattr(sys, "argv", ["run_all.py", "--full", "--folder", str(tmp_path)])
    bench.run_all.main()
    monkeypatch.undo()
    assert [command[2] for command in commands] == list(bench.run.MODULES)
    ran = run([sys.executable, "-c", PARSE_ONLY, json.dumps(commands)], cwd=FOLDER)
    assert ran.out.split() == list(bench.run.MODULES), ran.err


def test_quick_run_measures_and_draws(bench, tmp_path):
    """The full dose adds Rust, corpora, the checker, and the store with its peers."""
    if filesystem(tmp_path) in IN_MEMORY:
        pytest.skip("the benchmarks need a real disk")
    (tmp_path / "book.txt").write_text("to be or not to be\n")
    command = [sys.executable, str(FOLDER / "run_all.py"), "--quick", "--folder", str(tmp_path)]
    command += ["--texts", str(tmp_path), "--size", "1K", "--large-size", "10K", "--rounds", "0"]
    command += ["--parts", "words", "--corpora", "repeated"]
    command += ci_or_full(["--run", "wordcount", "--only", "engine,limit"], [])
    ran = run(command, timeout=None)  # it builds the peers
    assert ran.code == 0, ran.err
    assert "| repeated 0.01 MB, peak RSS of the largest process relative to" in ran.out
    tables = json.loads((tmp_path / "quick/wordcount.json").read_text())["tables"]
    rows = [one for table in tables for one in table["rows"]]
    for name in ("engine", "limit"):
        answers = [one["answer"] for one in rows if one["name"].startswith(name)]
        assert answers == ["equal", "equal"], ran.out
    assert ">engine<" in (tmp_path / "quick/figures.svg").read_text()


def test_stopwatch_is_compared_with_hyperfine(tmp_path):
    if filesystem(tmp_path) in IN_MEMORY or not shutil.which("hyperfine"):
        pytest.skip("this needs a real disk and hyperfine")
    command = [sys.executable, str(FOLDER / "run.py"), "hyperfine", "--folder", str(tmp_path)]
    ran = run([*command, "--size=1M", "--rounds=1", "--runs=2", "--workers=2"])
    assert ran.code == 0, ran.err
    assert "| --workers 2, difference from hyperfine (ratio " in ran.out
