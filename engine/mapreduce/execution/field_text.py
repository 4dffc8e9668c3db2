"""Extracts the text of `--field` from the records of a block: as one buffer for the kernels, or as
one string per record for `map`."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from functools import partial
from itertools import compress, pairwise
from operator import ne
from typing import cast

from engine.kernels.fields import field_strings
from engine.mapreduce.execution.input_report import InputReport
from engine.mapreduce.inputs.blocks import Block, OnUnreadable, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.document_counts import (
    DOCUMENTS,
    EMPTY,
    READ,
    SKIPPED,
    STRIPPED,
    count_note,
)
from engine.mapreduce.inputs.input_warnings import (
    FIELD_ABSENT,
    FIELD_FOUND,
    GROUP_FOUND,
    GROUP_LIST,
    NO_FIELD,
    NO_GROUP,
)
from engine.mapreduce.inputs.records.field_reader import (
    BLANK_LINE,
    Extracted,
    FieldReader,
    field_names,
    join_columns,
    pack,
)
from engine.mapreduce.inputs.records.record_formats import FORMATS
from engine.mapreduce.job import Job
from engine.mapreduce.messages import InputNote

MISSING_COUNTER = "records without the field"


def field_values(
    job: Job, reader: RecordReader, block: Block, report: InputReport, on_unreadable: OnUnreadable
) -> list[str | None]:
    """Return the text of `--field` in each record of a block, or None where a record lacks the
    field.

    For a record that cannot be parsed, `on_unreadable` is called, and the list has the record's raw
    text.
    """
    extracted, unreadable = _extract(job, reader, block, report, BLANK_LINE)
    texts = field_strings(extracted, BLANK_LINE)
    for index, (record, reason) in unreadable.items():
        texts[index] = record
        on_unreadable(index, reason)
    return texts


def field_text(
    job: Job, reader: RecordReader, block: Block, report: InputReport, separator: bytes
) -> tuple[bytes, int]:
    """Return the texts of the field, each followed by `separator`, and the number of records.

    Raises AttemptFailed for an unreadable record that cannot be skipped.
    """
    text, ends, _, _ = _extract_readable(job, reader, block, report, separator)
    return text, len(ends)


def field_documents(
    job: Job, reader: RecordReader, block: Block, report: InputReport
) -> tuple[bytes, Sequence[int], list[str] | None]:
    """Extract `--field` from a block, for a count in which each record is a document.

    Returns three things for the records that have the field: their texts in one buffer, each
    followed by a blank line; the offset at which each ends; and the value of the field of `--by` in
    each, with "" where it is missing. The third is None unless `--by` names a field.

    Raises AttemptFailed for an unreadable record that cannot be skipped.
    """
    text, ends, missing, _ = _extract_readable(job, reader, block, report, BLANK_LINE)
    has_text = list(map(ne, ends, [0, *ends])) if missing else None
    if has_text:
        ends = memoryview(array("Q", compress(ends, has_text)))
    if not (name := reader.reading.group_field):
        return text, ends, None
    if not ends:
        return text, ends, []
    read = partial(cast(FieldReader, reader).read_fields, block, [name], BLANK_LINE, _ignore)
    (column,) = read(True)
    # The values of a list are joined by commas in a label, but not in a text.
    commas = 0 if report.has_note(GROUP_LIST) else column[0].count(b", ")
    if commas and commas != read(False)[0][0].count(b", "):
        report.note(InputNote(GROUP_LIST, block.document.path, 1))
    values = field_strings(column, BLANK_LINE)
    values = list(compress(values, has_text)) if has_text else values
    lacking = values.count(None) if column[2] else 0
    first = has_text.index(True) if has_text else 0
    _note_found(report, GROUP_FOUND, name, len(values) - lacking, block, first)
    if lacking:
        report.note(InputNote(NO_GROUP, block.document.path, lacking, name))
        values = [value or "" for value in values]
    return text, ends, cast(list[str], values)


def _extract_readable(
    job: Job, reader: RecordReader, block: Block, report: InputReport, separator: bytes
) -> Extracted:
    extracted, unreadable = _extract(job, reader, block, report, separator)
    for index, (record, reason) in unreadable.items():
        report.unreadable(block, index, record, reason)
    report.check_field(block, extracted[0])
    return extracted


def _extract(
    job: Job, reader: RecordReader, block: Block, report: InputReport, separator: bytes
) -> tuple[Extracted, dict[int, tuple[str, str]]]:
    """Extract `--field` from all records of a block, and add notes about missing fields to
    `report`.

    Returns the texts, and a dict with (raw record, reason) by the index of each record that cannot
    be parsed.
    """
    names = field_names(reader.reading.field)
    reasons: dict[int, str] = {}
    if FORMATS[block.document.format].has_fields:
        fields = cast(FieldReader, reader)
        kind = fields.record_kind
        columns = fields.read_fields(block, names, separator, reasons.__setitem__)
    else:
        nothing = pack([None] * len(reader.records(block, _ignore)), separator)
        kind, columns = "line", [nothing] * len(names)
    _, ends, missing, empty = extracted = join_columns(columns, separator)
    if len(ends) > len(reasons):
        first = next(index for index in range(len(ends)) if index not in reasons)
        for name, column in zip(names, columns, strict=True):
            _note_found(report, FIELD_FOUND, name, len(ends) - column[2], block, first)
    if missing > len(reasons):
        job.increment(MISSING_COUNTER, missing - len(reasons))
        _note_missing(reader, block, report, ends, missing - len(reasons), reasons)
    for outcome, count in ((READ, len(ends) - missing - empty), (SKIPPED, missing), (EMPTY, empty)):
        if count:
            report.note(count_note(kind, outcome, count))
    if reader.reading.strip_gutenberg:
        extracted = _strip(extracted, separator, kind, block.document.path, report)
    records = reader.records(block, _ignore) if reasons else []
    return extracted, {index: (records[index], reason) for index, reason in reasons.items()}


def _note_found(
    report: InputReport, kind: str, name: str, count: int, block: Block, first: int
) -> None:
    """Add to `report` that `count` records of a block have the field `name`.

    If `count` is 0, also add which fields the record at index `first` has instead, for the error
    message in case no record of the job has the field.
    """
    report.note(InputNote(kind, name, count))
    key = f"{block.document.format} {kind} {name}"
    if not count and not report.has_note(FIELD_ABSENT, key):
        detail = report.describe_fields(block, first, [name])
        report.note(InputNote(FIELD_ABSENT, key, 0, block.document.path, *detail))


def _note_missing(
    reader: RecordReader,
    block: Block,
    report: InputReport,
    ends: Sequence[int],
    count: int,
    unreadable: dict[int, str],
) -> None:
    note = InputNote(NO_FIELD, block.document.path, count, reader.reading.field)
    if not report.has_note(NO_FIELD):  # the warning describes only the first
        spans = enumerate(pairwise([0, *ends]))
        first = next(n for n, (start, end) in spans if start == end and n not in unreadable)
        place, found = report.describe_fields(block, first, field_names(reader.reading.field))
        has_fields = FORMATS[block.document.format].has_fields
        note = note._replace(detail=place, names=found if has_fields else "")
    report.note(note)


def _strip(
    extracted: Extracted, separator: bytes, kind: str, path: str, report: InputReport
) -> Extracted:
    """Return the texts without Project Gutenberg's licence."""
    from engine.mapreduce.inputs.gutenberg import may_have_marker, strip_licence, unmarked_note

    def note(note: InputNote) -> None:
        report.note(count_note(kind, STRIPPED) if note.kind == DOCUMENTS else note)

    text, ends, missing, empty = extracted
    if not may_have_marker(text):
        report.note(unmarked_note(path))
        return extracted
    values = (
        b"".join(strip_licence(Source(text[start : end - len(separator)]), path, note))
        if start < end
        else None
        for start, end in pairwise([0, *ends])
    )
    return (*pack(values, separator)[:2], missing, empty)


def _ignore(index: int, reason: str) -> None:
    """Do nothing. This is the callback for unreadable records when a block is read again, after
    they have been reported."""
