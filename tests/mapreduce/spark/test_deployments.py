"""Spark as it is deployed: a notebook's session, spark-submit, Spark Connect, Spark 4.0 and S3."""

import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from code_rules import ROOT
from documented_examples import blocks_of
from in_process import InProcess
from mapreduce.corpora import KILL_BEFORE_THE_TABLE
from mapreduce.loading import portable
from mapreduce.orders import JOBS, files_of, write_orders
from mapreduce.spark import notebook_cells
from mapreduce.spark.spark_cluster import SparkCluster
from mapreduce.spark.table_programs import ONE_OF_EACH_KIND, check_program, run_programs
from mapreduce.text.sample_documents import counts_of, one_of_each, wiki, wiki_page, write
from s3_server import s3_server
from support import ci_or_full, engine, engine_command, eventually, in_soak, run

from engine.mapreduce import client, count
from engine.mapreduce import run as run_job
from engine.mapreduce.request import Request
from engine.mapreduce.spark.session import shared_session

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def s3():
    with s3_server() as connected:
        yield connected


@pytest.fixture
def bucket(s3, tmp_path, monkeypatch):
    """Work in a folder with orders, which a new bucket has too. Return its name."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    s3.create_bucket(Bucket=(name := os.urandom(6).hex()))
    write_orders(tmp_path)
    for file in ("orders.csv", "cities.csv"):
        s3.upload_file(file, name, file)
    return name


@contextmanager
def started(folders, *, is_old):
    """Yield a running cluster. In CI it has one executor at a time, since each session starts
    Python on every executor; the cluster of `test_spark.py` always has two."""
    cluster = SparkCluster(folders.mktemp("cluster"), has_extras=True, is_old=is_old)
    try:
        cluster.start(workers=ci_or_full(1, 2))
        yield cluster
    finally:
        cluster.close()


def objects_of(s3, bucket, folder):
    listed = s3.list_objects_v2(Bucket=bucket, Prefix=f"{folder}/").get("Contents", ())
    keys = [one["Key"] for one in listed]
    bodies = (s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys)
    return dict(zip((key.removeprefix(f"{folder}/") for key in keys), bodies, strict=True))


def assert_as_local(found, app, *inputs, **arguments):
    """Compare the files of an output with those of a local run, and what their manifests count."""
    shutil.rmtree("local", ignore_errors=True)
    run_job(app, *inputs, out="local", reducers=2, on="inline", **arguments)
    wanted = files_of("local")
    assert found.keys() == wanted.keys()
    for name, data in wanted.items():
        if name.endswith("manifest.json"):  # it names the inputs and the options
            for field in ("files", "records", "counters"):
                assert json.loads(found[name]).get(field) == json.loads(data).get(field)
        else:
            assert found[name] == data, name


# --- a session of the caller ---------------------------------------------------------------------

NOTEBOOK = """
import json, sys
from IPython.core.interactiveshell import InteractiveShell

for cell, must_fail in json.load(open("cells.json")):
    result = InteractiveShell.instance(colors="nocolor").run_cell(cell, store_history=True)
    assert result.success != must_fail, cell[:200]
"""
CELLS = r"""
context = None if "connect" in type(spark).__module__ else spark.sparkContext
if context:
    context.setJobGroup("mine", "a cell")
    context.setLocalProperty("spark.scheduler.pool", "nightly")
if spark.version >= "4":
    spark.addTag("mine")
def state():
    group = context and context.getLocalProperty("spark.jobGroup.id")
    tags = context and (group, context.getJobTags(), context.listFiles)
    return sorted(map(tuple, spark.sql("SET").collect())), tags or spark.getTags()
before = state()
# %%
import math
from engine.mapreduce import Job, Sum, run
LEAST = 0
def size(row):
    return math.fabs(float(row["amount"]))
class Sizes(Job):
    records, reduce = "csv", Sum()
    def map(self, document, row):
        if size(row) > LEAST:
            yield row["city"], size(row)
# %%
LEAST = 1
import pandas
inputs = "orders.csv", [{"city": "a", "amount": 2}], pandas.DataFrame({"city": ["b"], "amount": 3})
here = run(Sizes, *inputs, on="inline", reducers=2)
assert {("a", 2), ("b", 3)} < set(here)
assert list(run(Sizes, *inputs, reducers=2, **ON)) == list(here) != []
# %%
from engine.mapreduce.spark.cluster_job import hash_slots
slots = spark.createDataFrame([(slot,) for slot in hash_slots(7)], "slot int")
found = slots.repartition(7, "slot").selectExpr("spark_partition_id()", "slot").collect()
assert sorted(map(tuple, found)) == list(enumerate(hash_slots(7)))
assert state() == before
# %%
from engine.errors import UsageError
class UsesFrame(Job):
    def map(self, document, line):
        yield line, slots.count()
