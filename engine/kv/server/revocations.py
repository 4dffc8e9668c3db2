"""Delays the answer to a lease's revocation until all keys of the lease are deleted. That takes
several log entries if there are many keys."""

from __future__ import annotations

from collections.abc import Mapping

from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.validation import write_requests
from engine.record import Record
from engine.sansio import Link

Frames = list[tuple[Link, bytes]]
Machines = Mapping[int, KvStateMachine]


class HeldAnswer(Record):
    """Answer that is held back until the keys of `leases`, which its `request` has revoked in
    `shard`, are deleted."""

    request: tuple[Link, bytes]
    answer: bytes
    shard: int
    leases: list[int]


class Revocations:
    """Holds back the answers to lease revocations until the keys of the leases are deleted. The
    answer to a retried revocation is held back too, even by a new leader."""

    def __init__(self) -> None:
        self.held: list[HeldAnswer] = []

    def hold(
        self, frames: Frames, answers: list[bytes], served: Machines
    ) -> tuple[Frames, list[bytes]]:
        """Hold back the answers to frames that revoke a lease whose keys are not all deleted yet.
        Return the other frames and their answers, which can be sent now."""
        ready = []
        for request, answer in zip(frames, answers, strict=True):
            shard = shard_of_frame(request[1])
            revoked = [
                one[3] for one in write_requests(request[1]) if one[2] == commands.LEASE_REVOKE
            ]
            if shard in served and _is_any_ending(served[shard], revoked):
                self.held.append(HeldAnswer(request, answer, shard, revoked))
            else:
                ready.append((request, answer))
        return [request for request, _ in ready], [answer for _, answer in ready]

    def release(self, served: Machines) -> tuple[Frames, list[bytes], Frames]:
        """Return the answers that no longer have to be held back, as (requests, their answers,
        moved requests). The first two belong to revocations whose leases now have no keys left. The
        moved requests are those whose shard is no longer among `served`, so that their outcome is
        unknown."""
        held, self.held = self.held, []
        frames, answers, moved = [], [], []
        for one in held:
            if one.shard not in served:
                moved.append(one.request)
            elif _is_any_ending(served[one.shard], one.leases):
                self.held.append(one)
            else:
                frames.append(one.request)
                answers.append(one.answer)
        return frames, answers, moved


def _is_any_ending(machine: KvStateMachine, leases: list[int]) -> bool:
    table = machine.leases
    return any(table.key_count(one) and not table.get_active(one, machine.time) for one in leases)
