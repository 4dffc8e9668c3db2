"""Extracts the text of `--field` from the records of a block: as one buffer for the kernels, or as
one string per record for `map`."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import compress, pairwise
from operator import ne
from typing import cast

from engine.errors import JobFailed
from engine.kernels.fields import field_strings
from engine.mapreduce.execution.input_report import InputReport
from engine.mapreduce.inputs.blocks import Block, OnUnreadable, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.document_counts import (
    EMPTY,
    READ,
    SKIPPED,
    STRIPPED,
    count_note,
    unreadable_notes,
)
from engine.mapreduce.inputs.file_types import FLAGS_THAT_LEAVE_OUT, UnreadableFile
from engine.mapreduce.inputs.input_warnings import FIELD_ABSENT, FIELD_FOUND, GROUP_FOUND
from engine.mapreduce.inputs.records.field_reader import (
    BLANK_LINE,
    Extracted,
    FieldReader,
    field_names,
    join_columns,
    pack,
)
from engine.mapreduce.inputs.records.json_documents import record_of_part
from engine.mapreduce.inputs.records.record_formats import FORMATS
from engine.mapreduce.job import Job
from engine.mapreduce.messages import InputNote
from engine.terminal import quote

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
    indexes: Sequence[int] = range(len(ends))
    if missing:
        indexes = list(compress(indexes, map(ne, ends, [0, *ends])))
        ends = memoryview(array("Q", map(ends.__getitem__, indexes)))
    if not reader.reading.group_field:
        return text, ends, None
    return text, ends, _groups(cast(FieldReader, reader), block, report, indexes) if ends else []


def _groups(
    reader: FieldReader, block: Block, report: InputReport, indexes: Sequence[int]
) -> list[str]:
    """Return the value of the field of `--by` in the records at `indexes`, with "" where it is
    missing. Raises JobFailed if a record has no single value."""
    name, reasons = reader.reading.group_field, dict[int, str]()
    (column,) = reader.read_fields(block, [name], BLANK_LINE, reasons.__setitem__, True)
    values = field_strings(column, BLANK_LINE)
    # The values of a list are joined by commas in a label, but not in a text.
    if b", " in column[0] and not name.endswith("[]"):
        (plain,) = reader.read_fields(block, [name], BLANK_LINE, _ignore)
        if plain[0] != column[0]:
            differing = map(ne, values, field_strings(plain, BLANK_LINE))
            reasons |= dict.fromkeys(
                compress(range(len(values)), differing),
                "it has several values; choose one by its index in the list, as in tags.0, or "
                f"let them name the group together with `--by {quote(name + '[]')}`",
            )
    if reasons and (bad := reasons.keys() & indexes):
        place = report.describe_fields(block, min(bad), [name])[0]
        raise JobFailed(
            f"--by {name} cannot group the record at {place} of {block.document.path}: "
            f"{reasons[min(bad)]}."
        )
    if len(indexes) < len(values):
        values = [values[index] for index in indexes]
    lacking = values.count(None) if column[2] else 0
    _note_found(report, GROUP_FOUND, name, len(values) - lacking, block, indexes[0])
    return [value or "" for value in values] if lacking else cast(list[str], values)


def _extract_readable(
    job: Job, reader: RecordReader, block: Block, report: InputReport, separator: bytes
) -> Extracted:
    extracted, unreadable = _extract(job, reader, block, report, separator)
    for index, (record, reason) in unreadable.items():
        report.unreadable(block, index, record, reason)
    return extracted


def _extract(
    job: Job, reader: RecordReader, block: Block, report: InputReport, separator: bytes
) -> tuple[Extracted, dict[int, tuple[str, str]]]:
    """Extract `--field` from all records of a block, and count them in `report`.

    Returns the texts, and a dict with (raw record, reason) by the index of each record that cannot
    be parsed.
    """
    reading, document = reader.reading, block.document
    if not FORMATS[document.format].has_fields:
        _refuse_plain_text(reader, block, report)
        return pack((), separator), {}
    names, fields = field_names(reading.field), cast(FieldReader, reader)
    reasons: dict[int, str] = {}
    columns = fields.read_fields(block, names, separator, reasons.__setitem__)
    _, ends, missing, empty = extracted = join_columns(columns, separator)
    report.check_field(block, extracted[0])
    # A single field may rightly have no values, such as "error" in the log of a good day. That is
    # no mistake if a schema has the field, or the user has asked to go on.
    is_confirmed = document.format == "parquet" or reading.selection.skips_unreadable
    if len(ends) > len(reasons) and (len(names) > 1 or not is_confirmed):
        first = next(index for index in range(len(ends)) if index not in reasons)
        for name, column in zip(names, columns, strict=True):
            _note_found(report, FIELD_FOUND, name, len(ends) - column[2], block, first)
    outcomes = {READ: len(ends) - missing - empty, SKIPPED: missing, EMPTY: empty}
    if (start := record_of_part(block)) is not None:
        if reasons:
            raise JobFailed(
                f"{document.path}: the record at byte {start} cannot be read, and is too large to "
                f"be skipped: {reasons[0]}."
            )
        outcomes = {READ: int(block.offset == start)}
    elif missing > len(reasons):
        job.increment(MISSING_COUNTER, missing - len(reasons))
    for outcome, count in outcomes.items():
        if count:
            report.note(count_note(fields.record_kind, outcome, count))
    if reading.strip_gutenberg:
        extracted = _strip(extracted, separator, fields.record_kind, report)
    if not reasons:
        return extracted, {}
    records = reader.records(block, _ignore)
    return extracted, {index: (records[index], reason) for index, reason in reasons.items()}


def _refuse_plain_text(reader: RecordReader, block: Block, report: InputReport) -> None:
    """Raise UnreadableFile for a block of a document that has no fields. With `--skip-unreadable`,
    add to `report` that the document is left out instead."""
    path = block.document.path
    if not reader.reading.selection.skips_unreadable:
        raise UnreadableFile(
            f"{path} has no fields for --field, since it is not JSON, CSV or Parquet; if it is "
            f"CSV, let its name end in .csv, or else leave it out with {FLAGS_THAT_LEAVE_OUT}."
        )
    if not block.offset:
        for note in unreadable_notes(path, "no fields"):
            report.note(note)


def _note_found(
    report: InputReport, kind: str, name: str, count: int, block: Block, first: int
) -> None:
    """Add to `report` that `count` records of a block have the field `name`.

    If `count` is 0, also add which fields the record at index `first` has instead, for the error
    message in case no record of the job has the field.
    """
    report.note(InputNote(kind, name, count))
    key = f"{kind} {name}"
    if not count and not report.has_note(FIELD_ABSENT, key):
        detail = report.describe_fields(block, first, [name])
        report.note(InputNote(FIELD_ABSENT, key, 0, block.document.path, *detail))


def _strip(extracted: Extracted, separator: bytes, kind: str, report: InputReport) -> Extracted:
    """Return the texts without Project Gutenberg's licence."""
    from engine.mapreduce.inputs.gutenberg import may_have_marker, strip_licence

    def note(_: InputNote) -> None:
        report.note(count_note(kind, STRIPPED))

    text, ends, missing, empty = extracted
    if not may_have_marker(text):
        return extracted
    values = (
        b"".join(strip_licence(Source(text[start : end - len(separator)]), note=note))
        if start < end
        else None
        for start, end in pairwise([0, *ends])
    )
    return (*pack(values, separator)[:2], missing, empty)


def _ignore(index: int, reason: str) -> None:
    """Do nothing. This is the callback for unreadable records when a block is read again, after
    they have been reported."""
