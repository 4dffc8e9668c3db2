"""Finding inputs, detecting changes, and cutting files so that every byte is in one split."""

from __future__ import annotations

import json
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.errors import JobFailed, NotFoundError, UsageError
from engine.mapreduce import Job
from engine.mapreduce.inputs import splits
from engine.mapreduce.outputs.output_committer import FORMAT


class Lines(Job):
    pass


class Native(Job):
    native = "words"


class Files(Job):
    records = "files"


def test_directories_are_sorted_and_hidden_files_left_out(tmp_path):
    hidden = (".hidden", "_SOURCE.json", ".git/d.txt", "a.txt~", "~$a.txt", "Desktop.ini")
    for name in ("b.txt", "a.txt", "deep/c.txt", *hidden):
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(name)
    found = splits.find_inputs([str(tmp_path)])
    assert [os.path.relpath(entry.path, tmp_path) for entry in found] == [
        "a.txt",
        "b.txt",
        "deep/c.txt",
    ]
    assert found[0].size == 5


def test_links_are_followed_once_without_cycles(tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere" / "b.txt").write_text("b")
    (tmp_path / "in" / "a.txt").write_text("a")
    (tmp_path / "in" / "latest").symlink_to(tmp_path / "in" / "a.txt")
    (tmp_path / "in" / "more").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "in" / "up").symlink_to(tmp_path / "in")
    found = splits.find_inputs([str(tmp_path / "in"), str(tmp_path / "elsewhere")])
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
            splits.find_inputs(inputs)


def input_warnings(*inputs):
    return [entry.warning for entry in splits.find_inputs(map(str, inputs)) if entry.warning]


def test_a_compressed_copy_beside_its_text_is_named(tmp_path):
    for name in ("a.txt", "a.txt.gz", "b.txt.gz"):
        (tmp_path / name).write_text(name)
    (found,) = input_warnings(tmp_path)
    assert found.startswith(f"{tmp_path}/a.txt.gz may be a compressed copy of a.txt")
    assert not input_warnings(tmp_path / "a.txt", tmp_path / "a.txt.gz")


def test_the_output_of_a_job_among_other_files_is_named(tmp_path):
    (tmp_path / "a.txt").write_text("a")
    out, runs = tmp_path / "out", tmp_path / "runs"
    for folder in (out, runs / "1"):
        folder.mkdir(parents=True)
        (folder / "mr-out-0").write_text("b 2")
        (folder / "manifest.json").write_text(json.dumps({"format": FORMAT}))
    assert [found.split(" is the output")[0] for found in input_warnings(tmp_path)] == [
        str(out),
        str(runs / "1"),
    ]
    assert not input_warnings(tmp_path / "a.txt", out, runs)


@given(
    st.lists(st.integers(0, 100_000_000), min_size=1, max_size=6),
    st.integers(1, 64),
    st.sampled_from([Lines, Native]),
)
def test_every_byte_is_in_one_split(sizes, workers, job):
    inputs = [splits.InputFile(f"/{i}", (size, 0, i)) for i, size in enumerate(sizes)]
    plan = splits.make_splits(inputs, job(), workers)
    for entry in inputs:
        mine = [(start, end) for path, start, end, _ in plan if path == entry.path]
        assert [start for start, _ in mine] == [0, *(end for _, end in mine)][: len(mine)]
        assert sum(end - start for start, end in mine) == entry.size
        assert all(0 < end - start <= splits.NATIVE_SPLIT_BYTES for start, end in mine)
    assert [path for path, *_ in plan] == sorted((p for p, *_ in plan), key=lambda p: int(p[1:]))


def test_small_inputs_are_cut_for_all_workers():
    plan = splits.make_splits([splits.InputFile("/a", (16 << 20, 0, 0))], Native(), workers=4)
    assert len(plan) == 4 * splits.SPLITS_PER_WORKER


def test_whole_files_stay_whole_even_when_empty():
    inputs = [splits.InputFile("/a", (1 << 30, 0, 0)), splits.InputFile("/b", (0, 0, 1))]
    assert [split[:3] for split in splits.make_splits(inputs, Files(), 2)] == [
        ("/a", 0, 1 << 30),
        ("/b", 0, 0),
    ]


def test_decoded_inputs_are_cut_by_the_size_of_their_copy():
    inputs = [splits.InputFile("/a.gz", (10, 0, 0)), splits.InputFile("/b", (7, 0, 1))]
    for job, ends in ((Lines(), [1 << 16, 100_000, 7]), (Files(), [100_000, 7])):
        plan = splits.make_splits(inputs, job, 64, {"/a.gz": ("/copy", 100_000)})
        assert [(path, end) for path, _, end, _ in plan] == [
            *(("/a.gz", end) for end in ends[:-1]),
            ("/b", 7),
        ]
        assert {identity for _, _, _, identity in plan} == {(10, 0, 0), (7, 0, 1)}
    assert not splits.make_splits(inputs[:1], Lines(), 1, {"/a.gz": ("/copy", 0)})


@pytest.mark.parametrize("change", ["grow", "touch", "replace", "remove"])
def test_a_changed_input_is_noticed(tmp_path, change):
    path = tmp_path / "a.txt"
    path.write_text("before")
    identity = splits.file_identity(str(path))
    splits.check_unchanged(str(path), identity)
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
        splits.check_unchanged(str(path), identity)


def test_foreign_manifest_json_is_an_input(tmp_path):
    """The input is not parsed, so nested data cannot exhaust the stack."""
    (tmp_path / "manifest.json").write_text("[" * 200_000)
    assert [entry.size for entry in splits.find_inputs([str(tmp_path)])] == [200_000]
