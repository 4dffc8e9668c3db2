"""`JoinJob`: the side of each file, missing keys, types of keys, counters and joined results."""

import json
import math
import os
import sqlite3
from collections import Counter, namedtuple
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from mapreduce.corpora import write, write_lines, zip_of
from mapreduce.input_jobs import leave_killed_job
from mapreduce.web_servers import Answer

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, JoinJob, client, run


def variant(base, **attributes):
    return type(base.__name__, (base,), {**attributes, "__module__": __name__})


class Pairs(JoinJob):
    left_input = "left"

    def map_left(self, line):
        yield line.split()

    map_right = map_left


@pytest.mark.parametrize(
    ("how", "unmatched"),
    [("inner", ""), ("left", "l"), ("right", "r"), ("outer", "lr")],
)
def test_join_of_a_folder_with_a_file_of_the_same_name(how, unmatched):
    inputs = write_lines(["k 3", "r 4", "k 5"]), write_lines(["k 1", "l 0", "k 2"], "left/in.txt")
    result = run(variant(Pairs, how=how), inputs, reducers=1)
    alone = {"l": ("0", None), "r": (None, "4")}
    wanted = [("k", (left, right)) for right in "35" for left in "12"]
    assert list(result) == wanted + [(key, alone[key]) for key in unmatched]
    assert result.counters == {
        "left records": 3,
        "right records": 3,
        "matched keys": 1,
        "unmatched left keys": 1,
        "unmatched left keys of type str": 1,
        "unmatched right keys": 1,
        "unmatched right keys of type str": 1,
    }
    assert result.summary.warnings == ()


@pytest.mark.parametrize(
    ("attributes", "message"),
    [
        ({"left_input": ""}, "name the left input"),
        ({"how": "full"}, "how must be one of"),
        ({"map_right": JoinJob.map_right}, "def map_right"),
    ],
)
def test_incomplete_join_is_refused(attributes, message):
    with pytest.raises(UsageError, match=message):
        run(variant(Pairs, **attributes), write_lines([]))


# --- sides ---------------------------------------------------------------------------------------


def left_files(left_input, *inputs, **arguments):
    """Return what the left documents contain, which is the name that the test gave them."""
    job = variant(Pairs, left_input=left_input, how="left")
    return sorted({left for _, (left, _) in run(job, inputs, **{"on": "inline"} | arguments)})


def write_files(*names):
    return [write_lines([f"k {name}"], name) for name in names]


USERS = ["users/a.txt", "users/country=NO/day=1/b.txt"]


