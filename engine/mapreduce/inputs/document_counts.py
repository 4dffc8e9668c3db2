"""Numbers of documents by their kind and outcome, which travel as notes."""

from __future__ import annotations

from engine.mapreduce.messages import InputNote
from engine.static_typing import Iterable

DOCUMENTS = "documents"
"""Kind of the notes that count. Their `path` is a kind of document and an outcome."""
UNREADABLE, PARTLY_READ, NO_TEXT = "unreadable", "partly read", "no text"
"""Kinds of the notes that name a document that was left out; `detail` is the reason."""
DOUBTFUL = "doubtful"
"""Kind of the notes that name a document whose text may be wrong; `detail` is the reason."""
READ, STRIPPED, SKIPPED, EMPTY = OUTCOMES = "read", "stripped", "skipped", "empty"
"""A document is read, skipped or empty. One that is read may also be stripped of its licence."""
PLAIN, BINARY_FILE, OTHER = "text", "binary", "other"
"""Kinds of documents beside those of `extraction.kinds`."""
_NAMED_MAX = 3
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
    """Return the notes that count and name a file that `--skip-unreadable` leaves out."""
    return count_note(kind, SKIPPED), InputNote(UNREADABLE, path, 1, detail=reason)


def document_counts(notes: Iterable[InputNote]) -> dict[str, dict[str, int]]:
    """Return {kind of document: {outcome: number}}, sorted, and with all `OUTCOMES`."""
    counts: dict[str, dict[str, int]] = {}
    for note in notes:
        if note.kind == DOCUMENTS and note.amount:
            kind, _, outcome = note.path.rpartition(" ")
            counts.setdefault(kind, dict.fromkeys(OUTCOMES, 0))[outcome] += note.amount
    return dict(sorted(counts.items()))


def skip_warnings(notes: Iterable[InputNote]) -> list[str]:
    """Return the warnings that name the first documents that were left out or are doubtful."""
    notes, warnings = list(notes), []
    for kind, text in _WARNINGS.items():
        named = {note.path: note.detail for note in notes if note.kind == kind and note.path}
        total = len(named) + sum(n.amount for n in notes if n.kind == kind and not n.path)
        if total:
            first = [f"{path} ({named[path]})" for path in sorted(named)[:_NAMED_MAX]]
            more = f" and {total - len(first):,} more" if total > len(first) else ""
            subject = text.format(f"{total:,} document{'s' * (total > 1)}")
            warnings.append(f"{subject}: {', '.join(first)}{more}.")
    return warnings
