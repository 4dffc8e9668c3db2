"""Jobs on a real Spark cluster have the output of a local run, byte for byte.

The start of a session takes long, so most tests share one; those that need another run in the soak.
"""

import gzip
import json
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import zipfile
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psutil
import pytest
from code_rules import ROOT
from documented_examples import blocks_of, run_page
from in_process import InProcess
from mapreduce.corpora import tar_of
from mapreduce.loading import portable
from mapreduce.orders import JOBS, files_of, write_orders
from mapreduce.spark import notebook_cells
from mapreduce.spark.spark_cluster import PACKAGES, SparkCluster, make_python
from support import ci_or_full, engine, eventually, import_or_skip, in_soak, is_running, run

from engine.errors import JobFailed, UsageError
from engine.mapreduce import client
from engine.mapreduce.request import Request
from engine.mapreduce.spark import cluster_job
from engine.mapreduce.spark.session import close_idle_session, shared_session

pytestmark = pytest.mark.processes

RESULT_BYTES_MAX = 128 << 10
"""Spark fails any job of these tests whose tasks send more than this to the driver."""
SETTINGS = {"spark.driver.maxResultSize": str(RESULT_BYTES_MAX), "spark.shuffle.io.maxRetries": "0"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    running = SparkCluster(tmp_path_factory.mktemp("cluster"))
    try:
        running.start(workers=2)
        with shared_session():
            yield running
    finally:
        running.close()


@pytest.fixture(scope="module")
def with_code(tmp_path_factory):
    """Return the folder of all tests: jobs with the same folder and code share their archive."""
    folder = tmp_path_factory.mktemp("project")
    files = {
        "jobs/jobs.py": (ROOT / "tests/mapreduce/processes/apps/on_spark.py").read_text(),
        "jobs/words/__init__.py": "",
        "jobs/words/splitting.py": "from letters import split",
        "jobs/letters.py": "split = str.split",
        "jobs/first.sh": "#!/bin/sh\ncut -d' ' -f1\n",
        "tables/stop.txt": "w1 w2",
    }
    write_files(folder / "code", files)
    (folder / "code/jobs/first.sh").chmod(0o755)
    return folder


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@cache
def input_texts():
    files, rng = {"few/a.txt": "one\ntwo\nbad\nthree\n"}, random.Random(1)
    for name in ("texts/a.txt", "texts/b.txt", "texts/c.txt", "texts/d.txt"):
        lines = (" ".join(f"w{rng.randrange(3000)}" for _ in range(12)) for _ in range(2500))
        files[name] = "\n".join(lines) + "\n"
    return files


@pytest.fixture
def project(with_code, tmp_path, monkeypatch):
    """Work in a folder with inputs and `code`, which is hidden while Spark runs a job."""
    write_files(with_code, input_texts())
    monkeypatch.chdir(with_code)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "path_importer_cache", {})
    run_job = cluster_job.SparkJob.run

    def run_without_code(job, plan):
        os.rename("code", "hidden")
        try:
            return run_job(job, plan)
        finally:
            os.rename("hidden", "code")

    monkeypatch.setattr(cluster_job.SparkJob, "run", run_without_code)
    yield with_code
    for path in set(with_code.iterdir()) - {with_code / "code"}:
        path.rename(tmp_path / path.name)
    for name in ("words", "words.splitting", "words.base", "words.job", "letters"):
        sys.modules.pop(name, None)


def job(name):
    return f"code/jobs/jobs.py:{name}"


def on_spark(cluster, app, *inputs, **fields):
    settings = tuple((cluster.settings() | SETTINGS).items())
    fields = {"reducers": 3, "spark_settings": settings} | fields
    return client.run(Request(app, inputs, "spark", on=cluster.address, **fields))


def locally(app, *inputs, **fields):
    fields = {"reducers": 3} | fields
    return client.run(Request(app, inputs, "local", on="local", workers=2, **fields))


def compare(cluster, app, *inputs, **fields):
    """Run a job in both places; return the summary from Spark if all files and counts are equal."""
    here, there = locally(app, *inputs, **fields), on_spark(cluster, app, *inputs, **fields)
    assert files_of("spark") == files_of("local")
    assert len(files_of("spark")) == fields.get("reducers", 3) + 1
    for name in ("bytes", "words", "distinct", "skipped", "counters", "warnings"):
        assert getattr(there, name) == getattr(here, name), name
    assert sorted(there.samples) == sorted(here.samples)  # local ones are in the order of commits
    return there


