"""Single files over HTTP: cut and partial replies, retries, redirects, versions and queries."""

from __future__ import annotations

import gzip
import json
import sys
import zlib
from base64 import b64encode
from collections import Counter
from email.utils import formatdate
from itertools import count
from pathlib import Path

import pytest
from mapreduce.corpora import parquet_of
from mapreduce.remote_jobs import environment
from mapreduce.web_servers import (
    Answer,
    ScriptedServer,
    part_of,
    serving,
    with_ranges,
)
from support import import_or_skip, run

from engine.mapreduce.inputs.remote.url_names import path_of_url, query_digest

LINES = [f"{number:099}" for number in range(7000)]
TEXT = "".join(f"{line}\n" for line in LINES).encode()
"""Too large to be read at once with the small files of a batch."""
OTHER = TEXT.replace(b"0", b"o")
TAG = {"ETag": '"1"'}
NO_LENGTH = {"Content-Length": None}
CHUNKED = {"Transfer-Encoding": "chunked", **NO_LENGTH}
CHANGED = "changed while the job ran"


def assert_whole(outcome, lines=LINES) -> None:
    assert (outcome.error, outcome.warnings) == ("", [])
    assert [line for _, line in outcome.value] == lines


def in_chunks(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n0\r\n\r\n" % (len(data), data)


def on_get(web, answer, head=None) -> None:
    """Reply to HEAD with the headers of `TEXT`, and to GET with the result of `answer`."""
    head = head or Answer(TEXT, 200, TAG)
    web.answer = lambda request: answer(request) if request.method == "GET" else head


# --- replies that are not the file ---------------------------------------------------------------

BODIES = {
    "length": (TEXT, {}),
    "chunks": (in_chunks(TEXT), CHUNKED),
    "gzip": (gzip.compress(TEXT, 1), {"Content-Encoding": "gzip", **NO_LENGTH}),
    "deflate": (zlib.compress(TEXT, 1), {"Content-Encoding": "deflate", **NO_LENGTH}),
    "raw deflate": (zlib.compress(TEXT, 1, -15), {"Content-Encoding": "deflate", **NO_LENGTH}),
}


@pytest.mark.parametrize("version", [TAG, {}], ids=["streamed", "saved"])
@pytest.mark.parametrize("kind", BODIES)
def test_cut_body_is_requested_again_and_never_used(jobs, web, kind, version):
    body, headers = BODIES[kind]
    whole, head = Answer(body, 200, headers | version), Answer(TEXT, 200, version)
    cuts = iter([0, len(body) // 2])
    on_get(web, lambda _: whole._replace(cut=next(cuts, None)), head)
    assert_whole(jobs.collect(f"{web.url}/a"))
    on_get(web, lambda _: whole._replace(cut=len(body) - 9), head)
    assert f"{web.url}/a: cannot be read (the reply is cut" in jobs.collect(f"{web.url}/a").error


@pytest.mark.parametrize("version", [TAG, {}], ids=["streamed", "saved"])
def test_body_without_an_end_is_compared_with_the_length_of_head(jobs, web, version):
    on_get(web, lambda _: Answer(TEXT, 200, version | NO_LENGTH, 900), Answer(TEXT, 200, version))
    assert "the data ends after 900 " in jobs.collect(f"{web.url}/a").error


@pytest.mark.parametrize(("encoding", "codec"), [("br", "brotli"), ("zstd", "zstd")])
def test_cut_body_of_an_optional_codec_is_never_used(jobs, web, encoding, codec):
    body = import_or_skip("pyarrow", "parquet").compress(TEXT, codec, asbytes=True)
    whole = Answer(body, 200, {"Content-Encoding": encoding, **NO_LENGTH})
    replies = iter([whole._replace(cut=len(body) - 9)] * 2)
    on_get(web, lambda _: next(replies, whole), whole)
    assert_whole(jobs.collect(f"{web.url}/a"))


def test_body_whose_end_cannot_be_checked_is_read(jobs, web):
    web.answer = lambda _: Answer(b"a\n", 200, NO_LENGTH)
    found = jobs.collect(f"{web.url}/a")
    assert (found.value, found.warnings) == ([("a", "a")], [])


def test_body_that_is_longer_than_head_said_is_not_cut(jobs, web):
    on_get(web, lambda _: Answer(in_chunks(TEXT + b"more\n"), 200, CHUNKED | TAG))
    assert CHANGED in jobs.collect(f"{web.url}/a").error


@pytest.mark.parametrize("status", [201, 202, 204, 205, 206, 300, 302, 304, 400, 501])
def test_other_status_is_not_the_file(jobs, web, status):
    web.answer = lambda _: Answer(status=status)
    found = jobs.collect(f"{web.url}/a")
    assert f"cannot be read (HTTP status {status}" in found.error
    assert bool(found.pauses) == (status in (202, 206))
    on_get(web, web.answer)
    assert f"cannot be read (HTTP status {status}" in jobs.collect(f"{web.url}/a").error


@pytest.mark.parametrize(
    "reply",
    [
        lambda start: part_of(TEXT, start - 1000, len(TEXT), TAG),
        lambda start: part_of(TEXT, start + 1000, len(TEXT), TAG),
        lambda start: part_of(TEXT, 0, 100, TAG),
        lambda start: part_of(TEXT, start, start + 50_000, TAG),
        lambda start: Answer(TEXT, 206, TAG),
        lambda start: Answer(status=416),
    ],
    ids=["earlier", "later", "first", "shorter", "unnamed", "refused"],
)
def test_reply_with_another_range_gives_the_right_bytes(jobs, web, reply):
    def answer(request):
        if wanted := request.headers["Range"]:
            return reply(int(wanted.removeprefix("bytes=").partition("-")[0]))
        return Answer(TEXT, 200, TAG, next(cuts, None))

    cuts = iter([400_000])
    on_get(web, answer)
    assert jobs.call("read_parts", f"{web.url}/a", [(300_000, 9), (500_000, 9)]).value == [
        TEXT[300_000:300_009],
        TEXT[500_000:500_009],
    ]
    cuts = iter([400_000])
    assert_whole(jobs.collect(f"{web.url}/a"))


def test_part_is_not_taken_for_a_file_without_a_version(jobs, web):
    web.answer = lambda _: part_of(TEXT, 0, 1000, {})
    assert "only a part of the file" in jobs.collect(f"{web.url}/a").error


# --- retries -------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [429, 500, 502, 503, 504])
def test_listing_info_and_downloads_wait_for_a_busy_server(jobs, web, status):
    files = {
        "/d/": Answer(b"<a href=a><a href=b>", 200, {"Content-Type": "text/html"}),
        "/d/a": Answer(b"a\n", 200, TAG),
        "/d/b": Answer(b"b\n"),
    }
    seen, refused = Counter(), []

    def answer(request):
        seen[request[:2]] += 1
        if seen[request[:2]] % 2:
            refused.append(request[:2])
            return Answer(b"busy\n", status, {"Retry-After": 7})
        return files[request.target]

    web.answer = answer
    found = jobs.collect(f"{web.url}/d/")
    assert_whole(found, ["a", "b"])
    assert set(refused) == {(method, path) for method in ("HEAD", "GET") for path in files}
    assert found.pauses == [7] * len(refused)


def test_pauses_grow_until_the_job_fails(jobs, web):
    web.answer = lambda _: Answer(status=503, headers={"Retry-After": "soon"})
    found = jobs.collect(f"{web.url}/a")
    assert "(HTTP status 503); check the server, or try again later." in found.error
    assert found.pauses == sorted(found.pauses)
    assert 45 < sum(found.pauses) < 90


def test_date_in_retry_after_counts_by_the_clock_of_the_server(jobs, web):
    dates = {"Date": formatdate(1e9, usegmt=True), "Retry-After": formatdate(1e9 + 9, usegmt=True)}
    replies = iter([Answer(status=429, headers=dates)])
    web.answer = lambda _: next(replies, Answer(TEXT, 200, TAG))
    assert jobs.collect(f"{web.url}/a").pauses == [9]


def test_pause_beyond_the_limit_fails_at_once(jobs, web):
    web.answer = lambda _: Answer(status=429, headers={"Retry-After": 3600})
    found = jobs.collect(f"{web.url}/a")
    assert ("retry after 3,600 s, and the limit is 600 s" in found.error, found.pauses) == (
        True,
        [],
    )


WAITING_PROGRAM = """
import sys
from engine.mapreduce import Job, run, runners

class Lines(Job):
    def map(self, document, line):
        yield "lines", 1

    def reduce(self, key, values):
        yield key, sum(values)

runners.LEASE_SECONDS = float(sys.argv[1])
result = run(Lines, sys.argv[2], workers=1, record_timeout=runners.LEASE_SECONDS)
print(list(result), result.summary.deaths)
"""


def test_worker_that_waits_for_a_server_is_not_hung(web):
    lease = 4  # the subject: shorter than the pause, and longer than a stall of the worker
    refusals = {"/7": Answer(status=429, headers={"Retry-After": 1.5 * lease})}
    line = Answer(b"line\n", 200, TAG)
    links = "".join(f"<a href={number}>" for number in range(130))  # enough for batches
    replies = {"/": Answer(links.encode(), 200, {"Content-Type": "text/html"}), **refusals}
    on_get(web, lambda request: replies.pop(request.target, line), line)
    command = [sys.executable, "-c", WAITING_PROGRAM, str(lease), f"{web.url}/*"]
    ran = run(command, env=environment("."))
    assert (ran.out, ran.err, replies) == ("[('lines', 130)] 0\n", "", {})


# --- redirects -----------------------------------------------------------------------------------

SIGNED = "/c%7Edn/a%3Ab?name=a%3B%20b%2A%27[1]&sig=a%2Fb%3d+"


@pytest.mark.parametrize(
    ("location", "target"), [(SIGNED, SIGNED), ("/a b/100%?x=\xc3\xa9", "/a%20b/100%25?x=%C3%A9")]
)
def test_redirect_is_followed_as_it_is_written(jobs, web, location, target):
    replies = {"/a": Answer(status=302, headers={"Location": location}), target: Answer(TEXT)}
    web.answer = lambda request: replies.get(request.target, Answer(status=403))
    assert_whole(jobs.collect(f"{web.url}/a"))
    assert_whole(jobs.collect(web.url + target))


def test_login_follows_a_redirect_only_to_the_same_server(jobs, web):
    with serving(ScriptedServer()) as other:
        places = {"/a": "/b", "/b": f"{web.url}/c", "/c": f"{other.url}/d"}
        web.answer = lambda request: Answer(b"", 307, {"Location": places[request.target]})
        other.answer = lambda _: Answer(TEXT)
        assert_whole(jobs.collect(web.url.replace("//", "//ada:p%40ss@") + "/a"))
    login = f"Basic {b64encode(b'ada:p@ss').decode()}"
    assert {request.headers["Authorization"] for request in web.requests} == {login}
    assert {request.headers["Authorization"] for request in other.requests} == {None}


def test_endless_redirects_are_refused(jobs, web):
    web.answer = lambda _: Answer(status=302, headers={"Location": "/a?key=secret"})
    assert "more than 10 redirects" in jobs.collect(f"{web.url}/a").error


# --- versions ------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1000, len(TEXT)])
@pytest.mark.parametrize("kind", ["two servers", "new at each GET", "none at GET", "empty HEAD"])
def test_unstable_version_does_not_fail_a_download(jobs, web, kind, size):
    numbers, data = count(), TEXT[:size]

    def answer(request):
        number, is_head = next(numbers), request.method == "HEAD"
        tag = {
            "two servers": f"server {number % 2}",
            "new at each GET": "listed" if number < 2 else f"reply {number}",
            "none at GET": "listed" if is_head else None,
        }.get(kind, "listed")
        if kind == "empty HEAD" and is_head:
            return Answer(b"", 200, {"ETag": tag})
        return with_ranges(request, data, {"ETag": tag})

    web.answer = answer
    assert_whole(jobs.collect(f"{web.url}/a"), LINES[: size // 100])


@pytest.mark.parametrize("header", ["ETag", "Last-Modified"])
def test_file_that_is_generated_for_each_request_is_downloaded_once(jobs, web, header):
    def answer(request):
        now = formatdate(1e9 + len(web.requests), usegmt=True)
        return Answer(f"made {now}\n".encode(), 200, {header: now, "Date": now})

    web.answer = answer
    found = jobs.collect(f"{web.url}/a")
    assert (found.error, len(found.value), web.count()) == ("", 1, 1)
    assert bool(found.pauses) == (header == "Last-Modified")  # which changes once a second


@pytest.mark.parametrize("data", [TEXT, OTHER, TEXT + b"more\n"], ids=["same", "other", "longer"])
def test_download_continues_on_another_version_only_with_the_same_content(jobs, web, data):
    first = iter([part_of(TEXT, 0, 600_000, TAG)])  # a cut may lose all that was not read yet
    on_get(web, lambda request: next(first, None) or with_ranges(request, data, {"ETag": "2"}))
    found = jobs.collect(f"{web.url}/a")
    if data == TEXT:
        assert_whole(found)
    else:
        assert CHANGED in found.error


@pytest.mark.parametrize("tags", [('"1"', "2"), ("2", '"1"'), ("2", "3")])
@pytest.mark.parametrize("data", [TEXT, OTHER], ids=["same", "other"])
def test_attempts_that_read_different_parts_never_get_two_contents(jobs, web, tags, data):
    versions = iter([(TEXT, tags[0])] * (1 if tags[0] == '"1"' else 2))

    def answer(request):
        content, tag = next(versions, (data, tags[1]))
        return with_ranges(request, content, {"ETag": tag})

    on_get(web, answer)
    found = jobs.call("read_parts", f"{web.url}/a", [(100_000, 9)], [(500_000, 9)])
    if data == TEXT:
        assert found.value == [TEXT[100_000:100_009], TEXT[500_000:500_009]]
    else:
        assert CHANGED in found.error


@pytest.mark.parametrize("data", [TEXT, OTHER], ids=["same", "other"])
def test_tasks_without_a_common_scratch_folder_notice_another_content(jobs, web, data):
    contents = iter([TEXT * 3])
    on_get(web, lambda _: Answer(next(contents, data * 3), 200, TAG), Answer(TEXT * 3, 200, TAG))
    error = jobs.call("map_chunks", f"{web.url}/a", 0, 1).error
    assert error == "" if data == TEXT else CHANGED in error


def test_parquet_is_read_with_a_new_version_for_each_range(jobs, web):
    data, numbers = parquet_of({"a": LINES}, row_group_size=1000, compression="none"), count()

    def answer(request):
        return with_ranges(request, data, {"ETag": max(0, next(numbers) - 3)})

    web.answer = answer
    assert_whole(jobs.collect(f"{web.url}/a.parquet"), [{"a": line} for line in LINES])


# --- queries -------------------------------------------------------------------------------------

SIGNATURES = [
    "X-Amz-Algorithm=A&X-Amz-Credential={0}&X-Amz-Date={0}&X-Amz-Signature={0}",
    "AWSAccessKeyId=k&Expires={0}&Signature={0}",
    "X-Goog-Date={0}&X-Goog-Signature={0}",
    "GoogleAccessId=k&Expires={0}&Signature={0}",
    "Expires={0}&Signature={0}&Key-Pair-Id=k",
    "sv=2024&sp=r&st={0}&se={0}&sr=b&skoid={0}&sig={0}",
]


@pytest.mark.parametrize("signature", SIGNATURES)
def test_signature_is_no_part_of_the_identity(signature):
    def digest(query, time):
        return query_digest(f"https://host/a?{query}{signature.format(time)}")

    assert digest("", 1) == ""
    assert digest("versionId=1&", 1) == digest("versionId=1&", 2) != digest("versionId=2&", 1)


@pytest.mark.parametrize("name", ["expires", "st", "signature", "token"])
def test_parameter_outside_a_known_signature_is_part_of_the_identity(name):
    assert query_digest(f"http://host/a?{name}=1") != query_digest(f"http://host/a?{name}=2")


def test_path_has_real_names():
    assert (
        path_of_url("http://u:p@host/a%20b/c%2Fd%FF%00?x=%20") == "http://host/a b/c%2Fd\udcff%00"
    )
    assert path_of_url("s3://bucket/a%20b") == "s3://bucket/a%20b"


@pytest.mark.parametrize("version", [TAG, {}], ids=["streamed", "saved"])
@pytest.mark.parametrize("start", ["kill", "collect"])
def test_resume_needs_the_same_query_but_not_the_same_signature(jobs, web, start, version):
    def url(day, time):
        return f"{web.url}/a%20b?day={day}&{SIGNATURES[0].format(time)}"

    web.answer = lambda _: Answer(b"line\n", 200, version)
    assert jobs.call(start, url("monday", "secret")).error == ""
    files = [path for path in Path("out").rglob("*") if path.is_file()]
    stored = b"".join(bytes(path) + path.read_bytes() for path in files)
    assert (b"monday" in stored, b"secret" in stored) == (False, False)
    for other in (url("friday", "secret"), f"{web.url}/a%20b"):
        refusal = jobs.collect(other, resume=True).error
        assert ("another query" if start == "kill" else "other inputs") in refusal
    assert jobs.collect(url("monday", "anew"), resume=True).value == [("a b", "line")]


def test_finished_job_whose_manifest_cannot_show_its_query_is_refused(jobs, web):
    """Release 0.2 recorded no queries, so its output may be that of any."""
    web.answer = lambda _: Answer(b"line\n", 200, TAG)
    url, path = f"{web.url}/a", Path("out/manifest.json")
    jobs.collect(f"{url}?day=1")
    released = {"engine": "0.1.0", "inputs": [{"path": url, "bytes": 5}]}
    path.write_text(json.dumps(json.loads(path.read_text()) | released))
    assert "other inputs" in jobs.collect(url, resume=True).error
