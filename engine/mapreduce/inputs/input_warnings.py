"""Turns the `InputNote`s that workers report about a job's inputs into warnings and errors."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from engine.errors import JobFailed
from engine.mapreduce.inputs.document_counts import DOCUMENTS, STRIPPED
from engine.mapreduce.inputs.input_files import AFTER_END, EDITIONS, NO_BYTES, NOT_SELECTED
from engine.mapreduce.messages import InputNote

MALFORMED, NO_FIELD, NO_GROUP, JSON_PARTS = "malformed", "field", "group", "json parts"
UNMARKED, MARKER_DISTRUSTED, GROUP_LIST = "gutenberg unmarked", "gutenberg kept", "group list"
"""Kinds of `InputNote`: a book has no marker of Project Gutenberg, text outside a marker was kept,
or the field of `--by` has several values."""
MEANINGLESS = "seems"
"""Prefix of the kinds of `InputNote` for a text whose word counts probably mean little, such as raw
HTML. The warning reads "FILE seems to be `subject`, `detail`"."""
CSV_HEADER, CSV_COMMENT, CSV_MERGED = "csv header", "csv comment", "csv merged"
_DETAILED = (CSV_HEADER, CSV_COMMENT, CSV_MERGED, EDITIONS, AFTER_END, NO_BYTES)
"""The kinds of `InputNote` that carry the text of their warning in `detail`."""
_FIXED = {
    GROUP_LIST: "a record has several values in the field of --by, which together name its group; "
    "to count the items of a list apart, write each as a record",
    JSON_PARTS: "a JSON value of more than 16 MiB was read in parts, each of which counts as a "
    "document; to count its items, write them as an array, or one in each line",
    MARKER_DISTRUSTED: "a marker of Project Gutenberg would have removed more than a licence, so "
    "that text was kept; check the beginning and the end of the book",
}
"""The texts of the warnings for those kinds of `InputNote` whose warning is always the same."""
FIELD_FOUND, GROUP_FOUND = "field found", "group found"
"""Kinds of `InputNote` that count the records which have a field of `--field` or of `--by`. Their
`path` is the field's name."""
FIELD_ABSENT = "field absent"
"""Kind of the `InputNote` which says that no record of a block has a field of `--field` or `--by`,
and describes one of these records.

Its `path` holds three things, separated by spaces: the record format, `FIELD_FOUND` or
`GROUP_FOUND`, and the field's name. Its `subject` is the document.
"""
PLAIN_TEXT = "plain text"
"""What a message calls an input that has no fields and is no known kind of document. It is stored
in `names` of a `FIELD_ABSENT` note."""
CSV_FLAGS = "csv flags"
"""Kind of the `InputNote` that counts the blocks that were read with `--csv-…` flags. A total of 0
causes a warning."""
LEMMA_FOUND = "lemma found"
"""Kind of the `InputNote` that tracks whether any word was found in the list of `--lemmas`. A total
amount of 0 causes a warning."""
BATCH_FIELD = "batch field"
"""Kind of the `InputNote` that counts the non-null values of one column of `batch_columns` in JSON
input. Its `path` is the column's name."""


def input_warnings(notes: Iterable[InputNote]) -> list[str]:
    """Return the warnings about a job's inputs. `notes` has the `InputNote`s of all map tasks, in
    the order of the input."""
    by_kind = _by_kind(notes)
    warnings = []
    if absent := _absent_field(by_kind, FIELD_FOUND):
        warnings.append(f"no record has {absent}.")
    elif by_kind[NO_FIELD]:
        (note,), others = _documents(by_kind[NO_FIELD], 1)
        names = " or ".join(map(repr, dict.fromkeys(note.subject.split("\n"))))
        fields = f" (that record has {note.names})" if note.names else ""
        warnings.append(
            f"records without text in the field {names} were left out, first at {note.detail} "
            f"of {note.path}{_more_files(others, ' and in {}')}; if that is unintended, check "
            f"--field{fields}."
        )
    if by_kind[NO_GROUP]:
        (note,), others = _documents(by_kind[NO_GROUP], 1)
        warnings.append(
            f"records of {note.path}{_more_files(others, ' and of {}')} have no value in the field "
            f"{note.subject!r}, and are in the group with an empty name."
        )
    for kind in filter(by_kind.get, (*_DETAILED, *_FIXED)):
        (note,), others = _documents(by_kind[kind], 1)
        text = _FIXED.get(kind, note.detail)
        warnings.append(f"{note.path}{_more_files(others, ' (and {})')}: {text}.")
    if by_kind[UNMARKED] and not any(path.endswith(STRIPPED) for path in by_kind[DOCUMENTS]):
        (note,), others = _documents(by_kind[UNMARKED], 1)
        warnings.append(
            f"--strip-gutenberg removed nothing, since no line like '*** START OF THE PROJECT "
            f"GUTENBERG EBOOK' is in {note.path}{_more_files(others, ' or in {}')}."
        )
    if any(not note.amount for note in by_kind[CSV_FLAGS].values()):
        warnings.append(
            "no row of CSV was read with the --csv-… flags; check that they do not leave out all "
            'lines, and for records = "auto" that the files end in .csv or .tsv.'
        )
    if any(not note.amount for note in by_kind[LEMMA_FOUND].values()):
        warnings.append(
            "no word was in the list of --lemmas; check that each line has a lemma and then its "
            "forms, and add --lower if their case differs."
        )
    if empty := [name for name, note in by_kind[BATCH_FIELD].items() if name and not note.amount]:
        warnings.append(f"no JSON line has a value for {empty[0]!r}; check it in batch_columns.")
    return warnings


