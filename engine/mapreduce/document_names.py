"""The kinds of notes that name documents for the summary of a job, and the limit of their names."""

from __future__ import annotations

from engine.mapreduce.messages import InputNote
from engine.static_typing import Iterable

UNREADABLE, PARTLY_READ, NO_TEXT = "unreadable", "partly read", "no text"
"""Kinds of the notes that name a document that was left out; `detail` is the reason."""
DOUBTFUL = "doubtful"
"""Kind of the notes that name a document whose text may be wrong; `detail` is the reason."""
NAMING_KINDS = (UNREADABLE, PARTLY_READ, NO_TEXT, DOUBTFUL)
NAMES_MAX = 10_000
"""Documents that a job names for each of `NAMING_KINDS`; further ones are only counted."""


def limit_names(notes: Iterable[InputNote], named: dict[str, int]) -> tuple[InputNote, ...]:
    """Return the notes, with only the number of the documents that are beyond `NAMES_MAX`.

    `named` has the number of names so far for each kind of note, and is updated.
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
