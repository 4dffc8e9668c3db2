"""`--out URL`: the rules on fsspec's file system in memory, and S3 on a server of the test.

Jobs for S3 run in processes of their own, since its driver leaves a thread that prevents forks.
"""

import gzip
import json
import os
import sys
from itertools import count
from pathlib import Path

import pytest
from mapreduce.orders import files_of
from s3_server import s3_server
from support import engine, import_or_skip

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.mapreduce import client
from engine.mapreduce.top_k import top_k

URL = "memory://bucket/out"


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("the whale and the sea\n")
    os.mkdir("scratch")


@pytest.fixture
def memory(monkeypatch):
    system = import_or_skip("fsspec", "remote").filesystem("memory")
    yield system
    system.store.clear()
    system.pseudo_dirs[:] = [""]


def run(out=URL, **fields):
    fields = {"reducers": 2, "on": "inline", "scratch": "scratch", **fields}
    return client.run(client.Request("wordcount", ("in.txt",), out, **fields))


def remote_files(memory):
    return {os.path.basename(path): memory.cat_file(path) for path in memory.find(URL)}


def local_files(**fields):
    run("local", force=True, **fields)
    return files_of("local")


def test_upload_equals_the_local_output(memory):
    summary = run(URL + "/", output_format="csv", compress="gzip")
    assert remote_files(memory) == local_files(output_format="csv", compress="gzip")
    assert (summary.output, os.listdir("scratch")) == (URL, [])
    assert top_k(URL, 1) == [("the", 2)]
    assert run(resume=True, output_format="csv", compress="gzip").notes == {"complete": True}
    with pytest.raises(RefusedError, match="other --format"):
        run(resume=True)
    with pytest.raises(RefusedError, match="holds the output of a job"):
        run()


def test_file_url_is_a_local_directory(tmp_path):
    assert run(f"file://{tmp_path}/a%20b").output == f"{tmp_path}/a b"


@pytest.mark.parametrize("name", ["", "/thesis.txt", "/manifest.json"])
def test_foreign_files_are_never_changed(memory, name):
    memory.pipe_file(URL + name, b"dear")
    with pytest.raises(RefusedError, match="name another --out"):
        run(force=True)
    assert list(remote_files(memory).values()) == [b"dear"]


@pytest.mark.parametrize("then", ["resume", "force"])
def test_replacement_that_fails_at_any_request(memory, then, monkeypatch):
    """A manifest never lists other bytes than the files have, and no stale file stays."""
    own = {"mr-out-7.csv": b"a copy"}
    old = local_files(reducers=3, output_format="jsonl") | own
    new = local_files(output_format="csv") | own
    final = new if then == "resume" else local_files() | own
    for failing in count():
        memory.store.clear()
        memory.pipe({f"{URL}/{name}": data for name, data in old.items()})
        with monkeypatch.context() as patch:
            fail_request(patch, type(memory), failing)
            try:
                run(force=True, output_format="csv")
                break
            except ConnectionFailed as error:
                assert "finish with --resume" in str(error)  # noqa: PT017
        found = remote_files(memory)
        found.pop("_uploading.json", None)
        assert "manifest.json" not in found or found in (old, new)
        run(**{then: True}, output_format="csv" if then == "resume" else "")
        assert (remote_files(memory), os.listdir("scratch")) == (final, [])
    assert failing == 9
    assert remote_files(memory) == new


def fail_request(patch, system, failing):
    numbers = count()

    def failing_once(method):
        def call(*arguments, **options):
            if next(numbers) == failing:
                raise ConnectionResetError
            return method(*arguments, **options)

        return call

    for name in ("pipe_file", "put_file", "rm_file"):
        patch.setattr(system, name, failing_once(getattr(system, name)))


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("s3://bucket/out", "install it with: .*s3fs"),
        ("s3://user:secret@bucket/out", "not in the URL"),
        ("s3://bucket/*", "name one folder"),
        ("http://127.0.0.1/out", "cannot be written"),
    ],
)
def test_unusable_urls_are_refused_without_fsspec(url, text, monkeypatch):
    monkeypatch.setitem(sys.modules, "fsspec", None)
    with pytest.raises(UsageError, match=text) as raised:
        run(url)
    assert "secret" not in str(raised.value)


def test_unknown_protocol_is_refused(memory):
    with pytest.raises(UsageError, match="unknown protocol"):
        run("s4://bucket/out")


# --- S3 ------------------------------------------------------------------------------------------


@pytest.fixture
def s3():
    with s3_server() as connected:
        yield connected


def test_s3(s3):
    def run_index(*flags):
        out = ("--out", "s3://bucket/out", "--scratch", "scratch")
        return engine("mr", "run", "index", "in.txt", *out, *flags)

    def objects():
        names = [one["Key"] for one in s3.list_objects_v2(Bucket="bucket")["Contents"]]
        return {name: s3.get_object(Bucket="bucket", Key=name)["Body"].read() for name in names}

    ran = run_index()
    assert (ran.code, "there is no bucket" in ran.err) == (3, True), ran.err
    s3.create_bucket(Bucket="bucket")
    s3.put_object(Bucket="bucket", Key="outside", Body=b"dear")
    ran = run_index("--reducers", "2")
    assert (ran.code, ran.err) == (0, "")
    assert list(objects()) == ["out/manifest.json", "out/mr-out-0", "out/mr-out-1", "outside"]
    ran = run_index("--force", "--reducers", "1", "--compress", "gzip", "--workers", "2")
    assert (ran.code, ran.err) == (0, "")
    found = objects()
    assert list(found) == ["out/manifest.json", "out/mr-out-0.gz", "outside"]
    assert gzip.decompress(found["out/mr-out-0.gz"]).endswith(b"whale 1 in.txt\n")
    assert json.loads(found["out/manifest.json"])["output"]["compression"] == "gzip"
    assert not os.listdir("scratch")


def test_url_with_one_slash_is_no_local_folder():
    with pytest.raises(UsageError, match=r"write s3://b/out for a URL, or \./s3:/b/out for"):
        run("s3:/b/out")
    assert not os.path.exists("s3:")
    assert run("./s3:/b/out").output == os.path.abspath("s3:/b/out")
