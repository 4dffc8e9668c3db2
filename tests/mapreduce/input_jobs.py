"""Jobs that show which records they get, and functions to run them, for the tests of inputs."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

import pytest

from engine.mapreduce import Job, runners
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.blocks import Block, reading_of
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile, file_identity
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.outputs.pair_files import decode_pairs


class Collect(Job):
    """Yields (document, record) for all records, in the order of the input."""

    options: ClassVar = {"records": "auto", "record_bytes": 0, "csv_delimiter": ""}
    output_format = "pairs"

    def __init__(self, **settings):
        super().__init__(**settings)
        vars(self).update(self.settings)

    def map(self, document, record):
        yield "", (document, record)

    def reduce(self, key, values):
        yield from values


class Rows(Job):
    records = "csv"

    def map(self, document, row):
        yield "", row

    def reduce(self, key, rows):
        return ((key, row) for row in rows)


def request(*inputs, skip_bad=0, resume=False, encoding="", **options) -> Request:
    """Return the request to run `Collect` in this process, with `out` in the working directory."""
    return Request(
        "input_jobs:Collect",
        tuple(map(str, inputs)),
        "out",
        on="inline",
        reducers=1,
        job=Collect,
        force=not resume,
        resume=resume,
        skip_bad=skip_bad,
        encoding=encoding,
        options=tuple((name, str(value)) for name, value in options.items()),
    )


def collected() -> list:
    """Return the pairs that `Collect` has written."""
    path = Path("out/mr-out-0.pairs")
    return decode_pairs((path if path.exists() else Path("out/mr-out-0")).read_bytes())


def records(*inputs, **options) -> list:
    """Return the records that a job gets from the inputs."""
    run(request(*inputs, **options))
    return [record for _, record in collected()]


class Killed(BaseException):
    """Ends a job where a test pretends that its process is killed."""


def leave_killed_job(job_request: Request) -> None:
    """Leave the files of a job that was killed when its plan was in the journal."""

    def die(*_, **__):
        raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runners, "_run_scheduler", die)
        run_until_killed(job_request)
    assert Path(job_request.out, ".job", "journal").exists()


def run_until_killed(job_request: Request) -> None:
    """Run a job that raises `Killed`, without its cleanup."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runners, "remove_tree", lambda path: None)
        patch.setattr(OutputDirectory, "release", lambda self, keep=False: self._unlock())
        with pytest.raises(Killed):
            run(job_request)


def reader_of(job: Job, encoding: str = "") -> DocumentReader:
    """Return the reader with which workers read the inputs of a job."""
    return DocumentReader(reading_of(job, encoding))


def entry_of(path) -> InputFile:
    return InputFile(str(path), file_identity(str(path)))


def range_blocks(job: Job, path, start: int, end: int) -> list[Block]:
    """Return the blocks of a range of a plain file."""
    return list(reader_of(job).read_range(entry_of(path), "", start, end, 1 << 30))


def records_in(job: Job, blocks, on_unreadable=lambda index, reason: None) -> list:
    """Return the records of blocks."""
    reader = reader_of(job).reader
    return [one for b in blocks for one in reader(b.document.format).records(b, on_unreadable)]


def offset_of(job: Job, block: Block, index: int) -> int:
    """Return the byte of its document at which a record of a block begins."""
    return block.offset + reader_of(job).reader(block.document.format).position(block, index)
