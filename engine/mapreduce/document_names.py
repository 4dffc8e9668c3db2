"""Kinds of the notes that name the documents which a job has left out, and a limit on the number
of such names."""

from __future__ import annotations

from engine.mapreduce.messages import InputNote
from engine.static_typing import Iterable

UNREADABLE, PARTLY_READ, NO_TEXT = "unreadable", "partly read", "no text"
"""Kinds of `InputNote` for a document that was left out, wholly or in part. The note's `detail` is
the reason."""
REPLACED = "invalid bytes"
"""Kind of `InputNote` for a document in which `--replace-invalid` has replaced bytes."""
NAMING_KINDS = (UNREADABLE, PARTLY_READ, NO_TEXT, REPLACED)
NAMES_MAX = 10_000
"""Number of documents that a job's summary names for each kind of problem, such as "unreadable".
Further ones are only counted."""


def limit_names(notes: Iterable[InputNote], named: dict[str, int]) -> tuple[InputNote, ...]:
    """Return the notes, in which documents beyond the limit `NAMES_MAX` are counted but not named.

    `named` holds how many documents of each kind have been named so far, and is updated.
    """
    kept, unnamed = [], dict[str, int]()
    for note in notes:
        if note.kind in NAMING_KINDS and note.path:
            if named.get(note.kind, 0) >= NAMES_MAX:
                unnamed[note.kind] = unnamed.get(note.kind, 0) + note.amount
                continue
            named[note.kind] = named.get(note.kind, 0) + 1
        kept.append(note)
    return (*kept, *(InputNote(kind, "", amount) for kind, amount in unnamed.items()))
