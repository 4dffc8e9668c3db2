"""`engine count` with a table or a scratch folder at a URL, and without a Spark cluster."""

import json
import os
import signal
import tempfile
from pathlib import Path

import pytest
from in_process import InProcess
from s3_server import s3_server
from support import engine, import_or_skip

from engine import mapreduce
from engine.errors import ConnectionFailed, RefusedError
from engine.mapreduce.counting import remote_work, sorted_table
from engine.mapreduce.counting.remote_work import RemoteResult, work_name
from engine.mapreduce.counting.work_folder import WorkFolder
from engine.mapreduce.request import ClusterFailed, Request

pytestmark = pytest.mark.processes

KILLED = """
import os, sys
from engine.mapreduce.counting.remote_work import RemoteResult
from engine_cmd.main import main
def replace_by(*arguments, original=RemoteResult.replace_by):
    if {is_uploaded}:
        original(*arguments)
    os.kill(os.getpid(), 9)
RemoteResult.replace_by = replace_by
main(sys.argv[1:])
"""


@pytest.fixture(scope="module")
def s3():
    with s3_server() as connected:
        yield connected


@pytest.fixture
def bucket(s3, monkeypatch):
    """Return the name of a new bucket. Temporary files are in `tmp`, and none may stay."""
    s3.create_bucket(Bucket=(name := os.urandom(6).hex()))
    Path("a.txt").write_text("b a b c")
    os.mkdir("tmp")
    monkeypatch.setenv("TMPDIR", os.path.abspath("tmp"))
    monkeypatch.setattr(tempfile, "tempdir", os.path.abspath("tmp"))
    yield name
    assert os.listdir("tmp") == []
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=name)


@pytest.fixture
def count(capsys):
    return InProcess(capsys, "count", "a.txt")


def objects(s3, bucket):
    keys = [one["Key"] for one in s3.list_objects_v2(Bucket=bucket).get("Contents", ())]
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}


def local_table(count, name="f.csv"):
    assert count("--out", name, "--force").code == 0
    return Path(name).read_bytes()


@pytest.mark.parametrize("name", ["f.csv.gz", "f.parquet"])
def test_table_at_a_url_is_the_local_one_and_is_replaced_only_with_force(s3, bucket, count, name):
    url = f"s3://{bucket}/tables/{name}"
    assert json.loads(count("--out", url, "--json").out)["output"] == url
    assert objects(s3, bucket) == (first := {f"tables/{name}": local_table(count, name)})
    Path("a.txt").write_text("b a c c")
    count.fails(6, f"{url} exists", "--out", url)
    count.fails(6, f"{url} exists", "--out", url, "--resume")
    assert objects(s3, bucket) == first
    assert count("--out", url, "--force").code == 0
    assert objects(s3, bucket) == {f"tables/{name}": local_table(count, name)} != first


@pytest.mark.parametrize("scheme", ["file", "local"])
def test_table_on_a_file_system_with_folders(bucket, count, scheme):
    assert count("--out", f"{scheme}://{os.getcwd()}/new/f.csv").code == 0
    assert os.listdir("new") == ["f.csv"]
    assert Path("new/f.csv").read_bytes() == local_table(count)


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_killed_count_is_resumed(s3, bucket, count, is_uploaded):
    flags = ("--out", f"s3://{bucket}/f.csv")
    code = KILLED.format(is_uploaded=is_uploaded)
    assert engine("count", "a.txt", *flags, code=code).code == -signal.SIGKILL
    if not is_uploaded:
        s3.create_multipart_upload(Bucket=bucket, Key="f.csv")
        assert objects(s3, bucket) == {}
        count.fails(6, "finish it with --resume", *flags)
    assert count(*flags, "--resume").code == 0
    assert objects(s3, bucket) == {"f.csv": local_table(count)}


def test_failed_upload_keeps_the_counts_and_the_right_to_replace(s3, bucket, count, monkeypatch):
    def refuse(*_):
        raise PermissionError("Access Denied")

    s3.put_object(Bucket=bucket, Key="f.csv", Body=b"old")
    flags = ("--out", f"s3://{bucket}/f.csv")
    with monkeypatch.context() as patch:
        patch.setattr(RemoteResult, "_upload", refuse)
        count.fails(1, "check the credentials, then finish with --resume.", *flags, "--force")
    assert count(*flags, "--resume").code == 0
    assert objects(s3, bucket) == {"f.csv": local_table(count)}


def test_local_count_does_not_need_its_remote_scratch(s3, bucket, count, capsys):
    scratch = f"s3://{bucket}/scratch"
    assert mapreduce.count("a.txt", scratch=scratch) == {"b": 2, "a": 1, "c": 1}
    assert "this count uses the local disk" in capsys.readouterr().err
    assert count("--out", "f.csv", "--scratch", scratch).code == 0
    assert objects(s3, bucket) == {}