def flags_of(cluster, **more):
    settings = cluster.settings() | SETTINGS | more
    return [
        "--on",
        cluster.address,
        *(f"--conf={name}={value}" for name, value in settings.items()),
    ]


# --- the same output -----------------------------------------------------------------------------


@pytest.fixture
def corpus(project):
    """Return a folder with files of every kind, and enough small ones for batches."""
    rng = random.Random(2)
    words = ["".join(rng.choices("abcdefgé", k=5)) for _ in range(300)]
    text = "".join(" ".join(rng.choices(words, k=8)) + "\n" for _ in range(12_000)).encode()
    Path("corpus/small").mkdir(parents=True)
    for number in range(520):
        Path(f"corpus/small/{number}.txt").write_text(f"small {words[number % 300]}\n")
    Path("corpus/large.gz").write_bytes(gzip.compress(text, 1))
    Path("corpus/other.zst").write_bytes(zstd.compress(text[: text.index(b"\n", 9000)]))
    Path("corpus/wide.gz").write_bytes(gzip.compress("Grüße aus Köln\n".encode("utf-16")))
    with tarfile.open("books.tar", "w") as archive:
        archive.add("few")
        archive.add("corpus/large.gz", "few/large.gz")
    with zipfile.ZipFile("corpus/books.tar.zip", "w", zipfile.ZIP_DEFLATED) as outer:
        outer.write("books.tar")
    return "corpus"


def test_word_count_runs_its_kernel_and_decodes_on_executors(cluster, corpus):
    Path("corpus/latin.txt").write_bytes("Grüße\n".encode("latin-1"))
    summary = compare(cluster, "wordcount", corpus, options=(("input-replace-invalid", "yes"),))
    assert "Grüße 1\n".encode() in b"".join(files_of("spark").values())
    assert summary.notes["native"]
    assert summary.notes["splits"] < 520
    assert "latin.txt (read as U+FFFD)" in summary.warnings[0]


@pytest.mark.parametrize(
    "flags",
    [
        ("--by", "document", "--ngram", "1-2"),
        pytest.param(("--against", "few"), marks=in_soak),  # CI compares with Spark Connect
        ("--collocations", "--stop-words", "english"),
    ],
)
def test_count_writes_the_table_of_a_local_run(cluster, project, capsys, flags):
    count = InProcess(capsys, "count", "texts", *flags)
    assert count("--out", "spark.csv", "--reducers", 3, *flags_of(cluster)).code == 0
    assert count("--out", "local.csv", "--on", "inline").code == 0
    assert Path("spark.csv").read_bytes() == Path("local.csv").read_bytes()
    assert Path("spark.csv").read_text().count("\n") > 3000
    assert not list(Path().glob(".*.engine-count"))


def test_job_starts_over_for_an_archive_with_a_replaced_member(cluster, project):
    members = [("a.txt", b"draft"), ("b.pdf", b"%PDF-1.4"), ("a.txt", b"final")]
    Path("a.tar").write_bytes(tar_of(members))
    assert compare(cluster, "wordcount", "a.tar", options=(("input-include", "*.txt"),)).words == 1
    assert b"final 1\n" in files_of("spark").values()


@pytest.mark.parametrize("app", ci_or_full(["index"], ["index", "grep"]))
def test_documents_of_archives_and_batches_keep_their_names(cluster, corpus, app):
    options = (("pattern", "^small a|^bad"),) if app == "grep" else ()
    compare(cluster, app, corpus, options=options)
    assert b"books.tar.zip/few/a.txt" in b"".join(files_of("spark").values())


@pytest.mark.parametrize("app", ["wordcount", "grep"])
def test_options_of_text_jobs_apply_to_a_field(cluster, corpus, app):
    lines = gzip.decompress(Path("corpus/large.gz").read_bytes()).decode().splitlines()
    rows = [{"id": 0}, *({"text": line} for line in lines)]
    text = "".join(json.dumps(row) + "\n" for row in rows).encode()
    Path("rows.jsonl.gz").write_bytes(gzip.compress(text, 1))
    Path("rows.jsonl").write_text('{"text": "a\\nb c"}\n')
    Path("code/stop.txt").write_text(lines[0])  # which executors cannot read
    options = {"ngram": "2", "stop_words": "code/stop.txt", "min_count": "3"}
    options = {"field": "text"} | ({"pattern": "^aa"} if app == "grep" else options)
    summary = compare(cluster, app, "rows.jsonl.gz", "rows.jsonl", options=tuple(options.items()))
    assert summary.distinct
    assert summary.counters["records without the field"] == 1


