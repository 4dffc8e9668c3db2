"""Turns the `InputNote`s that workers report about a job's inputs into errors."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from engine.errors import JobFailed
from engine.mapreduce.inputs.input_files import NOT_SELECTED
from engine.mapreduce.messages import InputNote

FIELD_FOUND, GROUP_FOUND = "field found", "group found"
"""Kinds of `InputNote` that count the records which have a field of `--field` or of `--by`. Their
`path` is the field's name."""
FIELD_ABSENT = "field absent"
"""Kind of the `InputNote` which says that no record of a block has a field of `--field` or `--by`,
and describes one of these records.

Its `path` is `FIELD_FOUND` or `GROUP_FOUND`, a space, and the field's name. Its `subject` is the
document.
"""
BATCH_FIELD = "batch field"
"""Kind of the `InputNote` that counts the blocks of JSON records which have one column of
`batch_columns`. Its `path` is the column's name."""


def check_inputs(notes: Iterable[InputNote]) -> None:
    """Raise JobFailed if the `InputNote`s of all map tasks show that the job's result is
    meaningless, for example because no record has the field of `--by`."""
    by_kind = _by_kind(notes)
    if by_kind[NOT_SELECTED]:
        (note,), others = _documents(by_kind[NOT_SELECTED], 1)
        if 1 + others >= int(note.subject):
            raise JobFailed(note.detail)
    for kind, what, flag in ((FIELD_FOUND, "text", "--field"), (GROUP_FOUND, "a value", "--by")):
        for name, count in by_kind[kind].items():
            if not count.amount and (seen := by_kind[FIELD_ABSENT].get(f"{kind} {name}")):
                can_go_on = kind == FIELD_FOUND and len(by_kind[kind]) == 1
                raise JobFailed(
                    f"No record has {what} in the field {name!r}: the record at {seen.detail} of "
                    f"{seen.subject} has {seen.names}; correct {flag}"
                    f"{', or accept an empty result with --skip-unreadable' if can_go_on else ''}."
                )
    for name, count in by_kind[BATCH_FIELD].items():
        if name and not count.amount:
            raise JobFailed(
                f"No JSON record has the field {name!r}; correct batch_columns, or accept a column "
                "of nulls with --skip-unreadable."
            )


def _by_kind(notes: Iterable[InputNote]) -> dict[str, dict[str, InputNote]]:
    """Merge the `InputNote`s that have the same kind and path, adding up their amounts. Return
    {kind: {path: merged note}}."""
    by_kind: dict[str, dict[str, InputNote]] = defaultdict(dict)
    for note in notes:
        by_kind[note.kind][note.path] = add_notes(by_kind[note.kind].get(note.path), note)
    return by_kind


def add_notes(first: InputNote | None, note: InputNote) -> InputNote:
    """Merge two `InputNote`s of one kind about one document: return `first` with the amount of
    `note` added, or `note` itself if `first` is None."""
    return note if first is None else first._replace(amount=first.amount + note.amount)


def _documents(notes: dict[str, InputNote], limit: int) -> tuple[list[InputNote], int]:
    """Choose the documents that a message names. Return at most `limit` of the `notes` that have a
    document's path, and the number of further documents with the same problem."""
    named = [note for note in notes.values() if note.path]
    unnamed = notes[""].amount if "" in notes else 0
    return named[:limit], len(named[limit:]) + unnamed