@pytest.mark.parametrize(
    ("code", "text", "words"),
    [
        (2, "a later run would read it", "s3://{0}/in --out s3a://{0}/in/new/f.csv"),
        (2, "a later run would read it", "s3://{0}/*.csv --out s3://{0}/f.csv"),
        (2, "would replace an input", "s3://{0}/in --out s3://{0}/in/a.txt --format csv --force"),
        (2, "is a folder", "--out s3://{0}/in --format csv"),
        (2, "is a folder", "--out s3://{0}/new/ --format csv"),
        (2, "cannot be written", "--out http://me:secret@127.0.0.1/f.csv"),
        (2, "cannot be written", "--scratch s3://"),
        (2, "not in the URL", "--scratch s3://me:secret@{0}/scratch"),
        (2, "no such directory", "--out s3://{0}/f.csv --scratch absent"),
        (3, "there is no bucket", "--out s3://{0}-absent/f.csv"),
    ],
)
def test_mistake_is_one_sentence_and_leaves_nothing(s3, bucket, count, code, text, words):
    s3.put_object(Bucket=bucket, Key="in/a.txt", Body=b"a")
    count.fails(code, text, *words.format(bucket).split())
    assert "secret" not in count(*words.format(bucket).split()).err
    assert list(objects(s3, bucket)) == ["in/a.txt"]


def test_errors_do_not_repeat_credentials_from_the_settings(bucket, count, capsys, monkeypatch):
    def fail(*_, **__):
        raise ValueError("Invalid header value b'hunter2\\n'")

    configuration = import_or_skip("fsspec.config", "remote").conf
    monkeypatch.setitem(configuration, "local", {"client_kwargs": {"token": "hunter2\n"}})
    monkeypatch.setattr("fsspec.implementations.local.LocalFileSystem.info", fail)
    monkeypatch.setattr("engine.mapreduce.inputs.remote.remote_requests.pause", lambda _: None)
    url = f"local://{os.getcwd()}/out"
    assert "(ValueError)" in count("--out", f"{url}.csv").err
    with pytest.raises(ConnectionFailed, match=r"\(ValueError\)"):
        mapreduce.run("wordcount", "a.txt", out=url)


# --- the folder of a count on Spark --------------------------------------------------------------


def folder_on_spark(result, scratch, **fields):
    return WorkFolder(result, Request("wordcount", (), "", on="spark", scratch=scratch, **fields))


def fail_in_the_second_job(s3, bucket, folder):
    """Leave the files of a finished job and of an unfinished one; return the key of the first."""
    with pytest.raises(ClusterFailed), folder:  # noqa: PT012
        keys = [f"{folder.job_path(index).split('/', 3)[3]}/mr-out-0" for index in (0, 1)]
        for key in keys:
            s3.put_object(Bucket=bucket, Key=key, Body=b"")
        s3.create_multipart_upload(Bucket=bucket, Key=keys[1])
        Path(folder.summary_path(0)).touch()
        raise ClusterFailed("The master is gone.")
    return keys[0]


@pytest.mark.parametrize("result", ["f.csv", "s3://{}/f.csv"])
def test_resume_keeps_only_finished_jobs_in_the_remote_folder(s3, bucket, result):
    result, scratch = result.format(bucket), f"s3://{bucket}/scratch"
    finished = fail_in_the_second_job(s3, bucket, folder_on_spark(result, scratch))
    with pytest.raises(RefusedError, match="was killed"), folder_on_spark(result, scratch):
        pass
    other = folder_on_spark(result, f"{scratch}2", resume=True)
    with pytest.raises(RefusedError, match=f"has its files in {scratch}/"), other:
        pass
    with folder_on_spark(result, scratch, resume=True):
        assert list(objects(s3, bucket)) == [finished]
    assert objects(s3, bucket) == {}


@pytest.mark.parametrize("scratch", ["s3://{bucket}/scratch", "local://{here}/scratch"])
@pytest.mark.parametrize("flags", [(), ("--collocations",)])
def test_table_of_several_pieces_is_sorted_at_a_url(s3, bucket, count, monkeypatch, scratch, flags):
    """Threads take the place of executors, with ranges that begin in the middle of the runs."""
    Path("a.txt").write_text(" ".join(f"w{number % 5000}" for number in range(7000)))
    monkeypatch.setattr(sorted_table, "PIECE_ROWS", 2000)
    monkeypatch.setattr(sorted_table, "BLOCK_ROWS_MIN", 100)
    monkeypatch.setattr(remote_work, "_REQUEST_BYTES", 30_000)
    assert count("--out", "f.csv", *flags).code == 0
    scratch = scratch.format(bucket=bucket, here=os.getcwd())
    monkeypatch.setattr(WorkFolder, "_choose_remote_parent", lambda *_: scratch)
    assert count("--out", "remote.csv", "--reducers", 2, *flags).code == 0
    assert Path("remote.csv").read_bytes() == Path("f.csv").read_bytes()
    assert (objects(s3, bucket), list(Path().glob("scratch/*"))) == ({}, [])


def test_force_removes_the_files_in_an_earlier_scratch(s3, bucket, count):
    fail_in_the_second_job(s3, bucket, folder_on_spark("f.csv", f"s3://{bucket}/scratch"))
    assert count("--out", "f.csv", "--force").code == 0
    assert objects(s3, bucket) == {}


def test_files_of_another_computer_are_removed_only_with_force(s3, bucket):
    result = f"s3://{bucket}/f.csv"
    s3.put_object(Bucket=bucket, Key=f"{work_name(result)}/job-0/mr-out-0", Body=b"")
    with pytest.raises(RefusedError, match="another computer"), folder_on_spark(result, None):
        pass
    assert objects(s3, bucket)
    with folder_on_spark(result, None, force=True):
        assert objects(s3, bucket) == {}
