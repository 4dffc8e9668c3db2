"""Small runs of the benchmarks of the checker, of corpora and of everyday jobs: they check the
results of all competitors."""

import json
import sys

import pytest
from code_rules import ROOT
from support import ci_or_full, import_or_skip, in_soak, run

from engine.runtime.system import CAN_PIN

BENCHMARK = ROOT / "benchmarks/run.py"

pytestmark = pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")


def benchmark(name, folder, *arguments, **options):
    command = [sys.executable, str(BENCHMARK), name, "--folder", str(folder), *arguments]
    ran = run(command, **options)
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    return ran


def test_checker_prints_all_tables(tmp_path):
    completed = benchmark("checker", tmp_path, "--quick")
    assert completed.code == 0, completed.err
    for row in ("| register with cas, invalid |", "| key/value, valid |"):
        assert completed.out.count(row) == 3
    rows = json.loads((tmp_path / "checker.json").read_text())["rows"]
    assert {row["table"] for row in rows} == {"The check alone", "The whole command", "Python"}
    assert all(row["seconds"]["engine"] > 0 for row in rows)


def test_wrong_verdict_of_a_peer_fails(tmp_path):
    peer = tmp_path / "always-wrong"
    peer.write_text("#!/bin/sh\necho wrong 1000\n")
    peer.chmod(0o755)
    completed = benchmark("checker", tmp_path, "--quick", "--porcupine", str(peer))
    assert completed.code == 1
    assert "Wrong verdict of Porcupine on: register with cas, valid" in completed.err


def test_count_checks_its_tables(tmp_path):
    import_or_skip("pyarrow", "parquet")
    arguments = "--size", "200K", "--rounds", "0", "--peers-python", "false"
    ran = benchmark("count", tmp_path, *arguments)
    rows_of_engine = [row for row in ran.out.splitlines() if "Rust" not in row]
    assert (ran.code, sum("| equal |" in row for row in rows_of_engine)) == (0, 6), ran.err
    assert "Rust, tuned" in ran.out  # as a row, or among the peers that are not installed
    next(tmp_path.glob("corpora/*-files-10/*/*.txt")).write_text("changed\n")
    ran = benchmark("count", tmp_path, *arguments, "--only", "documents")
    assert ran.code == 1
    assert "totals differ" in ran.err


@in_soak
def test_count_checks_its_collocations_against_nltk(tmp_path):
    import_or_skip("nltk", "test-extras")
    ran = benchmark("count", tmp_path, "--size", "200K", "--rounds", "0", "--only", "collocations")
    assert (ran.code, ran.out.count("| equal |")) == (0, 1), ran.err


def run_corpora(folder, *arguments):
    """Return the result of the command, and its saved results."""
    sizes = "--size", "200K", "--short-size", "50K", "--large-size", "400K"
    ran = benchmark("corpora", folder, "--rounds", "0", *sizes, *arguments)
    assert "Traceback" not in ran.err, ran.err
    return ran, json.loads((folder / "corpora.json").read_text())


def test_corpora_checks_outputs_and_reuses_inputs(tmp_path):
    some = ["--only", "tar.zip", "devanagari", "million"]
    ran, saved = run_corpora(tmp_path, *ci_or_full(some, ["--large"]))
    assert ran.code == 0, ran.err
    rows = [row for table in saved["tables"] for row in table["rows"]]
    assert {row["answer"] for row in rows if row["kind"] == "engine"} == {"equal"}
    assert {row["answer"] for row in rows} <= {"equal", "n/a"}
    assert any("igzip" in row["name"] for row in rows) != ("- igzip: " in ran.out)
    peak_memory = saved["goals"][-1]["value"]  # None if the job ended before the first sample
    assert peak_memory is None or peak_memory > 0

    next(tmp_path.glob("corpora/*-files-40/*/*.txt")).write_text("changed\n")
    ran, saved = run_corpora(tmp_path, "--only", "million")
    assert ran.code == 1
    assert "WRONG ANSWER: engine, sampled on 0.2 MB in 40 files: differs" in ran.err
    assert [goal["met"] for goal in saved["goals"]] == [None]


def run_scaling(folder, *arguments):
    """Return the result of the command, and its saved results."""
    ran = benchmark("scaling", folder, "--quick", *arguments)
    assert "Traceback" not in ran.err, ran.err
    return ran, json.loads((folder / "scaling.json").read_text())


