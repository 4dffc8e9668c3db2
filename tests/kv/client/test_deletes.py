"""Deletion of a range in parts, while other clients write or the store fails."""

from __future__ import annotations

import pytest
from kv.machine_requests import run_request

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv import commands
from engine.kv.client.deletes import RangeDeletion
from engine.kv.client.operations import delete_range
from engine.kv.state.state_machine import KvStateMachine


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> KvStateMachine:
    monkeypatch.setattr(commands, "ROWS_MAX", 4)
    machine = KvStateMachine()
    for key in b"abcdefghijklmnz":
        machine.put(1, bytes([key]), b"", 0)
    return machine


def test_part_that_has_grown_is_divided(machine: KvStateMachine) -> None:
    deletion = RangeDeletion(delete_range("b", "z"))
    for position, request in enumerate(deletion.requests()):
        if position == 2:  # after the first page was read
            for n in range(9):
                machine.put(2, b"b%d" % n, b"", 0)
        run_request(machine, request)
    assert (deletion.deleted, list(machine.key_table.records)) == (22, [b"a", b"z"])


def test_failure_after_a_part_is_not_reported_as_nothing_done(machine: KvStateMachine) -> None:
    deletion = RangeDeletion(delete_range("b", "z"))

    def fail_after(parts: int) -> None:
        with deletion.reporting_progress():
            for request in deletion.requests():
                if deletion.parts == parts:
                    raise ConnectionFailed("No leader.")
                run_request(machine, request)

    with pytest.raises(ConnectionFailed):
        fail_after(0)
    with pytest.raises(OutcomeUnknown, match="4 keys"):
        fail_after(1)
