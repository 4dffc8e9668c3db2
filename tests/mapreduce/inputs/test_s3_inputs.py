"""Folders of S3 as inputs and outputs, on a small server that can refuse any request."""

from __future__ import annotations

import zlib
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote

import pytest
from mapreduce.remote_jobs import job_process
from mapreduce.web_servers import Answer, ScriptedServer, serving, with_ranges
from support import import_or_skip

TIME = "Sun, 09 Sep 2001 01:46:40 GMT"


def failure(status: int, code: str, **headers: object) -> Answer:
    return Answer(f"<Error><Code>{code}</Code></Error>".encode(), status, headers)


DENIED = failure(403, "AccessDenied")


class Bucket(dict):
    """The objects of the bucket `b`. `fault` gets the method and the key or prefix of a request."""

    def fault(self, method: str, name: str) -> Answer | None:
        return None

    def answer(self, request) -> Answer:
        path, _, query = request.target.partition("?")
        key, fields = unquote(path).removeprefix("/b").removeprefix("/"), dict(parse_qsl(query))
        if refusal := self.fault(request.method, key or fields.get("prefix", "")):
            return refusal
        if not key:
            return self._list(fields.get("prefix", ""), "delimiter" in fields)
        if request.method == "PUT":
            self[key] = request.body
        elif request.method == "DELETE":
            self.pop(key, None)
        if key not in self:
            return failure(404, "NoSuchKey") if request.method != "DELETE" else Answer(status=204)
        headers = {"ETag": self._tag(key), "Last-Modified": TIME}
        if request.headers["If-Match"] not in (None, self._tag(key)):
            return failure(412, "PreconditionFailed")
        return with_ranges(request, b"" if request.method == "PUT" else self[key], headers)

    def _tag(self, key: str) -> str:
        return f'"{zlib.crc32(self[key])}"'

    def _list(self, prefix: str, has_folders: bool) -> Answer:
        entries = {}
        for key in sorted(key for key in self if key.startswith(prefix)):
            if has_folders and (end := key.find("/", len(prefix)) + 1):
                folder = f"<Prefix>{quote(key[:end])}</Prefix>"
                entries[key[:end]] = f"<CommonPrefixes>{folder}</CommonPrefixes>"
            else:
                about = f"<Size>{len(self[key])}</Size><ETag>{self._tag(key)}</ETag>"
                entries[key] = f"<Contents><Key>{quote(key)}</Key>{about}</Contents>"
        text = "<EncodingType>url</EncodingType>" + "".join(entries.values())
        return Answer(f"<ListBucketResult>{text}</ListBucketResult>".encode())


@pytest.fixture(scope="module")
def server():
    import_or_skip("s3fs", "remote")
    with serving(ScriptedServer()) as started:
        yield started


@pytest.fixture(scope="module")
def jobs(server, tmp_path_factory):
    with job_process(tmp_path_factory.mktemp("home"), server.url) as process:
        yield process


@pytest.fixture
def bucket(server):
    Path("scratch").mkdir()
    Path("in.txt").write_text("line\n")
    objects = Bucket()
    server.answer = objects.answer
    return objects


def documents(jobs, *urls: str) -> list[str]:
    found = jobs.collect(*urls)
    assert (found.error, found.warnings) == ("", [])
    return [document for document, _ in found.value]


def upload(jobs, out: str, **fields) -> str:
    return jobs.collect("in.txt", out=out, scratch="scratch", **fields).error


@pytest.mark.parametrize("url", ["in", "in/", "i*", "in/*", "in/**", "*/*"])
def test_empty_objects_do_not_hide_folders_of_their_names(jobs, bucket, url):
    bucket |= dict.fromkeys(("in", "in/", "in/sub", "in/sub/", "in/sub_$folder$"), b"")
    bucket |= {"in/a": b"a\n", "in/sub/b": b"b\n"}
    assert jobs.call("paths", f"s3://b/{url}").value == ["s3://b/in/a", "s3://b/in/sub/b"]


def test_slash_chooses_between_an_object_and_a_folder_of_one_name(jobs, bucket):
    bucket |= {"in": b"object\n", "in/a": b"a\n", "in/a/b": b"b\n", "empty": b""}
    assert documents(jobs, "s3://b/in/") == documents(jobs, "s3://b/in/*") == ["a", "b"]
    found = jobs.collect("s3://b/in")
    assert found.value == [("in", "object")]
    assert found.warnings == []
    assert documents(jobs, "s3://b/empty") == []
    assert jobs.collect("s3://b/empty/").error == "s3://b/empty/: no files in it to read."
    assert jobs.collect("s3://b/none/").error == "s3://b/none/: not found; check the URL."


