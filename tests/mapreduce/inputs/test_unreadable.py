"""Documents are counted once, and `--skip-unreadable` leaves out and names what cannot be read."""

import gzip
import io
import os
import random
import tarfile
import zipfile
from pathlib import Path

import pytest
from mapreduce.input_jobs import collected, entry_of, request

from engine.errors import UsageError
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.document_counts import document_counts
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import Selection
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.inputs.splits import Splits
from engine.mapreduce.inputs.task_input import TaskInput
from engine.mapreduce.messages import Map

SKIPPING = {"input-skip-unreadable": "yes"}
FILES = {
    "a.txt": b"first\n",
    "b.pdf": b"%PDF-1.4\n",
    "c.gz": gzip.compress(b"lost\n")[:-4],
    "d.zip": b"PK\x03\x04 and no more",
    "e.txt": b"",
    "z.txt": b"last\n",
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(form, files):
    """Write files as a folder or an archive with the name `in`."""
    if form == "folder":
        os.mkdir("in")
        for name, data in files.items():
            Path("in", name).write_bytes(data)
    elif form == "zip":
        with zipfile.ZipFile("in", "w") as archive:
            for name, data in files.items():
                archive.writestr(name, data)
    else:
        with tarfile.open("in", "w") as archive:
            for name, data in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))


def counts(read=0, skipped=0, empty=0):
    return {"read": read, "stripped": 0, "skipped": skipped, "empty": empty}


@pytest.mark.parametrize("form", ["folder", "zip", "tar"])
def test_unreadable_files_are_counted_and_named(form):
    write(form, FILES)
    summary = run(request("in", records="lines", **SKIPPING))
    assert [line for _, line in collected()] == ["first", "last"]
    expected = {"PDF": counts(skipped=1), "other": counts(skipped=2), "text": counts(2, empty=1)}
    assert summary.notes["documents"] == expected
    (warning,) = summary.warnings
    assert warning.replace(f"{os.getcwd()}/in/", "") == (
        "left out 3 documents that cannot be read: b.pdf (a PDF document), c.gz (damaged), "
        "d.zip (damaged)."
    )


def test_file_that_is_damaged_after_its_beginning_is_named_as_partly_read():
    text = random.Random(1).randbytes(1 << 20).hex("\n", 40).encode()
    write("folder", {"a.gz": gzip.compress(text, 1)[:-1000]})
    summary = run(request("in", records="lines", **SKIPPING))
    assert 0 < summary.bytes < len(text)
    assert summary.notes["documents"] == {"text": counts(1)}
    assert summary.warnings[0].startswith("read only a part of 1 document")


def test_file_without_permission_is_left_out():
    def refuse():
        raise PermissionError

    write("folder", FILES)
    notes = []
    reading = Reading("lines", selection=Selection(skips_unreadable=True), note=notes.append)
    assert not list(DocumentReader(reading).read(entry_of("in/a.txt"), "", refuse, 100))
    assert document_counts(notes) == {"other": counts(skipped=1)}
    assert notes[-1].detail == "no permission"


def test_refusal_names_the_options_of_the_job():
    Path("a.pdf").write_bytes(FILES["b.pdf"])
    ending = ", or leave it out with --exclude or --skip-unreadable."
    with pytest.raises(UsageError, match=f"its text with --extract or `engine count`{ending}"):
        run(Request("wordcount", ("a.pdf",), "out"))
    with pytest.raises(UsageError, match=f'its text with records = "documents"{ending}'):
        run(request("a.pdf", records="lines"))


@pytest.mark.parametrize("form", ["zip", "tar"])
@pytest.mark.parametrize("way", ["shared", "buffer lost", "decoded again"])
def test_notes_of_a_stream_count_once(form, way):
    kinds = {"pdf": FILES["b.pdf"], "txt": b"word\n" * 600, "empty": b""}
    write(form, {f"{n}.{suffix}": data for n in range(100) for suffix, data in kinds.items()})
    notes = []
    reading = Reading("lines", selection=Selection(skips_unreadable=True), note=notes.append)
    decoder, reader = (TaskInput(DocumentReader(reading), "") for _ in "12")
    splits = Splits(find_inputs(["in"]), 64 << 10, 8, reader.documents.cut)
    for number, fields in enumerate(splits):
        place = dict(zip(("path", "start", "end", "identity"), fields, strict=False))
        task = Map(attempt=1, task=number, skip=(), **place, chunk_bytes=fields[-1])
        if way == "decoded again":
            reader.close()
        else:
            decoder.share(task, path := f"chunk-{number}")
            if way == "buffer lost":
                os.truncate(path, os.path.getsize(path) - 1)
            task = task._replace(buffer_path=path)
        list(reader.blocks(task, 0))
        if reader.is_last:
            break
    assert number > 2
    assert document_counts(notes) == {"PDF": counts(skipped=100), "text": counts(100, empty=100)}
