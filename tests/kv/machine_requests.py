"""Requests to a state machine in memory, without a log, a server or a client."""

from __future__ import annotations

from typing import Any

from engine.kv import commands as c
from engine.kv.client.operations import PreparedRequest
from engine.kv.messages import WRITE
from engine.kv.state.state_machine import KvStateMachine


def apply(
    machine: KvStateMachine, *commands: Any, time: int = 0, session: bytes = b"", sequence: int = 1
) -> list[Any]:
    """Apply commands as one entry with one frame and return their answers."""
    frame = c.pack_frame(1, *[c.request(session, sequence, command) for command in commands])
    (answers,) = machine.apply(c.pack_entry(machine.group, time, [(1, frame)]))
    return c.unpack_answers(answers)[1]


def read(machine: KvStateMachine, *queries: Any) -> list[Any]:
    return c.unpack_answers(machine.read(c.pack_frame(1, *queries)))[1]


def run_request(machine: KvStateMachine, request: PreparedRequest, time: int = 0) -> Any:
    """Carry out a client's read or write, and return its decoded result."""
    if request.mode == WRITE:
        return request.decode(*apply(machine, request.command, time=time), 1)
    return request.decode(*read(machine, request.command), 1)
