"""Description of a command: the number of arguments, the positions of keys, and its function."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

from engine.record import Record
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.replies import CommandError, Reply

Args: TypeAlias = Sequence[bytes]
"""Words of a Redis command as the client sent them: the command's name, followed by its
arguments."""
CommandFunction: TypeAlias = Callable[[Keyspace, Args], Reply]


class Command(Record):
    """Entry of the command table.

    * `arity` is the number of words, including the name. A negative arity is a minimum.
    * `flags` are those of COMMAND INFO, plus `wakes` if the command can unblock another client.
    * The keys are every `key_step`-th word from `first_key` to `last_key`. A negative `last_key`
      counts from the end, and a `first_key` of 0 means no keys.
    * `find_keys` is used instead if the keys' positions depend on the arguments. It returns no keys
      if the arguments are invalid.
    * `find_timeout` is set for a command that may block. It returns the timeout in milliseconds, 0
      for no limit, or None if the command does not block with these arguments.
    * A command with `sharded` exists only in a sharded store.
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
        """Return the keys among a command's words. The caller must have checked the number of
        words."""
        if self.find_keys is not None:
            return self.find_keys(args)
        if not self.first_key:
            return ()
        last = self.last_key if self.last_key > 0 else len(args) + self.last_key
        return args[self.first_key : last + 1 : self.key_step]


def key_command(
    name: str, arity: int, flags: str, run: CommandFunction, last_key: int = 1, key_step: int = 1
) -> Command:
    """Return the command table entry for a Redis command whose first argument is a key."""
    return Command(name, arity, flags, 1, last_key, key_step, run)


def counted_keys(position: int, leading: int = 0) -> Callable[[Args], Args]:
    """Return a `Command.find_keys` function for a command that has the number of its keys at
    `position`, followed by those keys. Its first `leading` arguments are keys too, such as the
    destination of ZUNIONSTORE."""

    def find_keys(args: Args) -> Args:
        count = int(args[position]) if args[position].isdigit() and len(args[position]) < 10 else 0
        counted = args[position + 1 : position + 1 + count] if position + count < len(args) else ()
        return [*args[1 : 1 + leading], *counted]

    return find_keys


def wrong_argument_count(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


class WouldBlockError(Exception):
    """Raised by a blocking command, such as BLPOP, that has found nothing to return and has changed
    nothing.

    If the command may wait, it runs again when one of `keys` is written and holds a value of type
    `kind`. If `args` is given, it replaces the command's name and arguments for that run. If the
    command may not wait, as inside MULTI, the client gets `reply`.

    `condition` saves needless retries: if one waiting command finds nothing, the others with the
    same keys and the same non-empty `condition` are not tried.
    """

    def __init__(
        self, kind: int, keys: Args, reply: Reply, args: Args | None = None, condition: Args = ()
    ) -> None:
        self.kind, self.keys, self.reply, self.words = kind, keys, reply, args
        self.condition = condition
