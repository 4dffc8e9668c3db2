"""Finding inputs, detecting changes, and cutting files so that every byte is in one split."""

import builtins
import json
import os
import tracemalloc
from hashlib import sha256
from itertools import count as count_from
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st
from mapreduce.corpora import write

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import manifest
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs import input_list, splits
from engine.mapreduce.inputs.input_files import (
    InputFile,
    check_unchanged,
    file_identity,
    split_hidden,
)
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.job import NATIVE_SPLIT_BYTES
from engine.mapreduce.messages import Split
from engine.mapreduce.outputs.output_committer import OutputDirectory, read_manifest
from engine.mapreduce.planner import make_plan


def test_directories_are_sorted_and_hidden_files_left_out(tmp_path):
    hidden = (".hidden", "_source.json", ".git/d.txt", "a.txt~", "~$a.txt", "Desktop.ini")
    for name in ("b.txt", "a.txt", "deep/c.txt", *hidden):
        write(name, name)
    found = find_inputs([str(tmp_path)])
    assert [os.path.relpath(entry.path) for entry in found] == ["a.txt", "b.txt", "deep/c.txt"]
    assert next(iter(found)).size == 5


def test_links_are_followed_once_without_cycles(tmp_path):
    write("elsewhere/b.txt", "b")
    write("in/a.txt", "a")
    (tmp_path / "in" / "latest").symlink_to(tmp_path / "in" / "a.txt")
    (tmp_path / "in" / "more").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "in" / "up").symlink_to(tmp_path / "in")
    found = find_inputs([str(tmp_path / "in"), str(tmp_path / "elsewhere")])
    assert [os.path.basename(entry.path) for entry in found] == ["a.txt", "b.txt"]


def test_errors_name_the_file(tmp_path):
    (tmp_path / "empty").mkdir()
    file = tmp_path / "a"
    file.write_text("x")
    os.mkfifo(tmp_path / "pipe")
    cases = [
        ([str(tmp_path / "missing")], NotFoundError, "missing"),
        ([str(tmp_path / "empty")], NotFoundError, "no files"),
        ([], UsageError, "No inputs"),
        ([str(file), str(file)], UsageError, "a is given twice; name it once"),
        ([str(tmp_path / "pipe")], UsageError, "regular file.* write its data to a file first"),
        (["-", "-"], UsageError, "<stdin> is given twice"),
    ]
    for inputs, error, text in cases:
        with pytest.raises(error, match=text):
            find_inputs(inputs)


def make_splits(sizes, workers, cut=lambda entry, step: splits.even_ends(entry.size, step)):
    inputs = InputList()
    inputs.extend(InputFile(f"/{i}", (size, 0, i)) for i, size in enumerate(sizes))
    return splits.Splits(inputs, NATIVE_SPLIT_BYTES, workers, cut)


@given(st.lists(st.integers(0, 100_000_000), min_size=1, max_size=6), st.integers(1, 64))
def test_every_byte_is_in_one_split(sizes, workers):
    ranges = []
    for split in (Split(*fields) for fields in make_splits(sizes, workers)):
        assert split.end - split.start <= NATIVE_SPLIT_BYTES
        ranges += [(path, 0, found[0]) for path, found, *_ in split.files] or [split[:3]]
    for number, size in enumerate(sizes):
        mine = [(start, end) for path, start, end in ranges if path == f"/{number}"]
        assert [start for start, _ in mine] == [0, *(end for _, end in mine[:-1])]
        assert mine[-1][1] == size
    assert [path for path, *_ in ranges] == sorted(path for path, *_ in ranges)


def test_small_inputs_are_cut_for_all_workers():
    assert len(make_splits([16 << 20], 4)) == 4 * splits.SPLITS_PER_WORKER


def test_many_files_share_splits_and_few_do_not():
    assert len(make_splits([10] * 100, 2, None)) == 100
    many = [Split(*fields) for fields in make_splits([10] * 70_000, 2, None)]
    assert [len(split.files) for split in many] == [splits.BATCH_FILES_MAX] * 70
    assert [file[0] for split in many for file in split.files] == [f"/{n}" for n in range(70_000)]


