"""Description of a command: the number of arguments, the positions of keys, and its function."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

from engine.record import Record
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.replies import CommandError, Reply

Args: TypeAlias = Sequence[bytes]
"""Words of a command, with its name."""
CommandFunction: TypeAlias = Callable[[Keyspace, Args], Reply]


class Command(Record):
    """A command. `arity` is the number of words with the name; if negative, the minimum.

    `flags` are those of COMMAND INFO, and `wakes` if it can end the wait of another client. Keys
    are the words from `first_key` to `last_key` (negative: counted from the end), every `key_step`;
    0 for no keys.

    `find_keys` replaces these where the
    arguments decide; it returns no keys if they are invalid. A command that may wait has
    `find_timeout`, which returns milliseconds, 0 for no limit, or None if these words do not wait.
    Commands with `sharded` are unknown unless the store is sharded.
    """

    name: str
    arity: int
    flags: str
    first_key: int = 0
    last_key: int = 0
    key_step: int = 0
    run: CommandFunction | None = None
    find_keys: Callable[[Args], Args] | None = None
    find_timeout: Callable[[Args], int | None] | None = None
    sharded: bool = False

    def keys(self, args: Args) -> Args:
        """Return the keys among words whose number fits the arity."""
        if self.find_keys is not None:
            return self.find_keys(args)
        if not self.first_key:
            return ()
        last = self.last_key if self.last_key > 0 else len(args) + self.last_key
        return args[self.first_key : last + 1 : self.key_step]


def key_command(
    name: str, arity: int, flags: str, run: CommandFunction, last_key: int = 1, key_step: int = 1
) -> Command:
    """Return a command whose first argument is a key."""
    return Command(name, arity, flags, 1, last_key, key_step, run)


def counted_keys(position: int, leading: int = 0) -> Callable[[Args], Args]:
    """Return `find_keys` for a command whose word at `position` is the number of keys that follow.
    Its first `leading` arguments are keys too."""

    def find_keys(args: Args) -> Args:
        count = int(args[position]) if args[position].isdigit() and len(args[position]) < 10 else 0
        counted = args[position + 1 : position + 1 + count] if position + count < len(args) else ()
        return [*args[1 : 1 + leading], *counted]

    return find_keys


def wrong_argument_count(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


class WouldBlockError(Exception):
    """A blocking command has found nothing, and has changed nothing.

    If it may wait, it runs again when one of `keys` is written and holds a container of `kind`,
    with the words `args` if they are given. Otherwise `reply` is its reply. Commands with the
    same keys and the same `condition`, if they have one, all find nothing if one of them does.
    """

    def __init__(
        self, kind: int, keys: Args, reply: Reply, args: Args | None = None, condition: Args = ()
    ) -> None:
        self.kind, self.keys, self.reply, self.words = kind, keys, reply, args
        self.condition = condition
