"""`--top` of text outputs, and of keys with line breaks."""

from pathlib import Path

import pytest
from mapreduce.output_jobs import emitting, run

from engine.errors import JobFailed
from engine.mapreduce.request import Request
from engine.mapreduce.top_k import top_k
from engine_cmd.mr.results import print_summary


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("the whale and the sea\n")


def test_table_has_one_line_per_key(capsys):
    summary = run(emitting([("two\nlines", 9), ("room 5\nleft", 1)]), "jsonl")
    print_summary(Request("job", (), "out"), summary, 1, False)
    out, err = capsys.readouterr()
    assert (out.splitlines()[1:], err) == ([r"9  two\nlines"], "")


def test_value_that_is_no_count_is_not_taken_for_a_key():
    run(emitting([("a", "many"), ("b", 1)]), "text", reducers=1)
    with pytest.raises(JobFailed, match="mr-out-0: line 1 ends in 'many'"):
        top_k("out", 1)


@pytest.mark.parametrize("job", ["wordcount", "sort", "grep"])
def test_copies_of_output_files_are_not_read(job):
    Path("in.txt").write_text("a 1\nb 2\nb 2\n")
    run(job, "text", options=(("pattern", "."),) * (job == "grep"))
    Path("out/mr-out-0.copy").write_text("c 3\n")
    assert top_k("out", 1)[0][1] == 2