def test_scaling_checks_every_output_and_reports_the_busiest_thread(tmp_path):
    import_or_skip("duckdb", "test-extras")
    rows = ci_or_full(["--only", "wikipedia", "bzip2", "bigrams", "small"], [])
    ran, saved = run_scaling(tmp_path, *rows, "--against", sys.executable, "--many-workers", "3")
    assert ran.code == 0, ran.err
    assert len(saved["tables"]) == (4 if rows else 7 - ("xz" in saved["missing"]))
    for table in saved["tables"]:
        answers = {row["name"]: row["answer"] for row in table["rows"]}
        assert answers["engine"] == answers["baseline"] == "equal"
        assert set(answers.values()) <= {"equal", "n/a"}
        if "grams" in table["title"]:
            assert answers["DuckDB"] == answers["Polars"] == "equal"
        if "the busiest thread" not in saved["missing"]:
            assert 0 < table["figures"]["busiest_thread"] < table["figures"]["total"]
            assert f"| {table['title']} | {table['figures']['total']:.2f} |" in ran.out
    duets = [goal["value"] > 0 for goal in saved["goals"] if "CPU time" in goal["text"]]
    assert duets == ([True] * ci_or_full(1, 2) if CAN_PIN else [])

    for reference in tmp_path.glob("corpora/scaling-*/*/*.csv"):
        header, _, *rows = reference.read_bytes().splitlines(keepends=True)
        reference.write_bytes(b"".join([header, *rows]))
    arguments = "--only", "wikipedia", "bigrams", "--peers", "DuckDB", "--many-workers", "0"
    ran, saved = run_scaling(tmp_path, *arguments)
    assert ran.code == 1
    assert "words differ" in ran.err
    assert "WRONG ANSWER: engine on bigrams to .csv.gz: the table differs" in ran.err
    assert "| **row 1 differs** |" in ran.out
    assert {goal["value"] for goal in saved["goals"]} == {None}


def test_everyday_checks_every_output(tmp_path):
    import_or_skip("duckdb", "test-extras")
    jobs = ci_or_full(
        ["words", "cities", "filter"], ["words", "regex", "bigrams", "cities", "filter"]
    )
    ran = benchmark("everyday", tmp_path, "--quick", "--jobs", ",".join(jobs))
    assert ran.code == 0, ran.err
    tables = json.loads((tmp_path / "everyday.json").read_text())["tables"]
    answers = [row["answer"] for table in tables for row in table["rows"]]
    assert answers == ["equal"] * (2 * len(jobs) + 1)


@in_soak
def test_everyday_checks_both_outputs_on_spark(tmp_path):
    import_or_skip("pyspark", "spark")
    # Like a build, starting the cluster's JVMs takes minutes of CPU time.
    ran = benchmark("everyday", tmp_path, "--quick", "--jobs", "spark", timeout=None)
    assert ran.code == 0, ran.err
    (table,) = json.loads((tmp_path / "everyday.json").read_text())["tables"]
    assert [row["answer"] for row in table["rows"]] == ["equal", "equal"]


def test_tables_checks_every_output(tmp_path):
    import_or_skip("pandas", "test-extras")
    ran = benchmark("tables", tmp_path, "--quick", "--jobs", "convert,filter")
    assert ran.code == 0, ran.err
    tables = json.loads((tmp_path / "tables.json").read_text())["tables"]
    assert [row["answer"] for table in tables for row in table["rows"]] == ["equal"] * 6


def test_tpch_checks_both_outputs(tmp_path):
    import_or_skip("duckdb", "test-extras")
    ran = benchmark("tpch", tmp_path, "--size", "500K", "--rounds", "0")
    assert ran.code == 0, ran.err
    (table,) = json.loads((tmp_path / "tpch.json").read_text())["tables"]
    assert [row["answer"] for row in table["rows"]] == ["equal", "equal"]


def test_extraction_finds_the_counts_of_the_plain_text(tmp_path):
    import_or_skip("resiliparse", "text")
    ran = benchmark("extraction", tmp_path, "--rounds", "0", "--scale", "0.01")
    assert ran.code == 0, ran.err
    assert ran.out.count("| equal |") == 8


@in_soak
def test_crash_benchmark_checks_the_states_of_all_saves(tmp_path):
    completed = benchmark("crash", tmp_path, "--rounds", "1")
    assert completed.code == 0, completed.err
    assert json.loads((tmp_path / "crash.json").read_text())["rounds"][0]["states"] > 100


def test_cluster_benchmark_reports_a_verdict_and_the_memory_of_the_recorders(tmp_path):
    completed = benchmark("clusters", tmp_path, "--rounds", "1", "--systems", "early-reply")
    assert completed.code == 0, completed.err
    (one,) = json.loads((tmp_path / "clusters.json").read_text())["runs"]
    assert (one["verdict"], one["recorder_mb"] > 10) == ("failed", True)
