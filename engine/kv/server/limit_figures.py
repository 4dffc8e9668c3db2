"""Adds the actual size and the limit to answers that refuse a write: `[code, what, size, limit]`.
If a small disk has lowered the quota, the marker `BY_DISK` is appended too.

The leader does this after the entry was applied. The state machine cannot add the numbers itself:
its answers must be identical in all releases, and near the quota it sees only temporarily lowered
limits (`engine.kv.server.admission`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands
from engine.kv.server.admission import Admission, Frames
from engine.kv.state.live_range import LiveRange
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.writes import value_bytes_after
from engine.kv.validation import write_requests

_TOO_LARGE, _TOO_MANY = bytes((0x92, commands.TOO_LARGE)), bytes((0x92, commands.TOO_MANY))
"""First bytes of the msgpack of an answer that refuses a write because of a limit. They serve as a
quick filter; other data may contain them too."""


class Leader(Protocol):
    """The parts of a request handler that know the sizes and the limits."""

    admission: Admission

    def served_machines(self) -> Mapping[int, KvStateMachine]: ...


def add_limit_figures(handler: Leader, frames: Frames, answers: list[bytes]) -> None:
    """Append the size and the limit to each answer that refuses a write because of a limit.
    `answers` has the encoded answers to `frames`, and is changed in place."""
    if not _may_refuse(b"".join(answers)):
        return
    machines, quota = handler.served_machines(), None
    for index, (_, frame) in enumerate(frames):
        machine = machines.get(shard_of_frame(frame)) if _may_refuse(answers[index]) else None
        if machine is None:
            continue
        number, *found = msgpack.unpackb(answers[index], use_list=False)
        for position, request in enumerate(write_requests(frame)):
            answer = found[position]
            if answer[0] not in (commands.TOO_LARGE, commands.TOO_MANY):
                continue
            if answer[1] == "space":
                quota = quota or handler.admission.figures()
                found[position] += quota.in_refusal()
            else:
                found[position] += _figures(machine, answer[1], request[2:], len(frame))
        answers[index] = msgpack.packb((number, *found))


def _may_refuse(answer: bytes) -> bool:
    return _TOO_LARGE in answer or _TOO_MANY in answer


def _figures(
    machine: KvStateMachine, what: str, command: commands.Command, frame_bytes: int
) -> tuple[int | None, int]:
    """Return (actual size, limit) for a command that exceeded the limit named `what`. The size is
    None if it is only known to be above the limit."""
    limits, size = machine.limits, 0
    if what == "sessions":
        return len(machine.sessions.rows), limits.sessions
    if what == "leases":  # their limit is lower while memory is short
        return machine.limited_leases, min(machine.limited_leases, limits.leases)
    if what == "request":
        size, limit = frame_bytes, limits.request_bytes
    elif what == "lease":
        limit = limits.lease_keys
    elif what == "range":
        limit = commands.ROWS_MAX
        for op, *arguments in commands.operations_in(command):
            if op == commands.DELETE_RANGE:
                size = max(size, LiveRange(machine, *arguments).count)
    else:
        limit = limits.key_bytes if what == "key" else limits.value_bytes
        for write in commands.operations_in(command):
            if (value_bytes := value_bytes_after(machine, write)) is not None:
                size = max(size, len(write[1]) if what == "key" else value_bytes)
    return size if size > limit else None, limit