class UsesSession(Job):
    def map(self, document, line):
        yield line, spark.range(1).count()
total = context and context.accumulator(0)
class UsesAccumulator(Job):
    def map(self, document, line):
        yield line, total.add(1)
for job, given, words in [(UsesAccumulator, "cities.csv", "uses total")] * bool(context) + [
    (Sizes, slots, "An input is a path"),
    (UsesFrame, "cities.csv", "uses slots"),
    (UsesSession, "cities.csv", "uses spark"),
]:
    try:
        run(job, given, **ON)
    except UsageError as error:
        assert words in str(error), error
    else:
        raise AssertionError(job)
"""
STUCK_LISTENER = """
import threading
from pyspark.java_gateway import ensure_callback_server_started
pools, has_event, released = [], threading.Event(), threading.Event()
class Stuck:
    def onJobStart(self, event):
        pools.append(event.properties().get("spark.scheduler.pool"))
        has_event.set()
        released.wait()
    def __getattr__(self, name):
        return lambda *arguments: None
    class Java:
        implements = ["org.apache.spark.scheduler.SparkListenerInterface"]
ensure_callback_server_started(context._gateway)
context._jsc.sc().listenerBus().addToStatusQueue(Stuck())
try:
    result = run("wordcount", "texts", on=context.master, out="words", reducers=1)
    assert has_event.wait() and pools == ["nightly"] and result.summary.deaths == 0
finally:
    released.set()
"""
"""A job whose statistics never arrive, since a listener blocks the queue of Spark's status."""
COUNT_AS_ON_YARN = """
from engine.mapreduce import count
master = spark.conf.get("spark.master")
spark.conf.set("spark.master", "yarn")
there = count("cities.csv", against="orders.csv", arrow=True, reducers=1, **ON)
spark.conf.set("spark.master", master)
assert there == count("cities.csv", against="orders.csv", arrow=True, on="inline")
"""
"""A comparison in a session whose settings name a cluster manager that limits memory."""
CANCELLED = """
import os, signal, threading
from engine.errors import JobFailed
STARTED = os.path.abspath("started")
os.mkfifo(STARTED)
class Endless(Job):
    def map(self, document, line):
        open(STARTED, "w").close()
        signal.pause()
        yield line, 1
def cancel_when_started():
    open(STARTED).close()
    (context.cancelJobGroup if context else spark.interruptTag)("mine")
threading.Thread(target=cancel_when_started, daemon=True).start()
try:
    run(Endless, "cities.csv", reducers=1, **ON)
except JobFailed as error:
    assert "was cancelled in Spark" in str(error), error
else:
    raise AssertionError("the job has ended")
"""


def run_notebook(cluster, builder, scratch, *more):
    first = f"from pyspark.sql import SparkSession\nspark = {builder}.getOrCreate()"
    cells = [f"{first}\nON = dict(on=spark, scratch={scratch!r})", *CELLS.split("# %%\n")]
    cells += notebook_cells.MISLEADING
    if has_suite := ci_or_full(ci=False, full=True):  # in CI, `test_spark.py` runs it
        cells.append(notebook_cells.portable_cell(suite := Path("suite").absolute()))
    cells += [*more, CANCELLED]
    Path("cells.json").write_text(json.dumps([(c, c == notebook_cells.FAILING) for c in cells]))
    environment = os.environ | cluster.environment | {"IPYTHONDIR": os.path.abspath("ipython")}
    environment |= {"PYSPARK_PYTHON": str(cluster.python), "SPARK_LOCAL_IP": "127.0.0.1"}
    ran = run([sys.executable, "-c", NOTEBOOK], env=environment, timeout=None)
    assert ran.code == 0, ran.out[-6000:] + ran.err[-3000:]
    if has_suite:
        portable.check(suite)
    return ran


def example_of_the_manual():
    """Return the cells of the manual's notebook, and write its input."""
    Path("texts").mkdir()
    Path("texts/hamlet.txt").write_text("to be or not to sleep\n")
    blocks = blocks_of(ROOT / "docs/jobs/spark.md")
    return blocks[0][1], next(text for language, text in blocks if language == "py")