def test_python_job_reads_one_compressed_file_in_several_tasks(cluster, project):
    text = b"".join(path.read_bytes() for path in sorted(Path("texts").iterdir()))
    Path("all.gz").write_bytes(gzip.compress(text, 1))
    summary = compare(cluster, job("Ordered"), "all.gz")
    assert summary.counters["lines"] == 10_000
    assert summary.notes["runs"] == 2


def hooks_by_process():
    """Return the distinct sequences of hooks that the processes of jobs have logged."""
    events = [line.split() for line in Path("hooks").read_text().splitlines()]
    return {tuple(event for one, event in events if one == pid) for pid, _ in events}


def test_hooks_see_the_splits_of_a_local_run(cluster, project):
    text = b"".join(path.read_bytes() for path in sorted(Path("texts").iterdir()))
    Path("all.gz").write_bytes(gzip.compress(text, 1))
    fields = {"options": (("hooks", str(project / "hooks")),), "reducers": 1}
    splits = compare(cluster, job("LinesOfSplits"), "all.gz", "texts/a.txt", **fields).counters
    assert min(splits["all.gz"], splits["a.txt"]) > 2
    assert hooks_by_process() == {("setup", "teardown")}


def test_values_keep_the_order_of_the_input_and_bypass_the_driver(cluster, project):
    summary = compare(cluster, job("Ordered"), "texts", memory=1 << 20)  # tasks spill
    assert summary.counters == {"lines": 10_000, "words": 2998}
    assert summary.notes["splits"] > summary.notes["runs"] > 1
    assert summary.bytes > 4 * RESULT_BYTES_MAX  # and the shuffle has each line twelve times


def test_executors_import_everything_from_the_archive(cluster, project):
    for module in ("engine", "msgpack", "isal"):
        ran = run([str(cluster.python), "-c", f"import {module}"])
        assert f"No module named '{module}'" in ran.err
    on_spark(cluster, job("Origin"), "few")  # two partitions are empty
    assert sorted(files_of("spark")) == ["manifest.json", "mr-out-0", "mr-out-1", "mr-out-2"]
    paths = b"".join(path.read_bytes() for path in Path("spark").glob("mr-out-*")).decode().split()
    assert len(paths) == 4
    assert all("/work-" in path and "/engine-" in path for path in paths), paths


def test_pipeline_with_typed_keys_total_order_and_secondary_sort(cluster, project):
    summary = compare(cluster, job("Ranking"), "texts", compress="gzip")
    assert (summary.notes["steps"], summary.counters) == (2, {"words": 3000})


def test_streaming_job_runs_a_shipped_script(cluster, project):
    assert compare(cluster, job("Shell"), "texts/a.txt", reducers=2).distinct > 1000


@in_soak
@pytest.mark.parametrize("form", ["csv", "jsonl", "parquet", "pairs"])
def test_output_formats(cluster, project, form):
    compare(cluster, job("Count"), "texts", output_format=form)


def test_second_round_for_the_columns_with_a_hidden_manifest(cluster, project):
    fields = {"output_format": "csv", "manifest": "hidden", "reducers": 1}
    compare(cluster, job("OptionalField"), "few", **fields)
    assert files_of("spark")["mr-out-0.csv"] == b"sum,word\n,bad\n,one\n=1+2,three\n,two\n"


@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("Large", "csv"),
        ("BatchTotals", "text"),
        ("Tables", "parquet"),
        ("Largest", "jsonl"),
        pytest.param("Report", "text", marks=in_soak),  # CI runs it with Spark Connect
        *ci_or_full([], [("Large", "parquet"), ("Means", "text"), ("Customers", "text")]),
    ],
)
def test_everyday_jobs(cluster, project, name, form):
    write_orders(project)
    inputs = ("orders.csv", "cities.csv") if name == "Report" else ("orders.csv",)
    assert compare(cluster, f"{JOBS}:{name}", *inputs, output_format=form, reducers=2).distinct


@in_soak
@pytest.mark.parametrize("name", ["keywords", "pagerank"])
def test_tf_idf_and_page_rank(cluster, project, name):
    write_files(project, {"links/a": "a b\na c\nb c\n", "links/b": "c a\nc d\n"})
    options = (("tolerance", "0.05"),) if name == "pagerank" else ()
    compare(cluster, f"{ROOT}/tests/mapreduce/jobs/{name}.py", "links", options=options, reducers=1)


