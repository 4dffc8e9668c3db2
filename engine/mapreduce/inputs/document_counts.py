"""Counts a job's documents by kind (such as PDF) and outcome (such as skipped). Workers report the
counts as `InputNote`s."""

from __future__ import annotations

from engine.mapreduce.document_names import NAMING_KINDS, PARTLY_READ, REPLACED, UNREADABLE
from engine.mapreduce.messages import InputNote
from engine.static_typing import Iterable

DOCUMENTS = "documents"
"""Kind of the `InputNote`s that count documents. Their `path` holds the kind of document and the
outcome, as in "PDF read"."""
READ, STRIPPED, SKIPPED, EMPTY = OUTCOMES = "read", "stripped", "skipped", "empty"
"""The outcomes by which documents are counted. Each document is read, skipped or empty. One that is
read also counts as stripped if `--strip-gutenberg` has found a licence in it."""
PLAIN, BINARY_FILE, OTHER = "text", "binary", "other"
"""The kinds under which documents are counted if no text is extracted from them: plain text, binary
files, and unreadable files of other kinds."""
_SHOWN_MAX = 3
_WARNINGS = {
    UNREADABLE: "left out {} that cannot be read",
    PARTLY_READ: "read only a part of {}",
    REPLACED: "replaced invalid bytes in {}",
}


def count_note(kind: str, outcome: str, amount: int = 1) -> InputNote:
    """Return an `InputNote` that adds `amount` to the count of documents with this kind and
    outcome."""
    return InputNote(DOCUMENTS, f"{kind} {outcome}", amount)


def unreadable_notes(path: str, reason: str, kind: str = OTHER) -> tuple[InputNote, InputNote]:
    """Return two `InputNote`s for a file that cannot be read: one counts it as skipped, and the
    other names it with the reason."""
    return count_note(kind, SKIPPED), InputNote(UNREADABLE, path, 1, detail=reason)


def document_counts(notes: Iterable[InputNote]) -> dict[str, dict[str, int]]:
    """Add up the counts of documents in some `InputNote`s, and return {kind of document: {outcome:
    number}}. The kinds are sorted, and each has a number for every one of the `OUTCOMES`."""
    counts: dict[str, dict[str, int]] = {}
    for note in notes:
        if note.kind == DOCUMENTS and note.amount:
            kind, _, outcome = note.path.rpartition(" ")
            counts.setdefault(kind, dict.fromkeys(OUTCOMES, 0))[outcome] += note.amount
    return dict(sorted(counts.items()))


def named_documents(notes: Iterable[InputNote]) -> list[dict[str, str]]:
    """Return the name, problem and reason of each document that was left out, wholly or in part.
    This is the sorted list that `--json` prints."""
    rows = {(one.path, one.kind): one.detail for one in notes if one.kind in NAMING_KINDS}
    named = sorted(key for key in rows if key[0])
    return [{"name": name, "problem": kind, "reason": rows[name, kind]} for name, kind in named]


def skip_warnings(notes: Iterable[InputNote]) -> list[str]:
    """Return warnings about what `--skip-unreadable` and `--replace-invalid` have left out.
    Each warning gives their number, and names the first few."""
    notes, warnings = list(notes), []
    for kind, text in _WARNINGS.items():
        named = {note.path: note.detail for note in notes if note.kind == kind and note.path}
        unnamed = sum(note.amount for note in notes if note.kind == kind and not note.path)
        if total := len(named) + unnamed:
            first = [f"{path} ({named[path]})" for path in sorted(named)[:_SHOWN_MAX]]
            more = f" and {total - len(first):,} more" if total > len(first) else ""
            if len(named) > len(first):
                more += "; --json names " + ("all" if len(named) == total else f"{len(named):,}")
            subject = text.format(f"{total:,} documents" if total > 1 else f"{total} document")
            warnings.append(f"{subject}: {', '.join(first)}{more}.")
    return warnings
