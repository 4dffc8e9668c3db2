"""Keys that one state machine of the store holds: those of a store that is not sharded, or those of
one shard. `StorePart` runs the commands whose keys are all in it."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.commands import OK, RANGE, TOO_LARGE
from engine.kv.messages import READ
from engine.redis import replies
from engine.redis.commands.command_table import Command
from engine.redis.commands.pending_command import PendingCommand, ResponsesCallback, Submit
from engine.redis.commands.simple_commands import (
    ATOMIC_REQUESTS_MAX,
    StoreRequest,
    make_store_request,
)
from engine.redis.commands.transaction import TRANSACTION_KEYS_MAX, Transaction
from engine.redis.lua.jobs import RunJob
from engine.redis.replies import CommandError, EncodedReply, Reply, check_limit
from engine.redis.store.expire import LeaseIds
from engine.redis.store.optimistic_batches import OptimisticBatches

ReplyCallback = Callable[[Reply], None]
"""Receives the reply to a command, which may be a CommandError or already encoded."""


class ReplyBudget:
    """Bytes that the values in one reply may still have; the parts of a command share it."""

    __slots__ = ("left",)

    def __init__(self) -> None:
        self.left = replies.REPLY_BYTES_MAX


class StorePart:
    """Runs commands on keys of one state machine. `submit` sends requests to it; for the
    other arguments see `OptimisticBatches`."""

    def __init__(
        self,
        submit: Submit,
        leases: LeaseIds,
        run_lua: RunJob,
        on_unstarted: Callable[[], None] = lambda: None,
        find_batches: Callable[[Collection[bytes]], OptimisticBatches] | None = None,
    ) -> None:
        self.leases = leases
        self.batches = OptimisticBatches(
            submit, leases, time.monotonic_ns, wall_clock_ms, run_lua, on_unstarted, find_batches
        )
        self._submit = submit

    def run_command(
        self,
        command: Command,
        args: Sequence[bytes],
        on_reply: ReplyCallback,
        budget: ReplyBudget | None = None,
    ) -> None:
        """Run a command with keys. Raises CommandError if it is invalid."""
        request = make_store_request(command.name, args, self.leases, wall_clock_ms())
        if request is not None:
            self.run_request(request, on_reply, budget)
            return

        def on_done(result: Reply) -> None:
            on_reply(result[0] if type(result) is list else result)

        transaction = Transaction([(command, args)], None, on_done, time.monotonic_ns())
        check_limit(
            f"'{command.name}' may have", len(transaction.keys), TRANSACTION_KEYS_MAX, "keys"
        )
        self.batches.add(transaction)

    def run_request(
        self, request: StoreRequest, on_reply: ReplyCallback, budget: ReplyBudget | None = None
    ) -> None:
        """Send requests to the store, and reply with what `make_reply` returns for the responses;
        it may raise CommandError."""

        def on_done(responses: list[Any] | EncodedReply) -> None:
            reply: Reply | StoreRequest = responses
            if not isinstance(responses, EncodedReply):
                try:
                    reply = request.make_reply(responses)
                except CommandError as error:
                    reply = error
            if isinstance(reply, StoreRequest):
                self.run_request(reply, on_reply, budget)
            elif request.partly_written and isinstance(reply, CommandError | EncodedReply):
                on_reply(CommandError(replies.PARTLY_WRITTEN))
            else:
                on_reply(reply)

        self.call(request.mode, request.requests, on_done, budget)

    def call(
        self,
        mode: int,
        requests: Sequence[commands.Command],
        on_done: ResponsesCallback,
        budget: ReplyBudget | None = None,
    ) -> None:
        """Send requests to the store and call `on_done` with all responses.

        Requests that do not fit one frame are split over several. Reads whose responses were too
        long to share a frame are sent again.
        """
        responses: list[Any] = [None] * len(requests)
        remaining = list(range(len(requests)))
        budget = budget or ReplyBudget()

        def on_responses(new_responses: list[Any] | EncodedReply) -> None:
            if isinstance(new_responses, EncodedReply):
                on_done(new_responses)
                return
            budget.left -= sum([replies.reply_size(list(response)) for response in new_responses])
            if budget.left < 0:
                on_done(EncodedReply(replies.encode_error(replies.REPLY_TOO_LONG)))
                return
            truncated = []
            for index, response in zip(remaining[:ATOMIC_REQUESTS_MAX], new_responses, strict=True):
                responses[index] = response
                if mode == READ and is_truncated(requests[index], response):
                    truncated.append(index)
            remaining[:ATOMIC_REQUESTS_MAX] = truncated
            if remaining:
                send()
            else:
                on_done(responses)

        def send() -> None:
            packed = [msgpack.packb(requests[index]) for index in remaining[:ATOMIC_REQUESTS_MAX]]
            self._submit(mode, PendingCommand(len(packed), on_responses), packed)

        send()


def is_truncated(request: commands.Command, response: Sequence[Any]) -> bool:
    """Return whether a response was cut because the others in its frame left no space for it."""
    if response[0] != OK:
        return bool(response[0] == TOO_LARGE)
    return request[0] == RANGE and response[2] and not response[4]


def wall_clock_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000
