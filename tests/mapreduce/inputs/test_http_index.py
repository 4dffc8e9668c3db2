"""Folders and patterns over HTTP: index pages of real servers, and links that others write."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest
from mapreduce.corpora import tar_of, zip_of
from mapreduce.web_servers import Answer, real_server

NO_LENGTH = {"Content-Length": None}
UUID = "0f8fad5b-d9cb-469f-a165-70867728950e"
NAMES = [
    *("app.log", "httpd.log", "http-gw/x.log", "2026-01-05T10:30.log", "r&d.log", "o'neil.log"),
    *("my book.txt", "été.txt", 'say "a".txt', "a+b.txt", "100%.txt", "a%20b.txt", "a?b.txt"),
    *("a#b.txt", "a[1].txt", "a;b,c=d@e.txt", "<b>.txt", "&amp;.txt", "a::b.txt", "x" * 120),
    *("_day=1/part 0.txt", "a b/c:d/e.txt"),
]


@pytest.mark.parametrize("program", ["nginx", "apache2", "caddy"])
def test_index_pages_give_all_files_under_their_real_names(program, jobs):
    with tempfile.TemporaryDirectory(dir="/tmp") as top:  # only its owner can enter `tmp_path`
        home, folder = Path(top), Path(top, "site", "my logs")
        for name in (*NAMES, "_SUCCESS", ".hidden/a.txt", "../outside.txt", "../linked/a.txt"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(f"{name}\n")
        (folder / "empty").mkdir()
        (folder / "link").symlink_to("../linked")
        for path in (home, *home.rglob("*")):
            path.chmod(0o777)
        expected = sorted(jobs.collect(str(folder)).value)
        assert len(expected) == len(NAMES) + 1
        with real_server(program, home / "site", home) as url:
            found = jobs.collect(f"{url}/my%20logs")
            assert (found.error, found.warnings) == ("", [])
            assert sorted(found.value) == expected
            paths = jobs.call("paths", f"{url}/my logs/").value
            assert set(paths) == {f"{url}/my logs/{name}" for name in (*NAMES, "link/a.txt")}
            for pattern, name in (
                ("my *", "my book.txt"),
                ("%C3%A9*", "été.txt"),
                ("a%5B1%5D*", "a[1].txt"),
                ("http*/*.log", "http-gw/x.log"),
                ("**/e.txt", "a b/c:d/e.txt"),
            ):
                found = jobs.call("paths", f"{url}/my%20logs/{pattern}")
                assert found.value == [f"{url}/my logs/{name}"], found.error


def page(*links: str, more: str = "", **headers: str) -> Answer:
    text = "".join(f'<a href="{link}">a file</a>\n' for link in links) + more
    return Answer(text.encode(), 200, {"Content-Type": "text/html", **headers})


OWN_PAGE = page("b.log", **{"Last-Modified": "Fri, 01 Jan 2027 00:00:00 GMT"})


def serve(web, replies: dict[str, Answer]) -> None:
    """Serve these replies by path, and a line for any other name of a log or a Parquet file."""

    def answer(request):
        path = request.target.partition("?")[0]
        is_file = path.endswith((".log", ".parquet")) or "mr-out-" in path
        return replies.get(path, Answer(b"line\n", 200 if is_file else 404, {"ETag": "1"}))

    web.answer = answer


def names(jobs, web, path: str = "d/") -> list[str]:
    found = jobs.call("paths", f"{web.url}/{path}")
    assert (found.error, found.warnings) == ("", [])
    return [one.removeprefix(f"{web.url}/d/") for one in found.value]


def test_links_are_resolved_as_by_a_browser(jobs, web):
    other = web.url.replace("http:", "https:")
    links = ["/d/a.log", f"{web.url}/d/b.log", f"{other}/d/c.log", "../d/d.log", "e.log#top"]
    links += ["./a.log", "%61.log", "a.log?view", "deep/f.log", " g.log ", "bare", "direct", "loop"]
    links += ["..", "/", "?C=N;O=D", "#", "mailto:a@b", "/dx/no.log", "//host.invalid/d/no.log"]
    more = "<A class=x HREF=h.log>h</A><!-- <a href='no.log'> --><a name=x><a href='http://[x'>"
    serve(
        web,
        {
            "/d/": page(*links, more=more),
            "/d/bare": Answer(b"", 301, {"Location": "bare/"}),
            "/d/bare/": page("i.log"),
            "/d/direct": page("direct/j.log"),
            "/d/direct/": page("direct/j.log", more="<base href='/d/'>"),
            "/d/loop": Answer(b"", 302, {"Location": "/d/"}),
            "/d/loop/": Answer(b"", 302, {"Location": "/d/"}),
        },
    )
    expected = ["a", "b", "bare/i", "c", "d", "deep/f", "direct/j", "e", "g", "h"]
    assert names(jobs, web) == names(jobs, web, "d/**/*.log") == [f"{x}.log" for x in expected]


def test_query_of_a_pattern_is_sent_with_each_request(jobs, web):
    serve(web, {"/d/": page("a.log", "s/"), "/d/s/": page("b.log")})
    assert len(jobs.collect(f"{web.url}/d/*?key=a%2Fb").value) == 2
    assert {request.target.partition("?")[2] for request in web.requests} == {"key=a%2Fb"}


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (page("b.log?signature=secret"), "it links to b.log only with a query;"),
        (page("b.log", "?page=2"), "it has further pages"),
        (page("b.log", more="<link rel=next href=2>"), "it has further pages"),
        (page("/", ETag="1"), "it has no links to files"),
        (OWN_PAGE, "it is the folder's file index.html"),
        (page("b.log", more="<", **NO_LENGTH), "it has neither a length nor </html>"),
    ],
)
def test_page_that_may_hide_files_is_refused(jobs, web, reply, text):
    serve(web, {"/d/": page("a.log", "s/", ETag="1"), "/d/s/": reply, "/d/s/index.html": OWN_PAGE})
    error = jobs.collect(f"{web.url}/d/").error
    assert f"{web.url}/d/s/ may not give all files, since {text}" in error
    found = jobs.collect(f"{web.url}/d/", options=(("input-skip-unreadable", "yes"),))
    assert ("a.log", "line") in found.value
    assert f"{web.url}/d/s/" in found.warnings[0]
    assert jobs.collect(f"{web.url}/d/", options=(("input-exclude", "s"),)).error == ""


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (Answer(status=404), ": not found"),
        (Answer(status=403), ": access denied"),
        (Answer(b"[]", 200, {"Content-Type": "application/json"}), " has no index page"),
        (page("b.log", "c.log")._replace(cut=30), ": cannot be read (the reply is cut)"),
        (page("gone"), "gone: not found"),
    ],
)
def test_subfolder_that_cannot_be_read_completely_fails_the_job(jobs, web, reply, text):
    serve(web, {"/d/": page("a.log", "s/"), "/d/s/": reply})
    assert jobs.collect(f"{web.url}/d/").error.startswith(f"{web.url}/d/s/{text}")


def test_endless_folders_are_refused(jobs, web):
    web.answer = lambda request: page("again/")
    assert "more than 32 folders deep" in jobs.collect(f"{web.url}/").error


@pytest.mark.parametrize("path", ["d/", "d/day%3D1/", "d/*/*.parquet"])
def test_table_is_refused(jobs, web, path):
    log = page(f"{0:020}.json")
    pages = {"/d/": page("_delta_log/", "day%3D1/"), "/d/day%3D1/": page("a.parquet")}
    serve(web, {**pages, "/d/_delta_log/": log})
    assert f"{web.url}/d is a Delta table" in jobs.collect(f"{web.url}/{path}").error


JOIN = """
from engine.mapreduce import JoinJob