@pytest.mark.parametrize(
    "left_input",
    ["users", "users/", "./users", "us*", "../{name}/users", "{cwd}/users", "file://{cwd}/users",
     "~/users", "users/**/*.txt", "./users/**/*.txt", "link", "other/../users", 1],
)  # fmt: skip
def test_every_file_below_the_left_folder_is_left(left_input, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    write_files(*USERS, "other/orders.txt")
    os.symlink("users", "link")
    if isinstance(left_input, str):
        left_input = left_input.format(cwd=tmp_path, name=tmp_path.name)
    assert left_files(left_input, "users", "other") == USERS


@pytest.mark.parametrize(
    "inputs", [USERS, ["users/**/*.txt"], ["link"], ["users/a.txt", "deep"], ["./users//"]]
)
def test_left_files_may_be_given_in_any_way(inputs):
    write_files(*USERS, "orders.txt")
    os.symlink("users", "link")
    os.symlink("users/country=NO", "deep")
    assert left_files("users", *inputs, "orders.txt") == USERS


@pytest.mark.parametrize(
    ("left_input", "left", "right"),
    [
        ("users*", ["users_2026/users.txt"], ["users_2026/orders.txt"]),
        ("users", ["users/users/a.txt"], ["users/orders/b.txt", "more.txt"]),
        ("./a.txt", ["a.txt"], ["old/a.txt"]),
        ("a[1].txt", ["a[1].txt"], ["b.txt"]),
        ("2026/users", ["x/2026/users/d/a.txt"], ["x/2025/users/d/a.txt"]),
    ],
)
def test_only_the_folder_that_is_meant_is_left(left_input, left, right):
    assert left_files(left_input, *write_files(*left, *right)) == left


def test_list_counts_as_one_input():
    left, right = write_files("a/1.txt", "b/2.txt", "c/3.txt"), write_files("a/4.txt", "5.txt")
    result = run(variant(Pairs, left_input=1), [*left[:2], "c/*.txt"], iter(right), on="inline")
    assert sorted(pair for _, pair in result) == sorted((a, b) for a in left for b in right)


def test_project_folder_with_the_name_of_the_left_one_is_not_left(tmp_path, monkeypatch):
    write_files("shared/users/a.txt", "users/data/orders.txt")
    monkeypatch.chdir("users")
    assert left_files("users", tmp_path / "shared", "data") == ["shared/users/a.txt"]


@pytest.mark.parametrize("left_input", ["all users", "{url}/all%20users/", 1])
def test_left_folder_may_be_a_url(left_input, web):
    pages = {
        "/all%20users/": b'<html><a href="x/a.txt">a</a></html>',
        "/all%20users/x/a.txt": b"k remote\n",
    }

    def answer(request):
        if request.target not in pages:
            return Answer(status=404)
        kind = "text/html" if request.target.endswith("/") else "text/plain"
        return Answer(pages[request.target], headers={"Content-Type": kind, "ETag": '"1"'})

    web.answer = answer
    left = left_input if left_input == 1 else left_input.format(url=web.url)
    assert left_files(left, f"{web.url}/all%20users/", *write_files("b.txt")) == ["remote"]


@pytest.mark.parametrize("on", ["inline", "local"])
@pytest.mark.parametrize("left_input", ["users", "users*", "a.txt"])
def test_both_sides_may_be_in_one_archive(left_input, on):
    members = [(name, f"k {name}\n".encode()) for name in ("users/x/a.txt", "orders/b.txt")]
    write("users_2026.zip", zip_of(members))
    assert left_files(left_input, "users_2026.zip", on=on) == ["users/x/a.txt"]


@pytest.mark.parametrize(
    ("left_input", "message"),
    [
        ("user.txt", "'user.txt' matches none of the inputs .*users.txt, .*orders.txt"),
        ("*.txt", "matches all inputs .* no right side"),
        ("data", "matches all inputs"),
        (3, "there are fewer INPUTs"),
    ],
)
def test_side_without_input_is_refused_before_the_job_starts(left_input, message):
    job = variant(Pairs, left_input=left_input, map_left=lambda *_: pytest.fail("it has started"))
    with pytest.raises(UsageError, match=message):
        run(job, write_files("data/users.txt", "data/orders.txt"), out="out", on="inline")
    assert not os.path.exists("out")


class Starred(Pairs):
    left_input = "users*"
    total_order = True


def test_resumed_workers_know_the_sides():
    inputs = write_files("users_2026/users.txt", "users_2026/orders.txt")
    request = client.Request(f"{__file__}:Starred", tuple(inputs), "out", workers=1, reducers=2)
    leave_killed_job(request._replace(on="inline"))
    client.run(request._replace(resume=True))
    assert "".join(path.read_text() for path in Path("out").glob("mr-*")) == f"k {(*inputs,)}\n"


# --- keys ----------------------------------------------------------------------------------------


class Rows(JoinJob):
    records = "jsonl"
    left_input = "left.jsonl"

    def map_left(self, row):
        yield row

    map_right = map_left


def join_keys(left, right, **attributes):
    """Join keys, each with its number as the value."""
    inputs = [
        write_lines([json.dumps([key, number]) for number, key in enumerate(keys)], f"{side}.jsonl")
        for side, keys in (("left", left), ("right", right))
    ]
    return run(variant(Rows, **attributes), inputs, on="inline")


@pytest.mark.parametrize("how", ["inner", "left", "right", "outer"])
@pytest.mark.parametrize(("match_none", "equals"), [(False, "="), (True, "IS")])
def test_join_equals_that_of_sqlite(how, match_none, equals):
    random, database = Random(1), sqlite3.connect(":memory:")
    sides = [[random.choices([None, *range(7)], k=2) for _ in range(60)] for _ in "lr"]
    for name, keys in zip("lr", sides, strict=True):
        database.execute(f"CREATE TABLE {name} (a, b, n)")
        rows = [(*key, number) for number, key in enumerate(keys)]
        database.executemany(f"INSERT INTO {name} VALUES (?, ?, ?)", rows)
    on = f"ON l.a {equals} r.a AND l.b {equals} r.b"
    tables = {"inner": ["l JOIN r"], "left": ["l LEFT JOIN r"], "right": ["r LEFT JOIN l"]}
    tables["outer"] = tables["left"] + tables["right"]
    query = " UNION ".join(f"SELECT l.n, r.n FROM {one} {on}" for one in tables[how])
    result = join_keys(*sides, how=how, match_none=match_none)
    assert Counter(pair for _, pair in result) == Counter(database.execute(query))
    assert result.summary.warnings == ()
    database.close()


@pytest.mark.parametrize("key", [None, math.nan, [1, [None]], [1, math.nan]])
def test_missing_keys_match_only_on_request(key):
    sides = [[key, key, 1]] * 2
    assert [pair for _, pair in join_keys(*sides)] == [(2, 2)]
    kept = {pair for _, pair in join_keys(*sides, how="outer")}
    assert kept == {(2, 2), (0, None), (1, None), (None, 0), (None, 1)}
    assert len(list(join_keys(*sides, match_none=True))) == 5


def test_empty_cell_of_csv_is_a_missing_key():
    def cells(self, row):
        yield row["id"], row["name"]

    inputs = [write_lines(["id,name", ",a", "k,b"], name) for name in ("left.csv", "right.csv")]
    job = variant(Rows, records="csv", left_input=1, map_left=cells, map_right=cells)
    assert list(run(job, *inputs, on="inline")) == [("k", ("b", "b"))]
    assert list(join_keys([""], [""])) == [("", (0, 0))]


@pytest.mark.parametrize("how", ["inner", "outer"])
@pytest.mark.parametrize(
    ("left", "right", "types"),
    [
        (["a", None], [1, None], "str .* int"),
        ([1.5], ["1.5"], "float .* numeric str"),
        ([1, "2", 3], [1, 2], "numeric str .* int"),
        ([[1, "a"], None], [["1", "a"], None], r"\(int, str\) .* \(numeric str, str\)"),
    ],
)
def test_join_of_keys_of_different_types_fails(left, right, types, how):
    with pytest.raises(JobFailed, match=f"left keys of type {types}; convert"):
        join_keys(left, right, how=how, match_none=how == "outer")


@dataclass(frozen=True)
class Key:
    shop: str
    id: object


NamedKey = namedtuple("NamedKey", "shop id")
shapes = pytest.mark.parametrize(
    "shape",
    [
        lambda part: part,
        lambda part: ("a", part),
        lambda part: (*"abcde", part),
        lambda part: (*"abcdefghijk", part),
        lambda part: NamedKey("a", part),
        lambda part: Key("a", part),
        lambda part: ("a", Key("a", (part,))),
    ],
)


def join_parts(shape, left, right):
    """Join keys that `shape` builds around each part."""

    def pairs(self, row):
        yield shape(row[0]), row[1]

    return [pair for _, pair in join_keys(left, right, map_left=pairs, map_right=pairs)]


@shapes
def test_missing_part_of_any_key_matches_nothing(shape):
    assert join_parts(shape, [None, math.nan, 1], [None, math.nan, 1]) == [(2, 2)]

    def cells(self, row):
        yield shape(row["id"]), row["name"]

    inputs = [write_lines(["id,name", ",a", "k,b"], name) for name in ("left.csv", "right.csv")]
    job = variant(Rows, records="csv", left_input=1, map_left=cells, map_right=cells)
    assert [pair for _, pair in run(job, *inputs, on="inline")] == [("b", "b")]


@shapes
@pytest.mark.parametrize(
    ("left", "right"), [(["7"], [7]), (["7", 8], [7, 8]), (["7", 7], [7]), ([-0.5], ["-.5", -0.5])]
)
def test_number_as_text_fails_although_other_keys_match(shape, left, right):
    with pytest.raises(JobFailed, match="cannot match"):
        join_parts(shape, left, right)


@shapes
def test_placeholder_among_numbers_is_only_unmatched(shape):
    assert join_parts(shape, ["unknown", "nan", "", 7], [7, 8]) == [(3, 0)]


def test_number_as_text_may_stand_beside_a_number_in_another_part():
    assert len(list(join_keys([["1", 1], ["2", 2]], [["1", 1], ["3", 3]]))) == 1


def test_join_of_different_types_on_workers_keeps_the_older_output():
    inputs = write_lines(["[1, 0]"], "left.jsonl"), write_lines(["[1, 0]"], "right.jsonl")
    run(Rows, *inputs, out="out", on="inline")
    before = {path: path.read_bytes() for path in Path("out").iterdir()}
    write_lines(['["1", 0]'], "left.jsonl")
    with pytest.raises(JobFailed, match="cannot match"):
        run(Rows, *inputs, out="out", workers=2, force=True)
    assert {path: path.read_bytes() for path in Path("out").iterdir()} == before


@pytest.mark.parametrize(
    ("left", "right"), [(["001"], ["1"]), ([], [1]), (["a"], [None]), ([1], [1.5])]
)
def test_join_without_a_match_is_empty(left, right):
    result = join_keys(left, right)
    assert (list(result), result.counters["matched keys"], result.summary.warnings) == ([], 0, ())


# --- results of other jobs -----------------------------------------------------------------------


class Count(Job):
    def map(self, document, line):
        yield line, 1

    def reduce(self, line, ones):
        yield line, sum(ones)


class Results(JoinJob):
    records = "pairs"
    left_input = 1

    def map_left(self, key, value):
        yield key, value

    map_right = map_left


@pytest.mark.parametrize("records", ["pairs", "auto"])
def test_results_of_two_jobs_are_joined(records):
    first, second = (run(Count, write_lines(lines, lines)) for lines in ("aab", "accc"))
    assert list(run(variant(Results, records=records), first, second)) == [("a", (2, 1))]


def test_method_with_one_parameter_gets_the_value_of_a_pair():
    def by_value(self, value):
        yield value, "found"

    job = variant(Results, map_left=by_value, map_right=by_value)
    first, second = (run(Count, write_lines(lines, lines)) for lines in ("aab", "cc"))
    assert list(run(job, first, second)) == [(2, ("found", "found"))]


def test_methods_run_without_the_engine():
    assert list(Pairs().map("left", "k 1")) == [("k", (True, "1"))]
