"""Inputs at URLs, from a local HTTP server and a local S3 server.

Jobs run in processes of their own, since fsspec leaves a thread behind that would keep later tests
from forking.
"""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import sys
import threading
from base64 import b64encode
from http.client import HTTPConnection
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mapreduce import input_jobs
from mapreduce.input_jobs import collected
from support import ci_or_full, engine, import_or_skip, run

from engine.errors import UsageError
from engine.mapreduce.inputs import splits
from engine.mapreduce.inputs.input_files import public_name

COLLECT = ("mr", "run", f"{input_jobs.__file__}:Collect", "--out", "out", "--reducers", "1")
LOGIN = "ada:hunter2"
TESTS = str(Path(__file__).parents[1])


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in os.environ:
        if name.startswith(("AWS_", "FSSPEC_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))


class Handler(SimpleHTTPRequestHandler):
    """Serves the folder `site`. Names select a login, a missing version, or a fault."""

    def __init__(self, *arguments):
        super().__init__(*arguments, directory="site")

    def send_head(self):
        login = self.headers["Authorization"] == f"Basic {b64encode(LOGIN.encode()).decode()}"
        if "private" in self.path and not login:
            return self.send_error(401)
        if self.command == "GET":
            self.server.downloads.append(self.path)
        return super().send_head()

    def send_header(self, name, value):
        if "live" not in self.path or name not in ("Last-Modified", "Content-Length"):
            super().send_header(name, value)

    def copyfile(self, source, target):
        if "flaky" in self.path and self.server.downloads.count(self.path) == 1:
            target.write(source.read(2))
            return
        if "changing" in self.path:
            os.utime(source.name, (1, 1))
        super().copyfile(source, target)

    def log_message(self, *_):
        pass


@pytest.fixture
def web():
    import_or_skip("fsspec", "remote")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = False
        server.downloads, server.url = [], f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def publish(files: dict[str, bytes]) -> None:
    for name, data in files.items():
        Path("site", name).parent.mkdir(parents=True, exist_ok=True)
        Path("site", name).write_bytes(data)


def collect(*arguments: str) -> list:
    ran = engine(*COLLECT, *arguments)
    assert ran.code == 0, ran.err
    return collected()


def leave_killed_job(*urls: str) -> None:
    program = (
        f"import sys; sys.path.append({TESTS!r}); from mapreduce.input_jobs import *; "
        f"leave_killed_job(request(*sys.argv[1:])._replace(app='wordcount', job=None))"
    )
    ran = run([sys.executable, "-c", program, *urls])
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
    with pytest.raises(UsageError, match=rf"^{web.url}/a cannot .* engine\[remote\]"):
        splits.find_inputs([web.url.replace("//", f"//{LOGIN}@") + "/a"])


def test_files_folders_and_patterns_are_read_over_http(web):
    publish(
        {
            "a.csv.gz": gzip.compress("x\r\né\r\n".encode("utf-16")),
            "d/b c.jsonl": b"1\n",
            "d/e/empty": b"",
            "d/e/flaky": b"whole\n",
            "d/_hidden": b"no\n",
            "p/1/a.txt": b"one\n",
            "p/1/a.log": b"no\n",
            "p/2/3/b.txt": b"two\n",
            "live.csv": b"y\n2\n",
        }
    )
    names = ("a.csv.gz", "d", "p/**/*.txt", "live.csv?page=1", "live.csv?page=2")
    assert collect(*(f"{web.url}/{name}" for name in names), "--workers", "2") == [
        ("a.csv.gz", {"x": "é"}),
        ("b%20c.jsonl", 1),
        ("flaky", "whole"),
        ("a.txt", "one"),
        ("b.txt", "two"),
        ("live.csv", {"y": "2"}),
        ("live.csv#2", {"y": "2"}),
    ]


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


def test_resumed_job_downloads_nothing_again_and_stores_no_credentials(web):
    publish({"private.txt": b"a\n", "live.txt": b"b\n"})
    base = web.url.replace("//", f"//{LOGIN}@")
    urls = (f"{base}/private.txt?token=hunter2%2F", f"{base}/live.txt")
    leave_killed_job(*urls)
    assert web.downloads.count("/private.txt?token=hunter2%2F") == 1
    files = [path for path in Path("out").rglob("*") if path.is_file()]
    assert not any(b"hunter2" in bytes(path) + path.read_bytes() for path in files)
    publish({"live.txt": b"changed\n"})
    resume = ("mr", "run", "wordcount", *urls, "--out", "out", "--reducers", "1", "--resume")
    assert engine(*resume).code == 0
    assert Path("out/mr-out-0").read_text() == "a 1\nb 1\n"
    assert web.downloads.count("/private.txt?token=hunter2%2F") == 1
    inputs = json.loads(Path("out/manifest.json").read_text())["inputs"]
    assert [entry["path"] for entry in inputs] == [f"{web.url}/private.txt", f"{web.url}/live.txt"]
    assert not any(b"hunter2" in path.read_bytes() for path in Path().glob("out*.*"))


def test_resume_is_refused_if_a_remote_file_has_changed(web):
    publish({"a.txt": b"a\n"})
    leave_killed_job(f"{web.url}/a.txt")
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

S3_SERVER = """
import sys
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""


@pytest.fixture
def put_object(monkeypatch):
    """Start an S3 server with the bucket `data`, and yield a function that writes an object."""
    import_or_skip("s3fs", "remote")
    import_or_skip("moto", "test")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "testing")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-c", S3_SERVER], **pipes) as server:
        port = int(server.stdout.readline())
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")

        def put(name: str, data: bytes) -> None:
            connection = HTTPConnection("127.0.0.1", port)
            connection.request("PUT", f"/data/{name}".removesuffix("/"), data)
            assert connection.getresponse().status == 200
            connection.close()

        try:
            put("", b"")
            yield put
        finally:
            server.kill()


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
