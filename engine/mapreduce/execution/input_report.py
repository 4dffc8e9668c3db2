"""`InputReport`: collects the bad records and other problems that a worker has found in its inputs
since its last commit."""

from __future__ import annotations

from engine.mapreduce.document_names import NAMES_MAX, NAMING_KINDS
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_warnings import add_notes
from engine.mapreduce.inputs.records.record_formats import FORMATS, MEMORY_FORMATS, TEXT
from engine.mapreduce.messages import InputNote
from engine.static_typing import Any

SAMPLES_MAX = 5
"""Maximum number of skipped records that one report to the coordinator describes as examples."""
NOTES_MAX = 100
"""Number of documents that one report of a worker names for each kind of problem. Further ones are
only counted, except for the documents that were left out, which have higher limits."""
NAME_CHARACTERS_MAX = 2 << 20
"""Limit for the characters that one report of a worker spends on naming skipped
documents. The first `NOTES_MAX` documents of each kind do not count. The limit is needed because a
report must fit into one message."""


class InputReport:
    """Collects the skipped records and the notes about inputs for a worker's next report. It also
    describes records for error messages."""

    def __init__(self, documents: DocumentReader, skip_bad: int) -> None:
        self.skipped = 0
        self.samples: list[str] = []
        self._documents, self._skip_bad = documents, skip_bad
        self._notes: dict[str, dict[str, InputNote]] = {}
        self._last_unnamed: dict[str, str] = {}
        self._name_characters = 0

    # --- bad records ---

    @property
    def can_skip(self) -> bool:
        """Return whether `--skip-bad` allows another record."""
        return self.skipped < self._skip_bad

    def skip(self, block: Block, index: int, record: Any, reason: str) -> None:
        """Record that a bad record was skipped, so that the worker's next report counts it."""
        self.skipped += 1
        if len(self.samples) < SAMPLES_MAX:
            reader = self._documents.reader(block.document.format)
            place = reader.place(block, reader.position(block, index))
            is_in_memory = block.document.format in MEMORY_FORMATS
            name = block.document.name if is_in_memory else block.document.path
            sentence = f"{name}: record at {place}: {reason}"[:500]
            self.samples.append(f"{sentence} ({_record_text(record)})")

    def unreadable(self, block: Block, index: int, record: Any, reason: str) -> None:
        """Handle a record that cannot be parsed: skip it if `--skip-bad` allows that, and otherwise
        raise AttemptFailed. If several records have run together in it, each of them counts."""
        reader = self._documents.reader(block.document.format)
        count = reader.count_merged(record) if self.can_skip and isinstance(record, str) else 1
        if count > 1:
            reason += f", and it has the text of {count} records, each of which counts"
        if self.skipped + count > self._skip_bad:
            subject = self.describe(block, index, record)
            advice = "otherwise correct" if "--csv-" in reason else "correct"
            advice += " it, or leave out such records with --skip-bad N"
            raise AttemptFailed("user", f"{subject} cannot be read: {reason}; {advice}", index)
        self.skip(block, index, record, reason)
        self.skipped += count - 1

    def describe(self, block: Block, index: int, record: Any) -> str:
        """Describe a record for an error message: its position, its file and its first
        characters."""
        reader = self._documents.reader(block.document.format)
        position = reader.position(block, index)
        line = reader.line(block, position)
        shown = f"{f'line {line}: ' if line else ''}{_record_text(record)}"
        return f"the record at {reader.place(block, position)} of {block.document.path} ({shown})"

    def describe_rows(self, block: Block, first: int, last: int) -> str:
        """Describe a batch of records for an error message, as in "the batch from line 1 to line
        900 of a.csv"."""
        reader, places = self._documents.reader(block.document.format), []
        for position in (reader.position(block, first), reader.position(block, last)):
            line = reader.line(block, position)
            places.append(f"line {line}" if line else reader.place(block, position))
        return f"the batch from {places[0]} to {places[1]} of {block.document.path}"

    def advice(self, block: Block, record: Any, error: BaseException) -> str:
        """Return advice to append to the message for an error in `map`, if the way in which the
        record was read is a likely cause. The advice begins with "; ", and is "" if there is none.
        """
        from engine.mapreduce.execution.record_advice import record_advice

        text = record_advice(block, record, error)
        return f"; {text}" if text else ""

    # --- notes ---

    def notes(self) -> tuple[InputNote, ...]:
        """Return what this worker has noticed about its input documents:
        one `InputNote` for each kind of finding and document."""
        return tuple(note for notes in self._notes.values() for note in notes.values())

    def note(self, note: InputNote) -> None:
        """Record a finding about an input document for the worker's next
        report to the coordinator."""
        notes = self._notes.setdefault(note.kind, {})
        if note.path not in notes and len(notes) >= NOTES_MAX:
            note = self._further_note(note, len(notes))
        notes[note.path] = add_notes(notes.get(note.path), note)

    def _further_note(self, note: InputNote, count: int) -> InputNote:
        """Return what to store for `note`, a finding about an input document, if `count` findings
        of its kind are stored already and `count` has reached `NOTES_MAX`.

        A finding that the document was left out is kept as long as the limits
        `NAMES_MAX` and `NAME_CHARACTERS_MAX` allow. In all other cases, the result only counts the
        document, without its name.
        """
        if note.kind in NAMING_KINDS:
            self._name_characters += len(note.path) + len(note.detail)
            has_room = count < NAMES_MAX and self._name_characters <= NAME_CHARACTERS_MAX
            return note if has_room else InputNote(note.kind, "", note.amount)
        is_new = self._last_unnamed.get(note.kind) != note.path
        self._last_unnamed[note.kind] = note.path
        return InputNote(note.kind, "", int(is_new))

    def has_note(self, kind: str, path: str | None = None) -> bool:
        """Return whether there is a note of this kind: about the document at `path` if that is
        given, or else about any."""
        return kind in self._notes and (path is None or path in self._notes[kind])

    def check_field(self, block: Block, text: bytes) -> None:
        """Raise UnreadableFile if the text of `--field` in a binary format is not UTF-8. The blocks
        of other formats were checked as they were read."""
        if FORMATS[block.document.format].content != TEXT:
            self._documents.texts.check(block.document, text)

    def describe_fields(self, block: Block, index: int, names: list[str]) -> tuple[str, str]:
        """Describe a record that lacks the fields `names`. Return its position, and a text about
        the fields or the type that it has instead."""
        from engine.mapreduce.inputs.records.field_types import describe_record

        reader = self._documents.reader(block.document.format)
        position = reader.position(block, index)
        # Without a known line, the file would have to be read up to the block.
        line = reader.line(block, position) if block.line else 0
        place = f"line {line}" if line else reader.place(block, position)
        return place, describe_record(reader, block, position, names)


def _record_text(record: Any) -> str:
    """Return the beginning of a record, for messages."""
    return repr(record[:200]) if isinstance(record, str | bytes) else f"{record!r:.200}"