@pytest.mark.parametrize("size", [100_000, 10**9, 10**12])
def test_stream_has_more_splits_than_it_needs_and_the_last_takes_the_rest(size):
    cut = make_splits([5, size, 7], 2, lambda entry, step: None)
    ((first, end),) = cut.streams
    assert (first, end) == (1, len(cut) - 1)
    assert Split(*cut[first])[:3] == ("/1", 0, 1)
    assert Split(*cut[end - 1])[1:3] == (end - 2, splits.REST)
    assert (end - first) * Split(*cut[first]).chunk_bytes >= 4 * size


def test_list_of_files_takes_little_memory_for_each(monkeypatch):
    monkeypatch.setattr(input_list, "OPEN_PAGES", 1)
    inputs, count = InputList(), 10 * input_list.PAGE_FILES
    entries = (InputFile(f"/corpus/{n // 100}/{n}.txt", (n, 10**18 + n, n)) for n in count_from(0))
    inputs.extend(islice(entries, input_list.PAGE_FILES))
    tracemalloc.start()
    try:
        inputs.extend(islice(entries, count))
        assert tracemalloc.get_traced_memory()[0] < 30 * count
    finally:
        tracemalloc.stop()
    assert [entry.size for entry in inputs.between(4000, 9000)] == list(range(4000, 9000))


def test_planner_opens_no_file_of_a_batch(tmp_path, monkeypatch):
    for number in range(200):
        (tmp_path / f"{number}.gz").write_bytes(b"a")
    output = OutputDirectory(str(tmp_path / ".out"))
    opened = []
    for module, name in ((builtins, "open"), (os, "open")):
        real = getattr(module, name)
        monkeypatch.setattr(
            module,
            name,
            lambda path, *a, real=real, **k: opened.append(path) or real(path, *a, **k),
        )
    plan = make_plan(Request("wordcount", (str(tmp_path),), output.path), output, False, 2)
    assert len(plan.splits) < 100
    assert not [path for path in opened if str(path).endswith(".gz")]


def test_manifest_of_very_many_inputs_has_their_digest(tmp_path, monkeypatch):
    monkeypatch.setattr(manifest, "LISTED_INPUTS_MAX", 2)
    for name in "abc":
        (tmp_path / name).write_text(name)
    request = Request("wordcount", (str(tmp_path),), str(tmp_path / ".out"))
    run(request)
    listed = json.dumps([{"path": str(tmp_path / name), "bytes": 1} for name in "abc"])
    assert read_manifest(request.out)["inputs"] == f"sha256:{sha256(listed.encode()).hexdigest()}"
    assert run(request._replace(resume=True)).notes == {"complete": True}
    (tmp_path / "c").write_text("changed")
    with pytest.raises(RefusedError, match="other inputs"):
        run(request._replace(resume=True))


@pytest.mark.parametrize("change", ["grow", "touch", "replace", "remove"])
def test_a_changed_input_is_noticed(tmp_path, change):
    path = tmp_path / "a.txt"
    path.write_text("before")
    identity = file_identity(str(path))
    check_unchanged(str(path), identity)
    if change == "grow":
        path.write_text("before and after")
    elif change == "touch":
        os.utime(path, ns=(0, identity[1] + 1))
    elif change == "replace":
        other = tmp_path / "other"
        other.write_text("before")
        os.utime(other, ns=(0, identity[1]))
        other.rename(path)
    else:
        path.unlink()
    with pytest.raises(JobFailed, match=r"a\.txt"):
        check_unchanged(str(path), identity)


def test_foreign_manifest_json_is_an_input(tmp_path):
    """The input is not parsed, so nested data cannot exhaust the stack."""
    (tmp_path / "manifest.json").write_text("[" * 200_000)
    assert [entry.size for entry in find_inputs([str(tmp_path)])] == [200_000]


@pytest.mark.parametrize("hidden", [".a", "_SUCCESS", "~$a", "a~", "Thumbs.db", "desktop.ini"])
def test_one_hidden_name_is_found_among_others(hidden):
    assert split_hidden([hidden, "_b"]) == split_hidden(["_b", hidden]) == (["_b"], [hidden])