@pytest.mark.parametrize("path", ["in", "in/", "in/a.csv", "in/*.csv", "*/a.csv", "**/a.csv"])
def test_missing_bucket_is_named(jobs, bucket, path):
    bucket.fault = lambda *_: failure(404, "NoSuchBucket")
    assert jobs.collect(f"s3://b/{path}").error == f"s3://b/{path}: there is no bucket b."


@pytest.mark.parametrize("work", [".job/1f/archive", ".steps/1/mr-out-0"])
def test_unfinished_output_of_a_job_on_spark_is_refused_unless_there_are_other_files(
    jobs, bucket, work
):
    bucket |= {f"in/killed/{work}": b"a\n", "in/done/b": b"b\n"}
    for url in ("in/killed", "in/killed/*", "in/k*/mr-out-*"):
        assert jobs.collect(f"s3://b/{url}").error.startswith("s3://b/in/killed is the output of")
    for url in ("in", "in/*", "in/*/*"):
        assert documents(jobs, f"s3://b/{url}") == ["b"]


def test_keys_may_have_any_character(jobs, bucket):
    names = ["_day=1/a", "a b", "a#b", "a%20b", "a*", "a::b", "a?b", "a[1]", "x//y", "é"]
    bucket |= {f"in::put/{name}": b"line\n" for name in names}
    expected = [name.rpartition("/")[2] for name in names]
    assert documents(jobs, "s3://b/in::put") == documents(jobs, "s3://b/in::put/**") == expected
    assert documents(jobs, *(f"s3://b/in::put/{name}" for name in names)) == expected
    assert upload(jobs, "s3://b/out::put") == ""
    assert "out::put/manifest.json" in bucket


def test_rights_for_one_prefix_are_enough(jobs, bucket):
    bucket.fault = lambda method, name: None if name.startswith("team/") else DENIED
    assert upload(jobs, "s3://b/team") == ""
    bucket.clear()
    bucket["team/a"] = b"a\n"
    for url in ("team", "team/", "team/a", "team/*", "team/**/a"):
        assert documents(jobs, f"s3://b/{url}") == ["a"]
    bucket["team/out"] = b""
    assert upload(jobs, "s3://b/team/out") == upload(jobs, "s3://b/team/out") == ""
    assert len(documents(jobs, "s3://b/team/out")) == 1
    assert "access denied" in jobs.collect("s3://b/other/").error
    assert "check the credentials" in upload(jobs, "s3://b/other")


def test_right_to_read_one_object_is_enough(jobs, bucket):
    bucket.fault = lambda method, name: None if name == "d/mr-out-0" else DENIED
    bucket["d/mr-out-0"] = b"a\n"
    assert documents(jobs, "s3://b/d/mr-out-0") == ["mr-out-0"]


def test_unfinished_upload_is_refused_until_it_is_resumed(jobs, bucket):
    bucket.fault = lambda method, name: DENIED if name.endswith("mr-out-2.pairs") else None
    assert "finish with --resume" in upload(jobs, "s3://b/all/out", reducers=3)
    for url in ("all/out", "all", "all/out/*", "all/*/mr-out-*", "all/out/mr-out-0.pairs"):
        error = jobs.collect(f"s3://b/{url}").error
        assert error.startswith("s3://b/all/out is an unfinished upload"), url
    del bucket.fault
    assert upload(jobs, "s3://b/all/out", reducers=3, resume=True) == ""
    assert len(documents(jobs, "s3://b/all/out")) == 1


@pytest.mark.parametrize("place", ["hidden", "beside"])
def test_output_with_a_moved_manifest_is_read_in_its_order_and_replaced(jobs, bucket, place):
    assert upload(jobs, "s3://b/out", reducers=11, manifest=place) == ""
    assert ("out/_manifest.json" if place == "hidden" else ".out.manifest.json") in bucket
    expected = [f"s3://b/out/mr-out-{number}.pairs" for number in range(11)]
    assert jobs.call("paths", "s3://b/out").value == expected
    assert upload(jobs, "s3://b/out") == ""
    assert sorted(bucket) == ["out/manifest.json", "out/mr-out-0.pairs"]


