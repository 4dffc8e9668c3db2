"""Duplicate-request table, compared with a list that is searched from the beginning every time."""

from __future__ import annotations

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support import ci_or_full

from engine.labs.sessions import (
    CLIENTS_MAX,
    EXPIRED,
    NEW,
    REPEATED,
    STALE,
    RequestIds,
    SessionTable,
)

Row = tuple[int, int, str]

CLIENTS = st.integers(0, 5)
MAX = 3


def new_table(history: list[Row], clients_max: int) -> list[Row]:
    """Return the content of a table after this history, longest inactive client first."""
    rows: list[Row] = []
    for row in history:
        rows = [*(other for other in rows if other[0] != row[0]), row][-clients_max:]
    return rows


def expected_class(rows: list[Row], client: int, sequence: int) -> str:
    """Return the expected class: the next number is new, the last is repeated, less is late, more
    is a gap."""
    last = next((s for c, s, _ in rows if c == client), 0)
    if sequence < 1 or sequence < last:
        return STALE
    if sequence == last:
        return REPEATED
    return NEW if sequence - last == 1 else EXPIRED


class Tables(RuleBasedStateMachine):
    """A table with space for three of six clients, its reference list, and copies that replace
    it."""

    def __init__(self) -> None:
        super().__init__()
        self.table = SessionTable(MAX)
        self.history: list[Row] = []
        self.counts = dict.fromkeys(range(6), 0)

    @rule(client=CLIENTS, sequence=st.integers(-1, 6))
    def request(self, client: int, sequence: int) -> None:
        found = self.table.classify(client, sequence)
        rows = new_table(self.history, MAX)
        assert found == expected_class(rows, client, sequence)
        if found == REPEATED:
            assert self.table.last_answer(client) == next(a for c, _, a in rows if c == client)

    @rule(client=CLIENTS, answer=st.text(max_size=2))
    def next_request(self, client: int, answer: str) -> None:
        """Execute the next request of a well-behaved client, unless its session expired."""
        sequence = self.counts[client] + 1
        if self.table.classify(client, sequence) == NEW:
            self.table.record(client, sequence, answer)
            self.history.append((client, sequence, answer))
            self.counts[client] = sequence
        else:
            assert all(c != client for c, _, _ in new_table(self.history, MAX))

    @precondition(lambda self: self.history)
    @rule()
    def copy_table(self) -> None:
        """Continue with a copy, as a new backup does: it must behave like the original."""
        copy = SessionTable(MAX)
        copy.import_rows(self.table.export_rows())
        self.table = copy

    @precondition(lambda self: self.history)
    @rule(cut=st.integers(0, MAX))
    def copy_table_in_parts(self, cut: int) -> None:
        copy, rows = SessionTable(MAX), self.table.export_rows()
        copy.import_rows(iter(rows[:cut]))
        copy.import_rows(rows[cut:])
        self.table = copy

    @invariant()
    def matches_reference(self) -> None:
        assert self.table.export_rows() == new_table(self.history, MAX)


TestTables = Tables.TestCase
TestTables.settings = settings(max_examples=ci_or_full(75, 5000), stateful_step_count=40)


def test_empty_table_classifies_first_request_as_new() -> None:
    table = SessionTable()
    assert table.export_rows() == []
    assert [table.classify(7, n) for n in (-1, 0, 1, 2)] == [STALE, STALE, NEW, EXPIRED]
    with pytest.raises(KeyError):
        table.last_answer(7)


def test_request_is_new_once_then_repeated() -> None:
    table = SessionTable()
    table.record(7, 1, "one")
    assert table.classify(7, 1) == REPEATED
    assert table.last_answer(7) == "one"
    table.record(7, 2, "two")
    assert [table.classify(7, n) for n in (1, 2, 3, 4)] == [STALE, REPEATED, NEW, EXPIRED]
    assert table.classify(8, 1) == NEW, "another client's numbers are its own"


def test_least_recent_client_is_evicted_when_full() -> None:
    table = SessionTable()
    for client in range(CLIENTS_MAX):
        table.record(client, 1, client)
    table.record(0, 2, "spoke again")
    assert len(table.export_rows()) == CLIENTS_MAX
    table.record(CLIENTS_MAX, 1, "one too many")
    assert len(table.export_rows()) == CLIENTS_MAX
    assert table.classify(1, 2) == EXPIRED
    assert table.classify(0, 2) == REPEATED
    assert table.export_rows()[0] == (2, 1, 2)
    assert table.export_rows()[-1] == (CLIENTS_MAX, 1, "one too many")


def test_evicted_client_is_classified_as_expired() -> None:
    table = SessionTable(1)
    table.record(1, 1, "")
    table.record(1, 2, "")
    table.record(2, 1, "")
    assert table.classify(1, 3) == EXPIRED
    assert table.classify(1, 2) == EXPIRED


# --- client side ---------------------------------------------------------------------------------


def test_sequence_grows_while_requests_are_answered() -> None:
    numbers = RequestIds(7)
    given = []
    for _ in range(3):
        given.append(numbers.next())
        numbers.mark_answered()
    assert given == [(7, 1), (7, 2), (7, 3)]


def test_unanswered_request_changes_client_id() -> None:
    """Otherwise a server could take the next request for the one with an unknown outcome."""
    numbers, table = RequestIds(7), SessionTable()
    numbers.next()
    numbers.mark_answered()
    given_up = numbers.next()
    assert given_up == (7, 2)
    assert numbers.next() == (8, 1)
    assert numbers.next() == (9, 1)
    numbers.mark_answered()
    following = numbers.next()
    assert following == (9, 2)
    table.record(9, 1, "")
    assert [table.classify(*request) for request in (following, (8, 1))] == [NEW, NEW]
    table.record(*given_up[:1], 1, "")
    assert table.classify(*given_up) == NEW, "it may yet be carried out, under its own number"