def test_cells_that_exec_runs_send_their_classes_and_values(cluster, tmp_path):
    space = {"ON": {"on": cluster.address, "conf": cluster.settings() | SETTINGS, "scratch": "."}}
    for cell in (*notebook_cells.MISLEADING, notebook_cells.portable_cell(tmp_path / "suite")):
        with suppress(*[ZeroDivisionError] * (cell == notebook_cells.FAILING)):
            exec(cell, space)
    portable.check(tmp_path / "suite")


def test_sort_runs_its_kernel(cluster, project):
    assert compare(cluster, "sort", "texts/a.txt", reducers=2).notes["native"]


@in_soak
def test_sort_of_binary_records_that_spill(cluster, project):
    Path("records").write_bytes(random.Random(2).randbytes(100 * 200_000))
    compare(cluster, "sort", "records", options=(("record_bytes", "100"),), memory=1 << 20)


@in_soak
def test_join_of_csv_and_json_lines(cluster, project):
    Path("users.csv").write_text("id,name\n" + "".join(f'{n},"a\nb{n}"\n' for n in range(9000)))
    orders = (json.dumps({"user": str(n % 700), "item": n}) + "\n" for n in range(9000))
    Path("orders.jsonl").write_text("".join(orders))
    assert compare(cluster, job("Orders"), "users.csv", "orders.jsonl").words == 18_000


def test_join_of_text_with_numbers_publishes_nothing(cluster, project):
    Path("users.csv").write_text("id,name\n1,a\n")
    Path("orders.jsonl").write_text('{"user": 1, "item": "tea"}\n')
    with pytest.raises(JobFailed, match="left keys of type numeric str cannot match"):
        on_spark(cluster, job("Orders"), "users.csv", "orders.jsonl")
    assert not list(Path("spark").glob("mr-out-*"))


def test_join_of_partitioned_parquet_with_csv_in_a_dialect(cluster, project):
    pyarrow, parquet = (import_or_skip(name, "parquet") for name in ("pyarrow", "pyarrow.parquet"))
    users = pyarrow.table({"id": ["1", "2"], "home": [{"city": "Oslo"}] * 2, "day": [1, 2]})
    parquet.write_to_dataset(users, "users_2026/users", ["day"])
    Path("users_2026/orders.csv").write_text("2:'tea:green'\n")
    options = (("csv-delimiter", ":"), ("csv-quote", "'"), ("csv-columns", "user,item"))
    compare(cluster, job("PartitionedOrders"), "users_2026", options=options, reducers=2)
    row = {"id": "2", "home": {"city": "Oslo"}, "day": "2", "item": "tea:green"}
    assert parquet.read_table("spark").to_pylist() == [row]


@in_soak
def test_job_in_a_package_with_relative_imports(cluster, project):
    shutil.copy("code/jobs/jobs.py", "code/jobs/words/base.py")
    text = "from .base import Count\n\n\nclass Words(Count):\n    pass\n"
    Path("code/jobs/words/job.py").write_text(text)
    sys.path.append(str(project / "code/jobs"))
    assert on_spark(cluster, "words.job:Words", "few").counters == {"words": 4}


@in_soak
def test_empty_input(cluster, project):
    Path("empty.txt").touch()
    assert compare(cluster, job("Count"), "empty.txt").distinct == 0


# --- errors --------------------------------------------------------------------------------------


def failures_of(cluster, *inputs, **fields):
    """Return the sentence and the notes of the job `Bad`: on Spark, and of a local run."""
    found = []
    for runner in (locally, lambda *words, **more: on_spark(cluster, *words, **more)):
        Path("log").write_text("")
        Path("hooks").write_text("")
        with pytest.raises(JobFailed) as caught:
            runner(job("Bad"), *inputs, **fields)
        found.insert(0, (str(caught.value), getattr(caught.value, "__notes__", [])))
    assert not Path("spark").exists()
    return found


def test_error_in_map_is_the_local_sentence_and_is_not_retried(cluster, project):
    options = tuple((name, str(project / name)) for name in ("log", "hooks"))
    there, here = failures_of(cluster, "few", options=options, reducers=1)
    assert hooks_by_process() == {("setup", "teardown")}
    assert there == here
    assert there[0].startswith("code/jobs/jobs.py, line ")
    assert Path("log").read_text() == "called\n"


