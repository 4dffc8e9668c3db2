"""A replica with a production request handler and executor, whose Raft node commits at once."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgpack  # type: ignore[import-untyped]
from kv.fixed_level import FIXED_LEVEL

from engine.kv.format_level import CURRENT_LEVEL, encode_level
from engine.kv.messages import ClientResponse
from engine.raft.messages import DISKS_FULL, NOT_LEADER, Appended, Propose, RequestRefused
from engine.raft.role import Role
from engine.redis.executor.executor import Executor
from engine.sansio import ReadState
from engine.storage.entries import COMMAND, Entry
from engine.storage.filesystem import UNLIMITED

NODE_ID = 1


class FakeReplica:
    """Leads its group as long as `raft.leader` is `NODE_ID`. `clients` is its endpoint."""

    group, has_backlog, up_seconds, busy_at = 1, False, 0, 0
    has_full_disks = False

    def __init__(
        self,
        handler: Any,
        clock: Callable[[], int],
        level: int = CURRENT_LEVEL,
        clients: str = "me",
    ) -> None:
        self.raft = SimpleNamespace(
            node_id=NODE_ID, leader=NODE_ID, term=1, commit_index=0, synced_index=0,
            role=Role(None), disk_full=False, rng=random.Random(clients),
            log=SimpleNamespace(term=lambda index: self.raft.term),
            membership=SimpleNamespace(
                current=SimpleNamespace(members=()), voters={NODE_ID}, peers=(), links={}
            ),
        )  # fmt: skip
        self.environment, self.clients = SimpleNamespace(now=clock), clients
        self.log = SimpleNamespace(free_disk_bytes=lambda: UNLIMITED)
        self.request_handler, self.applied_index = handler, 0
        self.posted: list[object] = []
        self._responses: list[tuple[Any, Any]] = []
        handler.replica, handler.create_executor, handler.levels = self, Executor, FIXED_LEVEL
        self.raise_level(level)

    def raise_level(self, level: int = CURRENT_LEVEL) -> None:
        self._apply(encode_level(level))

    def post(self, event: object) -> None:
        self.posted.append(event)

    def send_encoded(self, kind: int, messages: Sequence[tuple[Any, bytes]]) -> None:
        for link, body in messages:
            self._responses.append((link, ClientResponse(*msgpack.unpackb(body, use_list=False))))

    def step(self, events: Sequence[Any] = ()) -> list[tuple[Any, Any]]:
        """Run an iteration of the event loop, and return the messages with their links."""
        handler, raft = self.request_handler, self.raft
        for event in handler.translate_events(events, self.environment.now()):
            if raft.leader != NODE_ID:
                handler.on_proposal_result(RequestRefused(event.context, NOT_LEADER, raft.leader))
            elif type(event) is Propose and self.has_full_disks:
                handler.on_proposal_result(RequestRefused(event.context, DISKS_FULL, 0))
            elif type(event) is Propose:
                index = self.applied_index + 1
                handler.on_proposal_result(Appended(event.context, index, raft.term))
                self._apply(event.commands[0][1])
            else:
                handler.on_read_ready(ReadState(event.context, self.applied_index))
        sends = [(send.link, send.message) for send in handler.take_sends()]
        responses, self._responses = self._responses, []
        return responses + sends

    def _apply(self, body: bytes) -> None:
        self.applied_index += 1
        self.request_handler.apply(self.applied_index, (Entry(self.raft.term, COMMAND, 0, body),))

    def close(self) -> None:
        if self.request_handler.executor is not None:
            self.request_handler.executor.close()
