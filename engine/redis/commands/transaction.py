"""Commands of one client that are executed atomically, as `optimistic_batches` does."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from engine.kv.commands import TXN_OPS_MAX
from engine.redis.commands.command_table import Command, CommandFunction
from engine.redis.commands.txn_view import TxnView
from engine.redis.lua.jobs import JobTransaction, LuaCall
from engine.redis.replies import CommandError, Reply, check_limit
from engine.sansio import SECOND, Nanos

TRANSACTION_TIMEOUT: Nanos = 5 * SECOND
TRANSACTION_KEYS_MAX = TXN_OPS_MAX
"""Maximum number of keys that a store transaction can compare and write."""


def check_script_keys(count: int) -> None:
    """Raise CommandError if a script uses too many keys."""
    check_limit("a script may use", count, TRANSACTION_KEYS_MAX, "keys")


class Transaction:
    """Commands of one client that are executed atomically.

    `watched` has the revisions of watched keys, which must be unchanged. `on_done` is called with
    the list of replies, with None if a watched key has changed, or with a CommandError or an
    encoded reply if the whole transaction failed.
    """

    def __init__(
        self,
        queued: Sequence[tuple[Command | LuaCall, Sequence[bytes]]],
        watched: dict[bytes, int] | None,
        on_done: Callable[[Reply], None],
        now: Nanos,
    ) -> None:
        self.commands, self.watched, self.on_done = queued, watched, on_done
        self.arrived_at, self.deadline = now, now + TRANSACTION_TIMEOUT
        keys = [key for command, args in queued for key in command.keys(args)]
        self.keys = frozenset([*keys, *(watched or ())])
        self.uses_ttl = any(type(command) is Command and command.uses_ttl for command, _ in queued)
        self.uses_lua = any(type(command) is LuaCall for command, _ in queued)
        self.size = sum([len(arg) for _, args in queued for arg in args])
        self.unbatched = False
        """Set if the store has refused a batch that it was in: it then gets a batch of its own."""

    def run(self, view: TxnView) -> list[Reply] | None:
        """Apply a transaction without Lua to the view; see `run_commands`."""
        functions = []
        for command, args in self.commands:
            assert type(command) is Command
            assert command.run is not None
            functions.append((command.run, args))
        return run_commands(functions, self.watched, view)

    def for_lua_process(self) -> JobTransaction:
        calls = [(one if type(one) is LuaCall else None, args) for one, args in self.commands]
        return JobTransaction(calls, self.watched, self.keys)


def group_by_keys(transactions: Sequence[Transaction]) -> list[list[Transaction]]:
    """Divide transactions into groups without common keys, each in the given order."""
    connected: dict[bytes, frozenset[bytes]] = {}
    for keys in {transaction.keys for transaction in transactions}:
        merged = keys.union(*{connected[key] for key in keys if key in connected})
        connected |= dict.fromkeys(merged, merged)
    groups: dict[frozenset[bytes], list[Transaction]] = {}
    for one in transactions:
        groups.setdefault(connected[min(one.keys)] if one.keys else one.keys, []).append(one)
    return list(groups.values())


def run_commands(
    functions: Sequence[tuple[CommandFunction, Sequence[bytes]]],
    watched: dict[bytes, int] | None,
    view: TxnView,
) -> list[Reply] | None:
    """Apply the commands of a transaction to the view and return their replies; None if a watched
    key has changed."""
    for key, mod_revision in (watched or {}).items():
        if view.read_values[key].mod_revision != mod_revision or key in view.write_set:
            return None
    results: list[Reply] = []
    for run, args in functions:
        try:
            results.append(run(view, args))
        except CommandError as error:
            results.append(error)
    return results