def test_breakpoint_gets_advice(cluster, project):
    with pytest.raises(JobFailed, match="--on inline"):
        on_spark(cluster, job("Bad"), "few", options=(("how", "debug"),), reducers=1)


@pytest.mark.parametrize("how", ["crash", "kill"])
def test_record_that_ends_its_process_is_skipped(cluster, project, worker_crashes, how):
    summary = compare(cluster, job("Bad"), "few", options=(("how", how),), skip_bad=1, reducers=1)
    worker_crashes.clear()
    assert (summary.skipped, summary.distinct) == (1, 3)


@in_soak
@pytest.mark.parametrize(("how", "timeout"), [("crash", None), ("kill", None), ("hang", 2.0)])
def test_record_that_crashes_or_hangs_is_named(cluster, project, how, timeout, worker_crashes):
    there, here = failures_of(cluster, "few", options=(("how", how),), record_timeout=timeout)
    worker_crashes.clear()
    assert there == here
    assert there[0].startswith("record 2 of ")


@in_soak
def test_skip_bad_limits_the_whole_job(cluster, project):
    shutil.copy("few/a.txt", "few/b.txt")
    with pytest.raises(JobFailed, match="2 bad records, more than the 1 that --skip-bad allows"):
        on_spark(cluster, job("Bad"), "few", skip_bad=1)
    assert compare(cluster, job("Bad"), "few", skip_bad=2).skipped == 2


@in_soak
def test_input_that_executors_cannot_reach(cluster, project):
    shutil.copytree("few", "code/few")
    with pytest.raises(JobFailed, match=r"cannot read .*a\.txt .* under the same path"):
        on_spark(cluster, "wordcount", "code/few")


# --- the manual ----------------------------------------------------------------------------------


def test_documented_examples(cluster, tmp_path, capsys):
    settings = cluster.settings() | SETTINGS
    text = (ROOT / "docs/jobs/spark.md").read_text()
    text = text.replace("--on spark://master:7077", shlex.join(flags_of(cluster)))
    text = text.replace('"spark://master:7077"', f"{cluster.address!r}, conf={settings!r}")
    page = tmp_path / "spark.md"
    page.write_text(text)
    programs = [block for _, block in blocks_of(page) if block.startswith("$ python")]
    run_page(page, capsys, left_out=programs)
    if ci_or_full(False, True):
        release_cores(cluster)
        ran = run([sys.executable, "examples.py"])
        assert ran.out == programs[0].partition("\n")[2]
        assert all("since they run on Spark" in line for line in ran.err.splitlines())


# --- sessions of their own -----------------------------------------------------------------------


def release_cores(cluster):
    """End the shared session; the next job in this process starts another."""
    close_idle_session()
    eventually(lambda: not cluster.state()["activeapps"], "the end of the session")


def start_command(cluster, *arguments, **settings):
    release_cores(cluster)
    command = [sys.executable, "-m", "engine_cmd.main", "mr", "run", *arguments, "--out", "spark"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    return subprocess.Popen([*command, *flags_of(cluster, **settings)], **pipes)


@in_soak
def test_executors_download_urls(cluster, project):
    Path("few/b.txt.gz").write_bytes(gzip.compress(b"far away\n"))
    handler = partial(SimpleHTTPRequestHandler, directory=project / "few")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        url = f"http://127.0.0.1:{server.server_port}/b.txt.gz"
        try:
            with pytest.raises(UsageError, match=r"for Spark's executors with: .*fsspec"):
                on_spark(cluster, "wordcount", url)
            with_extra = {"spark.pyspark.python": sys.executable}
            settings = tuple((cluster.settings() | with_extra).items())
            assert on_spark(cluster, "wordcount", url, spark_settings=settings).distinct == 2
        finally:
            server.shutdown()


PROGRAM = """
import sys
from engine.mapreduce import Job, main

LEAST = 1

class Long(Job):
    def map(self, document, line):
        if len(line) >= LEAST:
            yield line, 1

    def reduce(self, line, ones):
        yield line, sum(ones)

if __name__ == "__main__":
    LEAST = 4
    sys.exit(main(Long))
"""


@in_soak
def test_program_with_values_of_its_own_reads_standard_input(cluster, project):
    release_cores(cluster)
    Path("long.py").write_text(PROGRAM)
    command = [sys.executable, "long.py", "-", "--out", "spark", "--reducers", "1", "--progress"]
    ran = subprocess.run([*command, *flags_of(cluster)], input=b"a\nlong\n", capture_output=True)
    assert (ran.returncode, files_of("spark")["mr-out-0"]) == (0, b"long 1\n"), ran.stderr
    assert all(line.startswith(b"engine: ") for line in ran.stderr.splitlines())
    assert b"engine: starting Spark" in ran.stderr


@in_soak
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "kill"])
def test_interrupted_job_leaves_no_process(cluster, project, number):
    options = ("--set", "how=hang", "--set", f"log={project / 'log'}", "--skip-bad", "1")
    with start_command(cluster, job("Bad"), "few", *options) as command:
        try:
            eventually(Path("log").exists, "the record that hangs")
            below = psutil.Process(command.pid).children(recursive=True)
            assert "java" in {process.name() for process in below}
            below += cluster.executor_processes()
        finally:
            command.send_signal(number)
        assert command.communicate() == ("", "")
    eventually(lambda: not any(map(is_running, below)), "the end of all processes")
    if number == signal.SIGINT:
        assert (command.returncode, Path("spark").exists()) == (-signal.SIGINT, False)
        return
    flags = (*options, "--record-timeout", "2", "--resume", *flags_of(cluster))
    ran = engine("mr", "run", job("Bad"), "few", "--out", "spark", *flags)
    assert (ran.code, "started over" in ran.err, "3 distinct" in ran.out) == (0, True, True), ran