class Pairs(JoinJob):
    left_input = "{}"

    def map_left(self, line):
        yield line, self.input_path.rpartition("/")[2]

    map_right = map_left

    def join(self, key, left, right):
        yield left, right
"""


def test_side_of_a_join_is_found_by_a_url_with_escapes(jobs, web):
    serve(web, {"/my%20left/": page("a%20b.log")})
    Path("pairs.py").write_text(JOIN.format(left := f"{web.url}/my%20left/"))
    urls = (f"{web.url}/c.log", left)
    found = jobs.collect(*urls, app="pairs.py:Pairs", job=None, output_format="pairs")
    assert (found.error, found.value) == ("", [("a b.log", "c.log")])


@pytest.mark.parametrize("path", ["d/", "d/mr-out-*", "d/mr-out-0"])
def test_unfinished_upload_is_refused(jobs, web, path):
    serve(web, {"/d/": page("mr-out-0", "_uploading.json")})
    assert "is an unfinished upload" in jobs.collect(f"{web.url}/{path}").error


@pytest.mark.parametrize("place", ["d/manifest.json", "d/_manifest.json", ".d.manifest.json"])
def test_sorted_output_is_read_in_the_order_of_its_manifest(jobs, web, place):
    manifest = Answer(json.dumps({"format": "engine.mapreduce/1", "sorted": True}).encode())
    serve(web, {"/d/": page("mr-out-10", "mr-out-2", f"/{place}"), f"/{place}": manifest})
    assert names(jobs, web) == ["mr-out-2", "mr-out-10"]


def test_page_without_a_length_is_whole_if_it_has_its_last_tag(jobs, web):
    serve(web, {"/d/": page("a.log", more="</HTML>", **NO_LENGTH)})
    assert names(jobs, web) == ["a.log"]


@pytest.mark.parametrize(
    ("path", "kind"),
    [("d/", "application/json"), ("d", "text/xml"), ("d/?C=M;O=A", "text/html"), ("", "text/csv")],
)
def test_reply_that_is_no_index_page_is_read_as_a_file(jobs, web, path, kind):
    index = Answer(b"[]", 200, {"Content-Type": kind, "ETag": "1"})
    serve(web, {"/": page("d"), "/d": Answer(b"", 301, {"Location": "/d/"}), "/d/": index})
    found = jobs.collect(f"{web.url}/{path}")
    assert ([line for _, line in found.value], found.warnings) == (["[]"], [])


def test_link_to_a_folder_whose_index_is_json_is_refused(jobs, web):
    index = Answer(b"[]", 200, {"Content-Type": "application/json", "ETag": "1"})
    serve(web, {"/": page("d"), "/d": Answer(b"", 301, {"Location": "/d/"}), "/d/": index})
    assert "/d/ has no index page in HTML; name its files" in jobs.collect(f"{web.url}/").error


def test_only_the_messages_of_a_maildir_are_read(jobs, web):
    boxes = ("cur/", "new/", "tmp/")
    pages = {"/d/": page(".Sent/", ".git/", "index.log", *boxes), "/d/.git/": page("a.log")}
    pages |= {"/d/.Sent/": page(*boxes)}
    pages |= {f"/d/{folder}{box}": page("a.log") for folder in ("", ".Sent/") for box in boxes}
    serve(web, pages)
    assert names(jobs, web) == [".Sent/cur/a.log", ".Sent/new/a.log", "cur/a.log", "new/a.log"]


@pytest.mark.parametrize("login", ["/login", "/login/"])
@pytest.mark.parametrize("path", ["d/a.csv", "d/a.csv?key=1", "d/"])
def test_web_page_in_place_of_data_is_refused(jobs, web, path, login):
    form = page(more="\n<!DOCTYPE html><form>")
    moved = Answer(b"", 302, {"Location": f"{login}?token=secret"})
    serve(web, {"/d/": page("a.csv"), "/d/a.csv": moved, login: form})
    expected = f"{web.url}/d/a.csv (redirected to {web.url}{login}): the server sends a web page"
    assert jobs.collect(f"{web.url}/{path}").error.startswith(expected)


def test_type_html_alone_refuses_nothing(jobs, web):
    html = page(more="<html><a href=a.log>", ETag="1")
    replies = {"/d/": page("a.csv", "b.html", "c.csv"), "/d/a.csv": page(more="a,b", ETag="1")}
    replies |= {"/d/b.html": html, "/d/c.csv": Answer(b"", 301, {"Location": "c.csv/"})}
    serve(web, {**replies, "/d/c.csv/": html})
    assert names(jobs, web) == ["a.csv", "b.html", "c.csv/a.log"]


def test_error_names_the_target_of_a_redirect(jobs, web):
    serve(web, {"/a": Answer(b"", 302, {"Location": "/gone?token=secret"})})
    expected = f"{web.url}/a (redirected to {web.url}/gone): not found; check the URL."
    assert jobs.collect(f"{web.url}/a").error == expected


def test_named_files_of_a_table_are_treated_as_on_disk(jobs, web):
    serve(web, {"/d/_delta_log/": page(f"{0:020}.json")})
    urls = [f"{web.url}/d/part-0000{number}-{UUID}-c000.snappy.parquet" for number in (0, 1)]
    assert jobs.call("paths", urls[0]).value == urls[:1]
    assert jobs.call("paths", *urls).error.startswith(f"{web.url}/d is a Delta table")


@pytest.mark.parametrize("path", ["a.parquet", f"{UUID}.parquet?sig=1", "mr-out-0?sig=1"])
def test_folder_of_an_ordinary_or_signed_file_is_not_requested(jobs, web, path):
    serve(web, {})
    assert len(names(jobs, web, f"d/{path}")) == 1
    assert {request.target for request in web.requests} == {f"/d/{path}"}


def test_hudi_table_is_refused_although_its_metadata_is_not_listed(jobs, web):
    data = page(f"{UUID}-0_0-21-22_20260105103000123.parquet")
    serve(web, {"/d/": data, "/d/.hoodie/": page("hoodie.properties")})
    assert jobs.collect(f"{web.url}/d/").error.startswith(f"{web.url}/d is a Hudi table")


def test_patterns_select_among_remote_files_without_requests_for_the_others(jobs, web):
    members = [("b.md", b"b"), ("docs/c.log", b"c")]
    archive = Answer(zip_of(members), 200, {"ETag": "1"})
    serve(web, {"/d/": page("a.log", "b.md", "old/", "c.zip"), "/d/c.zip": archive})
    options = (("input-include", "*.log"), ("input-exclude", "old"))
    found = jobs.collect(f"{web.url}/d/", f"{web.url}/e.parquet", options=options)
    assert found.value == [("a.log", "line"), ("c.zip/docs/c.log", "c")]
    assert not {"/d/b.md", "/d/old/"} & {request.target for request in web.requests}
    assert "is selected by" in jobs.collect(f"{web.url}/d/*.md", options=options).error


def test_archive_at_a_url_is_read_twice_for_a_replaced_member(jobs, web):
    members = [("a.txt", b"draft"), ("a.txt", b"final")]
    serve(web, {"/a.tar": Answer(tar_of(members), 200, {"ETag": "1"})})
    assert jobs.collect(f"{web.url}/a.tar").value == [("a.txt", "final")]