# --- an executor that is killed ------------------------------------------------------------------

GATED = f"""
import sys
sys.path.append({str(JOBS.parent)!r})
from engine.mapreduce import main
from everyday import Gated

if __name__ == "__main__":
    sys.exit(main(Gated))
"""


def run_with_a_killed_executor(cluster, s3, bucket, command, *flags, **options):
    """Run a job from S3 to S3, and kill an executor in the reduce phase."""
    Path("gated.py").write_text(GATED)
    gates = Path("gates").absolute()
    gates.mkdir()

    def kill():
        try:
            eventually(lambda: os.listdir(gates) or ran.done(), "a reduce task")
            for name in os.listdir(gates)[:1]:
                cluster.kill_executor_of(int(name.split()[0]))
        finally:
            (gates / "open").touch()

    words = ["gated.py", f"s3://{bucket}/orders.csv", "--out", f"s3://{bucket}/out", *flags]
    words += ["--reducers", "2", "--set", f"gates={gates}", "--json"]
    with ThreadPoolExecutor(1) as pool:
        ran = pool.submit(run, [*command, *words], **options)
        kill()
    assert ran.result().code == 0, ran.result().out[-3000:] + ran.result().err[-3000:]
    keys = [name.partition(" ")[2] for name in os.listdir(gates)]
    assert len(keys) > len(set(keys)), "no other process has repeated a task"
    assert_as_local(objects_of(s3, bucket, "out"), f"{JOBS}:Gated", "orders.csv")
    return ran.result()


# --- a count without a shared folder -------------------------------------------------------------

SECRET = "pQ7xW2mZ9kLr4TfB"