@in_soak
def test_cluster_without_resources_gives_a_notice(cluster, project):
    with start_command(cluster, "wordcount", "few", **{"spark.executor.memory": "64g"}) as command:
        try:
            assert "has no executor for this job" in command.stderr.readline()
        finally:
            command.send_signal(signal.SIGINT)
    assert command.returncode == -signal.SIGINT


@in_soak
@pytest.mark.parametrize("problem", ["cannot start", "lacks a version of pyarrow", "run Python 3"])
def test_unsuitable_python_of_executors_is_one_sentence(cluster, project, problem):
    python, settings = project / "nothing", {}
    if "pyarrow" in problem:
        python = make_python(project / "python", set(PACKAGES) - {"pyarrow"})
    elif "Python 3" in problem:
        others = [f"python3.{minor}" for minor in range(11, 16) if minor != sys.version_info.minor]
        usable = [one for one in map(shutil.which, others) if one and not run([one, "-V"]).code]
        python = usable[0] if usable else pytest.skip("there is no other version of Python")
        pyspark = map(str, (cluster.home / "python/lib").glob("*.zip"))  # as in a real home
        settings["spark.executorEnv.PYTHONPATH"] = os.pathsep.join(pyspark)
    settings["spark.pyspark.python"] = python
    with start_command(cluster, "wordcount", "few", **settings) as command:
        _, error = command.communicate()
    assert (command.returncode, error.count("\n")) == (1, 1), error
    assert problem in error


# --- the loss of a worker, which comes last ------------------------------------------------------


def test_worker_is_killed_while_it_holds_shuffle_data(cluster, project):
    gates = project / "gates"
    gates.mkdir()

    def logged(task):
        return [name.split()[1:] for name in os.listdir(gates) if name.startswith(task)]

    def kill_a_worker():
        """Kill one when all maps have ended, two reduces wait and two have not begun."""
        try:
            eventually(lambda: len(logged("reduce")) == 2, "two reduce tasks")
            _, worker, pid = logged("reduce")[0]
            maps = logged("map")
            cluster.kill_worker_of(int(pid))
            return worker, maps
        finally:
            (gates / "open - -").touch()

    with ThreadPoolExecutor(1) as pool:
        killed = pool.submit(kill_a_worker)
        summary = on_spark(
            cluster, job("Gated"), "texts", options=(("gates", str(gates)),), reducers=4
        )
    victim, maps = killed.result()
    lost = {document for document, worker, _ in maps if worker == victim}
    repeated = [entry[0] for entry in logged("map") if entry not in maps]
    assert lost
    assert lost <= set(repeated)  # Spark may drop all map output of the worker's host
    assert (summary.deaths, summary.attempts["lost"]) == (1, len(repeated))
    assert summary.counters == locally(job("Gated"), "texts", reducers=4).counters
    assert summary.counters == {"lines": 10_000, "words": 3000}
    there, here = files_of("spark"), files_of("local")
    del there["manifest.json"], here["manifest.json"]  # it has the option with the gates
    assert there == here