def check_inputs(notes: Iterable[InputNote]) -> None:
    """Raise JobFailed if the `InputNote`s of all map tasks show that the job's result
    is meaningless, for example because no record has the field of `--by`."""
    by_kind = _by_kind(notes)
    if by_kind[NOT_SELECTED]:
        (note,), others = _documents(by_kind[NOT_SELECTED], 1)
        if 1 + others >= int(note.subject):
            raise JobFailed(note.detail)
    # A single field may rightly be absent, such as "error" in the log of a good day.
    kinds = (FIELD_FOUND, GROUP_FOUND) if len(by_kind[FIELD_FOUND]) > 1 else (GROUP_FOUND,)
    for kind in kinds:
        if absent := _absent_field(by_kind, kind):
            raise JobFailed(f"No record has {absent}.")


def _absent_field(by_kind: dict[str, dict[str, InputNote]], kind: str) -> str:
    """If `--field` or `--by` names a field that no record of the job has, return the part of an
    error message that says so. Otherwise return "". `kind` selects the flag: `FIELD_FOUND` for
    `--field`, or `GROUP_FOUND` for `--by`."""
    what, flag = ("text", "--field") if kind == FIELD_FOUND else ("a value", "--by")
    for name, count in by_kind[kind].items():
        absent = by_kind[FIELD_ABSENT].items()
        described = [note for key, note in absent if key.endswith(f" {kind} {name}")]
        if described and not count.amount:
            return f"{what} in the field {name!r}: {_found_instead(described, flag)}"
    return ""


def _found_instead(notes: list[InputNote], flag: str) -> str:
    """Return the part of an error message that says what the input has instead of the field that
    `flag` names. If one of the `notes` describes a record with other fields, these are listed.
    Otherwise the message names a document that has no fields at all."""
    note = min(notes, key=lambda note: note.path.startswith("lines "))
    if not note.path.startswith("lines "):
        return f"the record at {note.detail} of {note.subject} has {note.names}; correct {flag}"
    if note.names == PLAIN_TEXT:
        advice = "if it is CSV, let its name end in .csv"
    else:
        advice = "--extract reads the text of most documents"
    return f"{note.subject} is {note.names}, which has no fields; leave out {flag} ({advice})"


def _by_kind(notes: Iterable[InputNote]) -> dict[str, dict[str, InputNote]]:
    """Merge the `InputNote`s that have the same kind and path, adding up their amounts. Return
    {kind: {path: merged note}}."""
    by_kind: dict[str, dict[str, InputNote]] = defaultdict(dict)
    for note in notes:
        by_kind[note.kind][note.path] = add_notes(by_kind[note.kind].get(note.path), note)
    return by_kind


def _more_files(count: int, frame: str) -> str:
    if not count:
        return ""
    return frame.format(f"{count:,} more files" if count > 1 else f"{count} more file")


def add_notes(first: InputNote | None, note: InputNote) -> InputNote:
    """Merge two `InputNote`s of one kind about one document: return `first` with the amount of
    `note` added, or `note` itself if `first` is None."""
    return note if first is None else first._replace(amount=first.amount + note.amount)


def _documents(notes: dict[str, InputNote], limit: int) -> tuple[list[InputNote], int]:
    """Choose the documents that a warning names. Return at most `limit` of the `notes` that have a
    document's path, and the number of further documents with the same problem."""
    named = [note for note in notes.values() if note.path]
    unnamed = notes[""].amount if "" in notes else 0
    return named[:limit], len(named[limit:]) + unnamed
