"""Commands with keys in several slots of a sharded store, as far as they can be divided: the part
for each shard is a command of its own, so the whole is not atomic."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from engine.redis.commands.command_table import Command
from engine.redis.commands.simple_commands import check_key_count
from engine.redis.replies import CommandError, Reply
from engine.redis.store.store_part import ReplyBudget, ReplyCallback, StorePart

DIVISIBLE = {"mget", "exists", "touch", "del", "unlink"}
"""Names of the commands that can be divided. Their arguments are all keys."""
PARTLY_DELETED = "UNKNOWN some of the keys may have been deleted; repeat the command"


def run_divided(
    command: Command,
    args: Sequence[bytes],
    find_part: Callable[[bytes], StorePart],
    on_reply: ReplyCallback,
) -> None:
    """Run a command of `DIVISIBLE`. `find_part` returns the part of the store that has a key.
    Raises CommandError."""
    check_key_count(args)
    positions: dict[StorePart, list[int]] = {}
    for position, key in enumerate(args[1:]):
        positions.setdefault(find_part(key), []).append(position)
    divided = _DividedCommand(command, len(args) - 1, len(positions), on_reply)
    budget = ReplyBudget()
    for part, places in positions.items():
        part_args = [args[0], *[args[1 + position] for position in places]]
        part.run_command(command, part_args, partial(divided.add_reply, places), budget)


class _DividedCommand:
    """Combines the replies of the parts."""

    def __init__(
        self, command: Command, key_count: int, part_count: int, on_reply: ReplyCallback
    ) -> None:
        self._command, self._missing, self._on_reply = command, part_count, on_reply
        self._values: list[Reply] = [None] * key_count
        self._total = 0
        self._errors: list[Reply] = []

    def add_reply(self, positions: Sequence[int], reply: Reply) -> None:
        """Add the reply of a part; `positions` are those of its keys."""
        if type(reply) is list:
            for position, value in zip(positions, reply, strict=True):
                self._values[position] = value
        elif type(reply) is int:
            self._total += reply
        else:
            self._errors.append(reply)
        self._missing -= 1
        if not self._missing:
            self._on_reply(self._result())

    def _result(self) -> Reply:
        if self._errors:
            writes = "write" in self._command.flags
            return CommandError(PARTLY_DELETED) if writes else self._errors[0]
        return self._values if self._command.name == "mget" else self._total
