"""`--top` of text outputs whose keys have line breaks."""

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


@pytest.mark.parametrize("compress", ["", "gzip"])
def test_keys_with_line_breaks_are_listed_whole(compress):
    pairs = [("two\nlines", 9), ("\n\na b\r\n", 7), ("plain", 5), ("low\nkey", 1), ("last", 3)]
    run(emitting(pairs), "text", compress=compress, reducers=2)
    assert top_k("out", 4, pytest.fail) == [*pairs[:3], pairs[4]]


def test_table_has_one_line_per_key_and_warns_of_ambiguous_ones(capsys):
    summary = run(emitting([("two\nlines", 9), ("room 5\nleft", 1)]), "text")
    print_summary(Request("job", (), "out"), summary, 1, False)
    out, err = capsys.readouterr()
    assert out.splitlines()[1:] == [r"9  two\nlines"]
    assert "the top list is wrong if keys have line breaks; --format csv" in err


def test_value_that_is_no_count_is_not_taken_for_a_key():
    run(emitting([("a", "many"), ("b", 1)]), "text", reducers=1)
    with pytest.raises(JobFailed, match="mr-out-0: line 1 ends in 'many'"):
        top_k("out", 1)


@pytest.mark.parametrize("job", ["wordcount", "sort", "grep"])
def test_built_in_jobs_give_no_warning_and_copies_are_not_read(job):
    Path("in.txt").write_text("a 1\nb 2\nb 2\n")
    run(job, "text", options=(("pattern", "."),) * (job == "grep"))
    Path("out/mr-out-0.copy").write_text("c 3\n")
    assert top_k("out", 1, pytest.fail)[0][1] == 2
