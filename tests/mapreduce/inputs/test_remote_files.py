"""Inputs at URLs, from a local HTTP server and a local S3 server.

Jobs run in processes of their own, since fsspec leaves a thread behind that would keep later tests
from forking.
"""

from __future__ import annotations

import gzip
import json
import os
import random
import re
import sys
import time
from base64 import b64encode
from contextlib import suppress
from functools import cache
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mapreduce import input_jobs
from mapreduce.corpora import parquet_of, tar_of, write, zip_of
from mapreduce.input_jobs import collected
from mapreduce.web_servers import serving
from s3_server import s3_server
from support import ci_or_full, engine, eventually, import_or_skip, in_soak, run

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.inputs.listing import find_inputs

pytestmark = pytest.mark.forked_programs(
    "fsspec.implementations.http", "s3fs", "engine.mapreduce.inputs.remote.remote_files"
)
COLLECT = ("mr", "run", f"{input_jobs.__file__}:Collect", "--out", "out", "--reducers", "1")
LOGIN = "ada:hunter2"
SMALL_FILES = 130
TESTS = str(Path(__file__).parents[2])


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    for name in os.environ:
        if name.startswith(("AWS_", "FSSPEC_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))


class Handler(SimpleHTTPRequestHandler):
    """Serves the folder `site`. Names select a login, ranges, a missing version, or a fault."""

    part = None

    def __init__(self, *arguments):
        super().__init__(*arguments, directory="site")

    def send_head(self):
        login = self.headers["Authorization"] == f"Basic {b64encode(LOGIN.encode()).decode()}"
        if "private" in self.path and not login:
            return self.send_error(401)
        if self.command == "GET":
            self.server.downloads.append(self.path)
        if "ranges" in self.path and self.headers["Range"]:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.part = slice(first, last + 1)
        return super().send_head()

    def send_response(self, code, message=None):
        super().send_response(206 if self.part else code, message)

    def send_header(self, name, value):
        if name == "Content-Length" and self.part:
            sent = range(int(value))[self.part]
            super().send_header("Content-Range", f"bytes {sent[0]}-{sent[-1]}/{value}")
            value = len(sent)
        if "live" not in self.path or name not in ("Last-Modified", "Content-Length"):
            super().send_header(name, value)

    def copyfile(self, source, target):
        data, server = source.read()[self.part or slice(None)], self.server
        server.sizes.append(len(data))
        if "changing" in self.path:
            Path(source.name).write_bytes(data.upper())
            os.utime(source.name, (1, 1))
        with suppress(ConnectionError):  # a reader may need only a part
            target.write(data[: len(data) // 2])
            is_flaky = "flaky" in self.path and not self.path.endswith("/")
            if is_flaky and not self.part and self.path not in server.broken:
                server.broken.add(self.path)
                server.halfway()
                return
            target.write(data[len(data) // 2 :])

    def log_message(self, *_):
        pass


@pytest.fixture
def web():
    import_or_skip("fsspec", "remote")
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        server.daemon_threads = False
        server.downloads, server.url = [], f"http://127.0.0.1:{server.server_port}"
        server.sizes, server.broken, server.halfway = [], set(), lambda: None
        server.socket.listen(64)
        yield server


def publish(files: dict[str, bytes]) -> None:
    for name, data in files.items():
        # A time of this second might be the server's clock.
        os.utime(write(f"site/{name}", data), (1e9, 1e9))


def collect(*arguments: str) -> list:
    ran = engine(*COLLECT, *arguments)
    assert ran.code == 0, ran.err
    return collected()


def leave_killed_job(app: str, *urls: str) -> None:
    program = (
        f"import sys; sys.path.append({TESTS!r}); from mapreduce.input_jobs import *; "
        f"leave_killed_job(request(*sys.argv[1:])._replace(app={app!r}, job=None))"
    )
    ran = engine(*urls, code=program)
    assert ran.code == 0, ran.err


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("https://u:p@host:8/a@b.csv?sig=s#x", "https://host:8/a@b.csv"),
        ("https://host:8/a@b.csv", "https://host:8/a@b.csv"),
        ("https://token@host/a", "https://host/a"),
        ("ftp://u:p?#@x@host/a?.csv", "ftp://host/a?.csv"),
        ("https://u:p#q@host/a", "https://host/a"),
        ("s3://key:se/cret@bucket/a", "s3://bucket/a"),
        ("a@b?c", "a@b?c"),
    ],
)
def test_names_have_no_credentials(url, name):
    assert public_name(url) == name


def test_missing_extra_is_named(web, monkeypatch):
    monkeypatch.setitem(sys.modules, "fsspec", None)
    with pytest.raises(UsageError, match=rf"^{web.url}/a cannot .* install it with: .*fsspec"):
        find_inputs([web.url.replace("//", f"//{LOGIN}@") + "/a"])


def test_files_folders_and_patterns_are_read_over_http(web):
    publish(
        {
            "a.csv.gz": gzip.compress("x\r\né\r\n".encode("utf-16")),
            "d/b c.jsonl": b"1\n",
            "d/e/empty": b"",
            "d/e/flaky": b"whole\n",
            "d/.hidden": b"no\n",
            "p/1/a.txt": b"one\n",
            "p/1/a.log": b"no\n",
            "p/2/3/b.txt": b"two\n",
            "live.csv": b"y\n2\n",
        }
    )
    names = ("a.csv.gz", "d", "p/**/*.txt", "live.csv?page=1", "live.csv?page=2")
    assert collect(*(f"{web.url}/{name}" for name in names), "--workers", "2") == [
        ("a.csv.gz", {"x": "é"}),
        ("b c.jsonl", 1),
        ("flaky", "whole"),
        ("a.txt", "one"),
        ("b.txt", "two"),
        ("live.csv", {"y": "2"}),
        ("live.csv#2", {"y": "2"}),
    ]


@cache
def corpus() -> dict[str, bytes]:
    """Return large files of each kind, and enough small ones for batches."""
    rng = random.Random(1)
    lines = [rng.randbytes(200).hex() for _ in range(3000)]
    text = "".join(f"{line}\n" for line in lines).encode()
    tar = tar_of([("one.txt", text), ("two.txt", text)], "pax")
    return {
        "a.txt": text,
        "b.txt.gz": gzip.compress(text, 1),
        "c.tar.zip": zip_of([("books.tar", tar)]),
        "d.parquet": parquet_of({"text": lines}, row_group_size=1000),
        **{f"small/{number:03}.txt": b"%d\n" % number for number in range(SMALL_FILES)},
    }


def records_of_corpus() -> list:
    lines = corpus()["a.txt"].decode().split()
    names = ("a.txt", "b.txt.gz", "c.tar.zip/one.txt", "c.tar.zip/two.txt")
    return [
        *((name, line) for name in names for line in lines),
        *(("d.parquet", {"text": line}) for line in lines),
        *((f"{number:03}.txt", str(number)) for number in range(SMALL_FILES)),
    ]


def test_large_and_many_files_are_read_over_connections_that_break(web):
    large = {name: data for name, data in corpus().items() if "/" not in name}
    publish({f"flaky-ranges/{name}": data for name, data in large.items()})
    publish({f"flaky-whole/{name}": data for name, data in corpus().items()})
    found = collect(f"{web.url}/flaky-ranges/", f"{web.url}/flaky-whole/", "--workers", "2")
    found = [(re.sub(r".*/flaky-\w+/", "", name), record) for name, record in found]
    assert found == records_of_corpus()[:-SMALL_FILES] + records_of_corpus()
    assert len(web.broken) == len(large) + len(corpus())


SEEKING_PROGRAM = """
import sys
from engine.mapreduce.inputs.remote.remote_files import RemoteFile
from engine.mapreduce.inputs.listing import find_inputs

(entry,), data = find_inputs(sys.argv[1:]), open("site/ranges", "rb").read()
with RemoteFile(entry.source, entry.identity) as file:
    for page in range(1, 5):
        for start in range(page * 10_000, len(data), len(data) // 4):
            file.seek(start)
            assert file.read(1) == data[start : start + 1]
    file.seek(1)
    assert file.readall() == data[1:]
"""


def test_seeks_as_between_columns_request_little_more_than_is_read(web):
    data = random.Random(1).randbytes(6_000_000)
    publish({"ranges": data})
    assert engine(f"{web.url}/ranges", code=SEEKING_PROGRAM).err == ""
    assert sum(web.sizes) < 1.1 * len(data)
    assert len(web.sizes) < 50


STREAMING_PROGRAM = """
import os, pathlib, sys
import fsspec
from engine.mapreduce import Job, run, runners

class Lines(Job):
    split_bytes = 64 << 10

    def map(self, document, line):
        if not os.path.exists("mapped") and line == sys.argv[2]:
            pathlib.Path("mapped").touch()
        if not os.path.exists("killed") and line == sys.argv[3]:
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
        yield "lines", 1

    def reduce(self, key, values):
        yield key, sum(values)

runners.LEASE_SECONDS = float(sys.argv[4])
fsspec.filesystem("http").info(sys.argv[1])
result = run(Lines, sys.argv[1], out="out", workers=2, record_timeout=runners.LEASE_SECONDS)
print(list(result), result.summary.deaths)
"""


def test_download_overlaps_with_the_work_and_outlives_silence_and_a_worker(web):
    text, sizes = corpus()["a.txt"], []
    lease = 4  # the subject: shorter than the silence, and longer than a stall of a worker

    def stay_silent():
        eventually(Path("mapped").exists, description="a record of the first half")
        time.sleep(1.5 * lease)  # the fault itself
        sizes.extend(path.stat().st_size for path in Path("out").rglob("*") if path.is_file())

    publish({"flaky-ranges.txt": 8 * text + b"last\n"})
    web.halfway, first = stay_silent, text.split()[0].decode()
    url = f"{web.url}/flaky-ranges.txt"
    ran = run([sys.executable, "-c", STREAMING_PROGRAM, url, first, "last", str(lease)])
    assert (ran.out, ran.err) == ("['lines 24001'] 1\n", "")
    assert 0 < sum(sizes) < len(text)


FORKING_PROGRAM = """
import sys
import fsspec
from engine.mapreduce import Job, run

class Fetch(Job):
    total_order = True

    def map(self, document, url):
        with fsspec.open(url, block_size=0) as file:
            yield file.read(), 1

    def reduce(self, key, values):
        yield key, sum(values)

print(list(run(Fetch, sys.argv[1], workers=2)))
"""


def test_workers_forked_after_a_download_can_use_fsspec(web):
    publish({"urls": f"{web.url}/page\n".encode() * 2, "page": b"text"})
    ran = run([sys.executable, "-c", FORKING_PROGRAM, f"{web.url}/urls"])
    assert (ran.out, ran.err) == ("[(b'text', 2)]\n", "")


def test_resumed_job_keeps_unversioned_files_and_stores_no_credentials(web):
    publish({"private/a.txt": b"a\n", "live/a.txt": b"b\n"})
    base = web.url.replace("//", f"//{LOGIN}@")
    urls = (f"{base}/private/a.txt?token=hunter2%2F", f"{base}/live/a.txt")
    names = [f"{web.url}/private/a.txt", f"{web.url}/live/a.txt"]
    leave_killed_job("index", *urls)
    files = [path for path in Path("out").rglob("*") if path.is_file()]
    assert not any(b"hunter2" in bytes(path) + path.read_bytes() for path in files)
    publish({"live/a.txt": b"changed\n"})
    ran = engine("mr", "run", "index", *urls, "--out", "out", "--reducers", "1", "--resume")
    assert (ran.code, "hunter2" in ran.out + ran.err) == (0, False)
    assert Path("out/mr-out-0").read_text() == f"a 1 {names[0]}\nb 1 {names[1]}\n"
    assert web.downloads.count("/private/a.txt?token=hunter2%2F") == 1
    inputs = json.loads(Path("out/manifest.json").read_text())["inputs"]
    assert [entry["path"] for entry in inputs] == names
    assert not any(b"hunter2" in path.read_bytes() for path in Path().glob("out*.*"))


def test_resume_is_refused_if_a_remote_file_has_changed(web):
    publish({"a.txt": b"a\n"})
    leave_killed_job("wordcount", f"{web.url}/a.txt")
    os.utime("site/a.txt", (1, 1))
    flags = ("--out", "out", "--reducers", "1", "--resume")
    assert "have changed since" in engine("mr", "run", "wordcount", f"{web.url}/a.txt", *flags).err


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("private", ": access denied (HTTP status 401)"),
        ("changing", ": changed while the job ran"),
        ("a.pdf", " is a PDF document"),
        *ci_or_full([], [("missing", ": not found"), ("a.jsonl", " (line 1: 'x') cannot be read")]),
    ],
)
def test_errors_name_the_url_without_credentials(web, name, message):
    publish({"private": b"", "changing": b"a\n", "a.pdf": b"%PDF-1", "a.jsonl": b"x\n"})
    ran = engine(*COLLECT, f"{web.url.replace('//', '//ada:secret@')}/{name}?key=secret")
    assert ran.code
    assert f"{web.url}/{name}{message}" in ran.err
    assert "secret" not in ran.err + ran.out
    assert not Path("out").exists()


# --- S3 ------------------------------------------------------------------------------------------


@pytest.fixture
def put_object():
    """Start an S3 server with the bucket `data`, and yield a function that writes an object."""
    with s3_server() as s3:
        s3.create_bucket(Bucket="data")
        yield lambda name, data: s3.put_object(Bucket="data", Key=name, Body=data)


def test_objects_folders_patterns_and_outputs_are_read_from_s3(put_object):
    manifest = json.dumps({"format": "engine.mapreduce/1", "sorted": True}).encode()
    objects = {
        "a[1].csv.gz": gzip.compress(b"x\n1\n"),
        "job/manifest.json": manifest,
        "job/mr-out-10": b"ten\n",
        "job/mr-out-2": b"two\n",
        "job/_SUCCESS": b"no\n",
        "logs/2026/1/b.jsonl": b"2\n",
        "logs/2026/c.txt": b"no\n",
        "logs/1999/d.jsonl": b"0\n",
    }
    for name, data in objects.items():
        put_object(name, data)
    assert collect("s3://data/a[1].csv.gz", "s3://data/job", "s3://data/logs/20??/**/*.jsonl") == [
        ("a[1].csv.gz", {"x": "1"}),
        ("mr-out-2", "two"),
        ("mr-out-10", "ten"),
        ("b.jsonl", 2),
    ]
    ran = engine(*COLLECT, "s3://data/none/*.csv", "--force")
    assert (ran.code, ran.err) == (
        3,
        "engine: s3://data/none/*.csv: no file matches this pattern.\n",
    )


@in_soak
def test_large_and_many_files_are_read_from_s3(put_object):
    for name, data in corpus().items():
        put_object(f"corpus/{name}", data)
    assert collect("s3://data/corpus", "--workers", "2") == records_of_corpus()
