"""The table: equal operations give equal tables, and its chunks have all the data."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.labs.primary_backup import key_table as tables
from engine.labs.primary_backup.key_table import KeyTable
from engine.labs.primary_backup.messages import (
    APPEND,
    GET,
    KEY_CHARACTERS_MAX,
    NO_KEY,
    OK,
    PUT,
    TOO_LARGE,
    VALUE_CHARACTERS_MAX,
    Answer,
    CopyChunk,
    Operation,
)
from engine.labs.replication_queue import BATCH_BYTES
from engine.labs.sessions import SessionTable
from engine.wire import envelope
from engine.wire.codec import decode, encode

ROW = 32
"""Size of a row without its characters."""
CLIENTS_MAX = 3

OPERATIONS = st.lists(
    st.builds(
        Operation,
        st.integers(1, 5),
        st.integers(1, 5),
        st.sampled_from([GET, PUT, APPEND, APPEND]),
        st.text("abc", max_size=2),
        st.text("xy€😀", max_size=20),
    ),
    max_size=40,
)


@contextmanager
def small_chunks(part_bytes: int) -> Iterator[None]:
    """Limit the size of chunks and the number of remembered clients."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tables, "BATCH_BYTES", part_bytes)
        patch.setattr(tables, "SessionTable", lambda: SessionTable(CLIENTS_MAX))
        yield


def table_after(operations: list[Operation]) -> KeyTable:
    table = KeyTable()
    for operation in operations:
        table.apply(operation)
    return table


def state_of(table: KeyTable) -> object:
    """Return the whole state, including the order, which decides which client is forgotten next."""
    return table.applied_count, list(table.values.items()), table.sessions.export_rows()


def import_all(chunks: list[CopyChunk]) -> KeyTable:
    """Return a table from chunks that were encoded and decoded."""
    copy = KeyTable()
    for chunk in chunks:
        copy.import_chunk(decode(*encode(chunk)))
    return copy


@given(before=OPERATIONS, after=OPERATIONS, part_bytes=st.integers(1, 400))
@settings(max_examples=ci_or_full(ci=150, full=3000))
def test_exported_chunks_make_equal_table(
    before: list[Operation], after: list[Operation], part_bytes: int
) -> None:
    with small_chunks(part_bytes):
        table = table_after(before)
        state = state_of(table)
        chunks = list(table.export_chunks(7))
        copy = import_all(chunks)
        assert state_of(table) == state
        assert state_of(copy) == state
        # They stay equal after further operations.
        assert [copy.apply(o) for o in after] == [table.apply(o) for o in after]
        assert state_of(copy) == state_of(table)


@given(operations=OPERATIONS, part_bytes=st.integers(1, 400))
@settings(max_examples=ci_or_full(ci=100, full=3000))
def test_exported_chunks_respect_size_limit(operations: list[Operation], part_bytes: int) -> None:
    with small_chunks(part_bytes):
        table = table_after(operations)
        chunks = list(table.export_chunks(7))
    assert [chunk.chunk for chunk in chunks] == list(range(len(chunks)))
    assert [chunk.last for chunk in chunks] == [False] * (len(chunks) - 1) + [True]
    assert {(chunk.view, chunk.applied_count) for chunk in chunks} == {(7, len(operations))}
    assert sum(len(chunk.rows) for chunk in chunks) == len(table.values)
    assert sum(len(chunk.sessions) for chunk in chunks) == len(table.sessions.export_rows())
    for chunk in chunks:
        weights = [ROW + len(key) + len(value) for key, value in chunk.rows]
        weights += [ROW + len(s.status) + len(s.value) for s in chunk.sessions]
        if chunk.last:
            assert sum(weights) < part_bytes
        else:
            assert sum(weights) >= part_bytes > sum(weights[:-1])


@given(operations=OPERATIONS)
@settings(max_examples=ci_or_full(ci=100, full=3000))
def test_table_behaves_like_dictionary(operations: list[Operation]) -> None:
    table, plain = KeyTable(), dict[str, str]()
    for client, sequence, verb, key, value in operations:
        found = ""
        status = OK
        if verb == PUT:
            plain[key] = value
        elif verb == APPEND:
            plain[key] = plain.get(key, "") + value
        else:
            found, status = plain.get(key, ""), OK if key in plain else NO_KEY
        answer = Answer(client, sequence, status, found)
        assert table.apply(Operation(client, sequence, verb, key, value)) == answer
        assert table.sessions.last_answer(client) == answer
    assert (table.values, table.applied_count) == (plain, len(operations))


FULL = "v" * VALUE_CHARACTERS_MAX


@pytest.mark.parametrize(
    ("verb", "key", "value", "status", "left"),
    [
        (APPEND, "a", "v", OK, FULL),
        (APPEND, "a", "vv", TOO_LARGE, FULL[1:]),
        (APPEND, "a", FULL, TOO_LARGE, FULL[1:]),
        (APPEND, "a", FULL + "v", TOO_LARGE, FULL[1:]),
        (PUT, "a", FULL, OK, FULL),
        (PUT, "a", FULL + "v", TOO_LARGE, FULL[1:]),
        (APPEND, "k" * (KEY_CHARACTERS_MAX + 1), "", TOO_LARGE, FULL[1:]),
    ],
)
def test_oversized_values_are_rejected(
    verb: str, key: str, value: str, status: str, left: str
) -> None:
    """A rejected operation changes no value, but it is counted, because it was answered."""
    table = table_after([Operation(1, 1, PUT, "a", FULL[1:])])
    assert table.apply(Operation(1, 2, verb, key, value)) == Answer(1, 2, status, "")
    assert table.values == {"a": left}
    assert table.applied_count == 2


def test_largest_chunk_fits_into_frame() -> None:
    """The first row is just too small to end the chunk, and the second is the largest possible."""
    nearly = "😀" * (BATCH_BYTES - ROW - 2)
    key, value = "😀" * KEY_CHARACTERS_MAX, "😀" * VALUE_CHARACTERS_MAX
    table = table_after([Operation(1, 1, PUT, "a", nearly), Operation(1, 2, PUT, key, value)])
    chunk = next(table.export_chunks(1))
    assert [len(row[1]) for row in chunk.rows] == [len(nearly), len(value)]
    assert len(encode(chunk)[1]) <= envelope.BODY_MAX


def test_chunk_count_matches_table_size() -> None:
    rng = random.Random(1)
    words = [Operation(1, n + 1, PUT, f"{n}", "v" * rng.randrange(2000)) for n in range(5000)]
    table = table_after(words)
    weight = sum(ROW + len(o.key) + len(o.value) for o in words)
    chunks = list(table.export_chunks(1))
    assert weight / BATCH_BYTES - 1 <= len(chunks) <= weight / BATCH_BYTES + 1
    assert state_of(import_all(chunks)) == state_of(table)
