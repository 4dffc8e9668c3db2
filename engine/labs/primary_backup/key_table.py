"""The replicated data of a store server: the keys and values, the last response to each client, and
the number of applied operations.

A duplicate request gets the stored response, which makes retries idempotent. Applying the same
operations in the same order gives the same table. A new backup receives the table in chunks.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from engine.labs.primary_backup import messages
from engine.labs.primary_backup.messages import Answer, CopyChunk, Operation, SessionRow
from engine.labs.replication_queue import BATCH_BYTES
from engine.labs.sessions import SessionTable


class KeyTable:
    """The state machine of the primary/backup store: keys, values and client sessions. It must not
    change while `export_chunks` is being iterated."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.sessions: SessionTable[Answer] = SessionTable()
        self.applied_count = 0
        """Number of operations that took effect."""

    def apply(self, operation: Operation) -> Answer:
        """Apply an operation, and return the response. An invalid operation gets an error status,
        and raises nothing."""
        client, sequence, verb, key, value = operation
        status, result = messages.OK, ""
        if len(key) > messages.KEY_CHARACTERS_MAX or len(value) > messages.VALUE_CHARACTERS_MAX:
            status = messages.TOO_LARGE
        elif verb == messages.PUT:
            self.values[key] = value
        elif verb == messages.APPEND:
            appended = self.values.get(key, "") + value
            if len(appended) > messages.VALUE_CHARACTERS_MAX:
                status = messages.TOO_LARGE
            else:
                self.values[key] = appended
        elif verb == messages.GET and key in self.values:
            result = self.values[key]
        else:
            status = messages.NO_KEY
        response = Answer(client, sequence, status, result)
        self.sessions.record(client, sequence, response)
        self.applied_count += 1
        return response

    def export_chunks(self, view: int) -> Iterator[CopyChunk]:
        """Yield the whole table in messages of about `BATCH_BYTES`."""
        applied = self.applied_count
        rows: list[tuple[str, str]] = []
        sessions: list[SessionRow] = []
        size = count = 0
        answers = (SessionRow(*answer) for _, _, answer in self.sessions.export_rows())
        all_rows: Iterator[tuple[str, str] | SessionRow] = chain(self.values.items(), answers)
        for row in all_rows:
            if isinstance(row, SessionRow):
                sessions.append(row)
            else:
                rows.append(row)
            size += 32 + sum(len(field) for field in row if isinstance(field, str))
            if size >= BATCH_BYTES:
                yield CopyChunk(view, count, False, applied, tuple(rows), tuple(sessions))
                rows, sessions, size, count = [], [], 0, count + 1
        yield CopyChunk(view, count, True, applied, tuple(rows), tuple(sessions))

    def import_chunk(self, chunk: CopyChunk) -> None:
        """Add one chunk of a copy of another server's table. Importing all chunks in order makes
        the two tables equal."""
        self.values.update(chunk.rows)
        self.sessions.import_rows((s.client, s.sequence, Answer(*s)) for s in chunk.sessions)
        self.applied_count = chunk.applied_count
