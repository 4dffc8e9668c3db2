"""Different documents get different names as the argument `document` of a job."""

import gzip
import os

import pytest
from mapreduce.corpora import write, zip_of
from support import import_or_skip

from engine.mapreduce import Job, Pipeline, Sum, run
from engine.mapreduce.apps.wordcount import WordCount


class Lines(Job):
    reduce = Sum()

    def map(self, document, line):
        yield document, 1


class Sorted(Lines):
    total_order = True


class Batches(Job):
    reduce = Sum()

    def map_batch(self, document, batch):
        yield document, len(batch)


class Words(WordCount):
    map = Lines.map


class Same(Job):
    reduce = Sum()


class Steps(Pipeline):
    steps = (Lines, Same)


@pytest.mark.parametrize("job", [Lines, Sorted, Batches, Words, Steps])
def test_files_with_one_base_name_are_named_by_their_paths(job):
    if job is Batches:
        import_or_skip("pyarrow", "parquet")
    for year in (2024, 2025):
        write(f"y/{year}/log.txt", b"x\n")
        write(f"y/{year}/old.txt.gz", gzip.compress(b"x\n"))
        write(f"y/{year}/all.zip", zip_of([("a", b"x\n"), ("b", b"x\n")]))
    write("y/only.txt", b"x\n")
    names = ("log.txt", "old.txt.gz", "all.zip/a", "all.zip/b")
    wanted = [f"y/{year}/{name}" for year in (2024, 2025) for name in names]
    assert dict(run(job, "y", reducers=2, workers=2)) == dict.fromkeys([*wanted, "only.txt"], 1)


def test_names_that_differ_in_invalid_bytes_stay_different():
    inputs = [write(os.fsdecode(name), b"x\n") for name in (b"M\xfcller", b"M\xf6ller")]
    assert dict(run(Lines, inputs, on="inline")) == {"M\\xfcller": 1, "M\\xf6ller": 1}