@pytest.mark.parametrize(
    ("marker", "what"),
    [
        (f"_delta_log/{0:020}.json", "a Delta table"),
        ("metadata/v1.metadata.json", "an Iceberg table"),
        (".hoodie/hoodie.properties", "a Hudi table"),
    ],
)
def test_tables_and_their_partitions_are_refused(jobs, bucket, marker, what):
    bucket |= {f"t/{marker}": b"{}", "t/day=1/a.parquet": b"PAR1"}
    for url in ("", "t", "t/day=1/", "t/*/*.parquet"):
        assert jobs.call("paths", f"s3://b/{url}").error.startswith(f"s3://b/t is {what}"), url
    assert len(jobs.call("paths", "s3://b/t/day=1/a.parquet").value) == 1
    bucket["t/day=2/a.parquet"] = b"PAR1"
    assert what in jobs.call("paths", "s3://b/t/day=1/a.parquet", "s3://b/t/day=2/a.parquet").error


def test_listing_and_download_wait_for_a_busy_server(jobs, bucket):
    busy = failure(503, "ServiceUnavailable", **{"Retry-After": 7})
    refusals = dict.fromkeys([("HEAD", "in"), ("GET", "in/"), ("GET", "in/a")], busy)
    bucket.fault = lambda method, name: refusals.pop((method, name), None)
    bucket["in/a"] = b"a\n"
    found = jobs.collect("s3://b/in")
    assert (found.value, found.pauses) == ([("a", "a")], [7, 7, 7])


@pytest.mark.parametrize("method", ["HEAD", "GET"])
def test_object_that_is_replaced_after_the_listing_fails_the_job(jobs, bucket, method):
    bucket["in/a"] = b"a\n"
    bucket.fault = lambda *asked: (
        bucket.update({"in/a": b"b\n"}) if asked == (method, "in/a") else None
    )
    assert "s3://b/in/a: changed while the job ran" in jobs.collect("s3://b/in/").error


@pytest.mark.parametrize(
    "url", ["s3a://b/in/sub", "s3://b/i*/*/mr-*", "s3://b/in/sub/mr-out-0.pairs"]
)
def test_job_never_reads_the_output_that_it_replaces(jobs, bucket, url):
    bucket["in/a.txt"] = b"a\n"
    assert jobs.collect("s3://b/in", out="s3://b/in/sub", scratch="scratch").error == ""
    before = dict(bucket)
    for out in ("s3://b/in/sub", "s3a://b/in/sub/"):
        error = jobs.collect(url, out=out, scratch="scratch").error
        assert f"/in/sub/mr-out-0.pairs is inside --out {out.rstrip('/')}:" in error
    assert bucket == before
    assert jobs.collect("s3://b/in", out="s3://b/in/sub", scratch="scratch").error == ""


def test_object_is_read_once_under_both_schemes(jobs, bucket):
    bucket["in/a"] = b"a\n"
    assert documents(jobs, "s3://b/in", "s3a://b/in") == ["a"]
    assert "is given twice" in jobs.collect("s3://b/in/a", "s3a://b/in/a").error


def test_output_among_other_files_is_skipped_and_a_copy_is_refused(jobs, bucket):
    assert upload(jobs, "s3://b/in/sub") == ""
    assert jobs.call("paths", "s3://b/in").value == ["s3://b/in/sub/mr-out-0.pairs"]
    bucket["in/a.txt"] = b"a\n"
    for url in ("s3://b/in", "s3://b/in/*"):
        assert jobs.call("paths", url).value == ["s3://b/in/a.txt"]
    bucket["in/a.txt.gz"] = b"a\n"
    assert "a.txt and a.txt.gz seem to hold the same" in jobs.call("paths", "s3://b/in").error
    assert len(jobs.call("paths", "s3://b/in", "s3://b/in/a.txt.gz").value) == 2


@pytest.mark.parametrize("url", ["s3://b/in", "s3://b/in/*", "s3://b/in/**/*"])
def test_skipped_objects_are_counted_as_in_a_folder(jobs, bucket, url):
    read = ["_a/_b.txt", "m/.Sent/cur/1700000000.a:2,S", "m/new/1700000000.M1P2.a"]
    hidden = [".git/a", ".git/b", "a.txt~", "m/dovecot-uidlist", "_SUCCESS"]
    bucket |= {f"in/{name}": b"a\n" for name in (*read, *hidden)}
    assert jobs.call("paths", url).value == [f"s3://b/in/{name}" for name in read]
    assert jobs.call("skipped", url).value == {"hidden": 3}
    bucket["in/_a/_temporary/0/c.txt"] = b"a\n"
    assert "/_a has _temporary and no _SUCCESS" in jobs.call("paths", url).error