@contextmanager
def counting_proxy(endpoint, on_request=lambda data, port: None):
    """Yield the URL of a proxy for a server on 127.0.0.1, and the sizes of what it passes on.

    `on_request` gets the data of a client and its port, before the server does.
    """
    sizes = []

    def copy(source, target, port):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sizes.append(len(data))
                if port:
                    on_request(data, port)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def serve():
        with suppress(OSError):
            while True:
                sockets.append(near := listener.accept()[0])
                far = socket.create_connection(("127.0.0.1", int(endpoint.rpartition(":")[2])))
                sockets.append(far)
                for ends in ((near, far, near.getpeername()[1]), (far, near, 0)):
                    threading.Thread(target=copy, args=ends, daemon=True).start()

    sockets = [listener := socket.create_server(("127.0.0.1", 0))]
    threading.Thread(target=serve, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", sizes
    finally:
        for one in sockets:
            with suppress(OSError), one:
                one.shutdown(socket.SHUT_RDWR)


def executor_process_at(cluster, port):
    """Return the pid of the executors' process with a connection from this port, or None."""
    for process in cluster.executor_processes():
        with suppress(psutil.Error):
            if any(one.laddr.port == port for one in process.net_connections("tcp")):
                return process.pid
    return None


def write_texts(s3, bucket):
    """Write two texts into the folder `texts`, here and in a bucket."""
    Path("texts").mkdir()
    for seed in (1, 2):
        words = map("w{}".format, random.Random(seed).choices(range(300), k=20_000))
        Path(name := f"texts/{seed}.txt").write_text(" ".join(words))
        s3.upload_file(name, bucket, name)


def local_table(name, *flags):
    assert engine("count", "texts", "--out", name, *flags).code == 0
    return Path(name).read_bytes()


def count_with_a_killed_executor(cluster, *flags):
    """Count from S3 to S3, and kill the executor that is about to store the first sorted run.

    Only the command's settings of fsspec name this server and its credentials.
    """
    killed, read_here, stored = [], [], {}

    def on_request(data, port):
        line = data.partition(b"\r\n")[0]
        if re.match(rb"GET \S*/(mr-out|runs)-", line) and not executor_process_at(cluster, port):
            read_here.append(line)
        if re.match(rb"PUT \S*/runs-", line) and first_run.acquire(blocking=False):
            stored.update(objects_of(s3, "own", "out"))
            stored.update((path, path.read_bytes()) for path in files_below("tmp"))
            cluster.kill_executor_of(pid := executor_process_at(cluster, port))
            killed.append(pid)
            raise ConnectionAbortedError

    first_run = threading.Lock()
    os.mkdir("tmp")
    with s3_server() as s3, counting_proxy(os.environ["AWS_ENDPOINT_URL"], on_request) as (url, _):
        s3.create_bucket(Bucket="own")
        write_texts(s3, "own")
        settings = json.dumps({"endpoint_url": url, "key": "me", "secret": SECRET})
        variables = {"FSSPEC_S3": settings, "TMPDIR": os.path.abspath("tmp")}
        words = ("count", "s3://own/texts", "--out", "s3://own/out/f.csv.gz", "--ngram", "1-2")
        environment = os.environ | cluster.environment | variables
        ran = run(engine_command(*words, "--reducers", 2, *flags), env=environment, timeout=None)
        assert ran.code == 0, ran.err[-3000:]
        assert objects_of(s3, "own", "out") == {"f.csv.gz": local_table("f.csv.gz", *words[-2:])}
    assert (len(killed), read_here, os.listdir("tmp")) == (1, [], [])
    logs = cluster.logs()
    assert any(b"SparkListenerTaskEnd" in data for data in logs.values())
    written = logs | stored | {"output": (ran.out + ran.err).encode()}
    assert [name for name, data in written.items() if SECRET.encode() in data] == []


def files_below(folder):
    return [path for path in Path(folder).rglob("*") if path.is_file()]


# --- executors with the extra `text` -------------------------------------------------------------


def compare_documents(address):
    """Check that executors extract the words of documents as a local run does."""
    pages = (wiki_page(str(n), "[[a|page]] " * 100, space=n % 2) for n in range(400))
    others = {
        "large.xml": wiki(*pages),
        "cut.pdf": "%PDF-1.4",
        "a.rtf": r"{\rtf1",
        "a.md": "[a](b)",
    }
    write(one_of_each() | others)
    options = (("extract", "yes"), ("input-skip-unreadable", "yes"))
    request = Request("wordcount", ("in",), "local", reducers=2, options=options)
    here = client.run(request._replace(workers=2))
    there = client.run(request._replace(out="spark", on=address))
    assert files_of("spark") == files_of("local")
    assert (there.words, there.warnings) == (20_029, here.warnings)
    assert there.notes["named_documents"] == here.notes["named_documents"]
    assert counts_of(there) == counts_of(here)
    assert counts_of(there)["MediaWiki skipped"] == 200


def compare_word_forms(address, **forms):
    """Check that executors count French prose with stems or lemmas as a local run does."""
    Path("prose").mkdir(exist_ok=True)
    Path("prose/a.txt").write_text("L’eau bout, les _eaux_ d'ici")
    Path("prose/b.txt").write_text("eaux d’ici")
    options = {"language": "fr", "lower": True, "ngram": "1-2", "stop_words": "french", **forms}
    there = count("prose", arrow=True, on=address, reducers=1, **options)
    assert there == count("prose", arrow=True, **options)
    assert there.to_pylist()[0] | {"per_million": 0} == {
        "word": "eau", "count": 3, "documents": 2, "per_million": 0,
    }  # fmt: skip


# --- a classic session ---------------------------------------------------------------------------


class TestClassic:
    @pytest.fixture(scope="class", params=ci_or_full(["4.0"], ["4.0", "newest"]))
    @classmethod
    def cluster(cls, request, s3, tmp_path_factory):
        with started(tmp_path_factory, is_old=request.param == "4.0") as running:
            yield running

    def test_notebook_keeps_its_session(self, cluster, bucket):
        settings = cluster.settings() | {"spark.ui.enabled": "false"}
        builder = f"SparkSession.builder.master({cluster.address!r}).config(map={settings!r})"
        ran = run_notebook(cluster, builder, ".", *example_of_the_manual(), STUCK_LISTENER)
        assert "to be,sleep" in ran.out
        assert b"to 2\n" in b"".join(files_of("words").values())

    def test_spark_submit_from_s3_to_s3_with_a_killed_executor(self, cluster, s3, bucket):
        settings = cluster.settings() | {"spark.pyspark.driver.python": sys.executable}
        settings |= {"spark.ui.enabled": "false", "spark.shuffle.io.maxRetries": "0"}
        settings |= cluster.event_log_settings() | {"spark.executor.cores": "1"}
        command = [cluster.home / "bin/spark-submit", "--master", cluster.address, "--name", "own"]
        command += [f"--conf={name}={value}" for name, value in settings.items()]
        environment = {"SPARK_HOME": str(cluster.home), "SPARK_LOCAL_IP": "127.0.0.1"}
        environment = os.environ | cluster.environment | environment
        ran = run_with_a_killed_executor(
            cluster, s3, bucket, command, "--on", "spark", env=environment
        )
        (summary,) = (json.loads(line) for line in ran.out.splitlines() if line.startswith("{"))
        assert summary["deaths"] == 1
        state = cluster.state()
        assert "own" in [app["name"] for app in state["activeapps"] + state["completedapps"]]
        overhead = b'"spark.executor.memoryOverhead":"1152m"'
        assert any(overhead in data for data in cluster.logs().values())

    @in_soak
    def test_count_from_s3_to_s3_with_a_killed_executor(self, cluster, bucket):
        settings = cluster.settings() | cluster.event_log_settings() | {"spark.log.level": "INFO"}
        flags = [f"--conf={name}={value}" for name, value in settings.items()]
        count_with_a_killed_executor(cluster, "--on", cluster.address, *flags)

    @in_soak
    def test_command_starts_a_session(self, cluster, bucket):
        flags = [f"--conf={name}={value}" for name, value in cluster.settings().items()]
        words = (f"{JOBS}:Report", "orders.csv", "cities.csv", "--out", "out", "--reducers", 2)
        options = {"env": os.environ | cluster.environment}
        ran = engine("mr", "run", *words, "--on", cluster.address, *flags, **options)
        assert (ran.code, ran.err) == (0, "")
        assert_as_local(files_of("out"), *words[:3])


# --- Spark Connect -------------------------------------------------------------------------------


OPENS_A_URL = """
import fsspec
from engine.mapreduce import Job

class Own(Job):
    options = {"table": ""}

    def map(self, document, line):
        yield fsspec.filesystem("memory").storage_options["password"], 1
"""


class TestConnect:
    @pytest.fixture(scope="class")
    @classmethod
    def cluster(cls, s3, tmp_path_factory):
        with started(tmp_path_factory, is_old=False) as running:
            running.connect = running.start_connect()
            with shared_session():  # for the jobs that this process submits
                yield running

    def test_notebook_keeps_its_session(self, cluster, s3, bucket):
        builder = f"SparkSession.builder.remote({cluster.connect!r})"
        ran = run_notebook(cluster, builder, f"s3://{bucket}/scratch", COUNT_AS_ON_YARN)
        assert ran.err.count("spark.executor.memoryOverhead=1152m") == 1
        assert not objects_of(s3, bucket, "scratch")

    @pytest.fixture(scope="class")
    @classmethod
    def programs(cls, cluster, tmp_path_factory):
        """The folder of each program, after it has run."""
        builder = f"SparkSession.builder.remote({cluster.connect!r})"
        return run_programs(ONE_OF_EACH_KIND, cluster, builder, tmp_path_factory)

    @pytest.mark.parametrize("name", ONE_OF_EACH_KIND)
    def test_program_gives_the_inline_result_or_a_message(self, programs, tmp_path, name):
        check_program(name, programs[name], tmp_path)

    @in_soak
    def test_from_s3_to_s3_with_a_killed_executor(self, cluster, s3, bucket):
        run_with_a_killed_executor(cluster, s3, bucket, [sys.executable], "--on", cluster.connect)

    def test_count_from_s3_to_s3_with_a_killed_executor(self, cluster, bucket):
        count_with_a_killed_executor(cluster, "--on", cluster.connect)

    def test_killed_count_with_a_remote_scratch_is_resumed(self, cluster, s3, bucket, capsys):
        write_texts(s3, bucket)
        words = ["count", f"s3://{bucket}/texts", "--out", "f.parquet", "--by", "document"]
        words += ["--scratch", f"s3://{bucket}/scratch", "--on", cluster.connect, "--reducers", 2]
        assert engine(*words, code=KILL_BEFORE_THE_TABLE).code == -signal.SIGKILL
        assert objects_of(s3, bucket, "scratch")
        assert not Path("f.parquet").exists()
        ran = InProcess(capsys)(*words, "--resume")
        assert ran.code == 0, ran.err
        assert Path("f.parquet").read_bytes() == local_table("local.parquet", "--by", "document")
        assert not objects_of(s3, bucket, "scratch")
        assert not list(Path().glob(".*.engine-count"))

    @in_soak
    @pytest.mark.parametrize("form", ["parquet", "csv"])
    def test_traffic_of_the_driver_does_not_grow_with_the_data(self, cluster, s3, bucket, form):
        """The files of this job get different columns, so some are written a second time."""
        totals = []
        for rows in (8_000, 160_000):
            write_orders(Path(), rows)
            s3.upload_file("orders.csv", bucket, "orders.csv")
            words = (
                f"{JOBS}:Large",
                f"s3://{bucket}/orders.csv",
                "--out",
                f"s3://{bucket}/{rows}",
            )
            flags = ("--on", cluster.connect, "--reducers", 2, "--format", form)
            with counting_proxy(os.environ["AWS_ENDPOINT_URL"]) as (url, sizes):
                environment = os.environ | {"AWS_ENDPOINT_URL": url}
                ran = engine("mr", "run", *words, *flags, env=environment)
            assert ran.code == 0, ran.err
            totals.append(sum(sizes))
        found = objects_of(s3, bucket, str(rows))
        assert_as_local(found, *words[:2], output_format=form)
        assert totals[1] - totals[0] < 300_000 < max(map(len, found.values()))

    def test_own_url_gets_settings_only_as_an_option(self, cluster, bucket, capsys, monkeypatch):
        from fsspec.config import conf

        monkeypatch.setitem(conf, "memory", {"password": SECRET})
        Path("own.py").write_text(OPENS_A_URL)
        command = InProcess(capsys, "mr", "run")
        words = ("own.py", "cities.csv", "--reducers", 1, "--on", cluster.connect)
        ran = command(*words, "--out", "refused")
        assert ran.code == 1
        assert "opens memory://, whose fsspec settings are not sent" in ran.err
        ran = command(*words, "--out", "out", "--set", "table=memory://table")
        assert ran.code == 0, ran.err
        assert SECRET in Path("out/mr-out-0").read_text()

    def test_own_output_inside_the_input_gives_no_warning(self, cluster, s3, bucket, capsys):
        for folder in ("out", "killed"):
            s3.put_object(Bucket=bucket, Key=f"{folder}/.job/1f/archive", Body=b"a")
        words = ("wordcount", f"s3://{bucket}", "--out", f"s3://{bucket}/out", "--resume")
        ran = InProcess(capsys, "mr", "run")(*words, "--on", cluster.connect)
        assert (ran.code, ran.err) == (0, "")

    def test_resume_repeats_no_finished_step(self, cluster, s3, bucket, capsys):
        inputs = [f"s3://{bucket}/{name}.csv" for name in ("orders", "cities")]
        words = ["mr", "run", f"{JOBS}:Report", *inputs, "--out", f"s3://{bucket}/out"]
        words += ["--on", cluster.connect, "--reducers", 2, "--set", f"calls={Path.cwd()}/calls"]
        line = ["sh", "-c", 'echo $$ > calls.pid; exec "$@"', "sh", *engine_command(*words)]
        killed = subprocess.run(line, env=os.environ | {"TMPDIR": os.getcwd()})
        assert killed.returncode == -signal.SIGKILL
        command = InProcess(capsys, *words[:2])
        assert "finish it with --resume" in command(*words[2:]).err
        ran = command(*words[2:], "--resume")
        assert ran.code == 0, ran.err
        assert Path("calls").read_text() == "hhh"
        assert_as_local(objects_of(s3, bucket, "out"), words[2], "orders.csv", "cities.csv")

    def test_kernels_that_do_not_load_fail_the_job_at_its_start(self, cluster, bucket):
        """The test ships a copy of the engine with a kernel that requires glibc 9."""
        shutil.copytree(ROOT / "engine", "copy/engine", ignore=shutil.ignore_patterns("*.pyc"))
        (kernel,) = Path("copy/engine/kernels").glob("power_loss*.so")
        broken = kernel.read_bytes().replace(b"GLIBC_2.", b"GLIBC_9.")
        kernel.with_name(kernel.name.replace("power_loss", "newer")).write_bytes(broken)
        words = ("wordcount", "cities.csv", "--out", "out", "--on", cluster.connect)
        environment = os.environ | {"PYTHONPATH": os.path.abspath("copy")}
        ran = run([sys.executable, "-m", "engine", "mr", "run", *words], env=environment)
        assert (ran.code, ran.err.count("\n")) == (1, 1), ran.err
        assert "cannot load the kernels of engine (version `GLIBC_9." in ran.err
        assert "install the manylinux wheel" in ran.err

    def test_documents_stems_and_lemmas_are_those_of_a_local_run(self, cluster):
        compare_documents(cluster.connect)
        compare_word_forms(cluster.connect, stem="french")
        compare_word_forms(cluster.connect, lemmas={"eaux": "eau"})
