"""Numbers of documents by their kind and outcome, which travel as notes."""

from __future__ import annotations

from engine.mapreduce.document_names import DOUBTFUL, NO_TEXT, PARTLY_READ, UNREADABLE
from engine.mapreduce.messages import InputNote
from engine.static_typing import Iterable

DOCUMENTS = "documents"
"""Kind of the notes that count. Their `path` is a kind of document and an outcome."""
READ, STRIPPED, SKIPPED, EMPTY = OUTCOMES = "read", "stripped", "skipped", "empty"
"""A document is read, skipped or empty. One that is read may also be stripped of its licence."""
PLAIN, BINARY_FILE, OTHER = "text", "binary", "other"
"""Kinds of documents beside those of `extraction.kinds`."""
REFUSED = "refused"
"""Kind of a note without a path, which counts the documents that were left out without
`--skip-unreadable`. Its `detail` is the error of the first one."""
_SHOWN_MAX = 3
_WARNINGS = {
    UNREADABLE: "left out {} that cannot be read",
    PARTLY_READ: "read only the beginning of {}, and left out the rest",
    NO_TEXT: "left out {} without text",
    DOUBTFUL: "the text of {} may be wrong or incomplete",
}


def count_note(kind: str, outcome: str, amount: int = 1) -> InputNote:
    """Return the note that counts documents."""
    return InputNote(DOCUMENTS, f"{kind} {outcome}", amount)


def unreadable_notes(path: str, reason: str, kind: str = OTHER) -> tuple[InputNote, InputNote]:
    """Return the notes that count and name a file that cannot be read."""
    return count_note(kind, SKIPPED), InputNote(UNREADABLE, path, 1, detail=reason)


def document_counts(notes: Iterable[InputNote]) -> dict[str, dict[str, int]]:
    """Return {kind of document: {outcome: number}}, sorted, and with all `OUTCOMES`."""
    counts: dict[str, dict[str, int]] = {}
    for note in notes:
        if note.kind == DOCUMENTS and note.amount:
            kind, _, outcome = note.path.rpartition(" ")
            counts.setdefault(kind, dict.fromkeys(OUTCOMES, 0))[outcome] += note.amount
    return dict(sorted(counts.items()))


def named_documents(notes: Iterable[InputNote]) -> list[dict[str, str]]:
    """Return the documents that were left out or are doubtful, sorted, as `--json` has them."""
    rows = {(one.path, one.kind, one.detail) for one in notes if one.kind in _WARNINGS and one.path}
    return [{"name": name, "problem": kind, "reason": why} for name, kind, why in sorted(rows)]


def skip_warnings(notes: Iterable[InputNote]) -> list[str]:
    """Return the warnings that name the first documents that were left out or are doubtful."""
    notes, warnings = list(notes), []
    for kind, text in _WARNINGS.items():
        named = {note.path: note.detail for note in notes if note.kind == kind and note.path}
        if total := sum(note.amount for note in notes if note.kind == kind):
            first = [f"{path} ({named[path]})" for path in sorted(named)[:_SHOWN_MAX]]
            more = f" and {total - len(first):,} more" if total > len(first) else ""
            if len(named) > len(first):
                more += "; --json names " + ("all" if len(named) == total else f"{len(named):,}")
            subject = text.format(f"{total:,} document{'s' * (total > 1)}")
            warnings.append(f"{subject}: {', '.join(first)}{more}.")
    return warnings
