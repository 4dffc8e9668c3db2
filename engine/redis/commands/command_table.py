"""Command table: the number of arguments, the positions of keys, and the function of each."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from engine.record import Record
from engine.redis.commands import strings
from engine.redis.commands.txn_view import TxnView
from engine.redis.replies import CommandError, Reply

CommandFunction = Callable[[TxnView, Sequence[bytes]], Reply]
EVAL_COMMANDS = {"eval", "evalsha", "eval_ro", "evalsha_ro"}


class Command(Record):
    """A command. `arity` is the number of words with the name; if negative, the minimum.

    Keys are the words from `first_key` to `last_key` (negative: counted from the end), every
    `key_step`; 0 for no keys. Commands with `uses_ttl` depend on the remaining time to live of
    their keys. Those with `sharded` are unknown unless the store is sharded.
    """

    name: str
    arity: int
    flags: str
    first_key: int = 0
    last_key: int = 0
    key_step: int = 0
    run: CommandFunction | None = None
    uses_ttl: bool = False
    sharded: bool = False

    def keys(self, args: Sequence[bytes]) -> list[bytes]:
        """Return the keys among the words of a command that `find_command` has accepted."""
        if self.name in EVAL_COMMANDS:
            count = int(args[2]) if args[2].isdigit() and len(args[2]) < 10 else 0
            return list(args[3 : 3 + count]) if 3 + count <= len(args) else []
        if not self.first_key:
            return []
        last = self.last_key if self.last_key > 0 else len(args) + self.last_key
        return list(args[self.first_key : last + 1 : self.key_step])


def _key_command(
    name: str, arity: int, flags: str, run: CommandFunction, last_key: int = 1, key_step: int = 1
) -> Command:
    return Command(name, arity, flags, 1, last_key, key_step, run)


def _ttl_command(
    name: str, arity: int, flags: str, run: CommandFunction, last_key: int = 1
) -> Command:
    return Command(name, arity, flags, 1, last_key, 1, run, uses_ttl=True)


_COMMANDS = (
    _key_command("get", 2, "readonly fast", strings.get),
    _key_command("set", -3, "write denyoom", strings.set_),
    _key_command("setnx", 3, "write denyoom fast", strings.setnx),
    _key_command("setex", 4, "write denyoom", strings.setex),
    _key_command("psetex", 4, "write denyoom", strings.psetex),
    _key_command("getset", 3, "write denyoom fast", strings.getset),
    _key_command("getdel", 2, "write fast", strings.getdel),
    _ttl_command("getex", -2, "write fast", strings.getex),
    _key_command("del", -2, "write", strings.delete, -1),
    _key_command("unlink", -2, "write fast", strings.delete, -1),
    _key_command("exists", -2, "readonly fast", strings.exists, -1),
    _key_command("touch", -2, "readonly fast", strings.exists, -1),
    _key_command("mget", -2, "readonly fast", strings.mget, -1),
    _key_command("mset", -3, "write denyoom", strings.mset, -1, 2),
    _key_command("msetnx", -3, "write denyoom", strings.msetnx, -1, 2),
    _key_command("incr", 2, "write denyoom fast", strings.incr),
    _key_command("decr", 2, "write denyoom fast", strings.decr),
    _key_command("incrby", 3, "write denyoom fast", strings.incrby),
    _key_command("decrby", 3, "write denyoom fast", strings.decrby),
    _key_command("append", 3, "write denyoom fast", strings.append),
    _key_command("strlen", 2, "readonly fast", strings.strlen),
    _key_command("type", 2, "readonly fast", strings.type_),
    _ttl_command("expire", -3, "write fast", strings.make_expire("expire", "EX")),
    _ttl_command("pexpire", -3, "write fast", strings.make_expire("pexpire", "PX")),
    _ttl_command("expireat", -3, "write fast", strings.make_expire("expireat", "EXAT")),
    _ttl_command("pexpireat", -3, "write fast", strings.make_expire("pexpireat", "PXAT")),
    _ttl_command("ttl", 2, "readonly fast", strings.ttl),
    _ttl_command("pttl", 2, "readonly fast", strings.pttl),
    _ttl_command("expiretime", 2, "readonly fast", strings.expiretime),
    _ttl_command("pexpiretime", 2, "readonly fast", strings.pexpiretime),
    _ttl_command("rename", 3, "write", strings.rename, 2),
    _ttl_command("renamenx", 3, "write fast", strings.renamenx, 2),
    _ttl_command("persist", 2, "write fast", strings.persist),
    Command("evalsha", -3, "noscript movablekeys"),
    Command("eval", -3, "noscript movablekeys"),
    Command("evalsha_ro", -3, "readonly noscript movablekeys"),
    Command("eval_ro", -3, "readonly noscript movablekeys"),
    Command("script", -2, "noscript"),
    Command("scan", -2, "readonly"),
    Command("keys", 2, "readonly"),
    Command("dbsize", 1, "readonly fast"),
    Command("randomkey", 1, "readonly", sharded=True),
    Command("flushall", -1, "write"),
    Command("flushdb", -1, "write"),
    Command("multi", 1, "noscript loading stale fast allow_busy"),
    Command("exec", 1, "noscript loading stale skip_slowlog"),
    Command("discard", 1, "noscript loading stale fast allow_busy"),
    Command("watch", -2, "noscript loading stale fast allow_busy", 1, -1, 1),
    Command("unwatch", 1, "noscript loading stale fast allow_busy"),
    Command("ping", -1, "fast"),
    Command("echo", 2, "loading stale fast"),
    Command("select", 2, "loading stale fast"),
    Command("auth", -2, "noscript loading stale fast no_auth allow_busy"),
    Command("hello", -1, "noscript loading stale fast no_auth allow_busy"),
    Command("acl", -2, "noscript loading stale"),
    Command("info", -1, "loading stale"),
    Command("config", -2, "admin noscript loading stale"),
    Command("command", -1, "loading stale"),
    Command("client", -2, "noscript loading stale"),
    Command("cluster", -2, "loading stale"),
    Command("readonly", 1, "loading stale fast"),
    Command("readwrite", 1, "loading stale fast"),
    Command("asking", 1, "fast", sharded=True),
    Command("reset", 1, "noscript loading stale fast no_auth allow_busy"),
    Command("quit", -1, "noscript loading stale fast no_auth allow_busy"),
    Command("time", 1, "loading stale fast"),
)
COMMANDS = {command.name: command for command in _COMMANDS}


def find_command(args: Sequence[bytes]) -> Command:
    """Return the command that these words call.

    Raises CommandError if there is no such command, or if the number of words is wrong.
    """
    name = args[0].decode("latin-1")
    command = COMMANDS.get(name.lower())
    if command is None:
        raise unknown_command(args)
    count = len(args)
    value_missing = command.name in ("mset", "msetnx") and count % 2 == 0
    if (command.arity > 0 and count != command.arity) or count < -command.arity or value_missing:
        raise wrong_argument_count(command.name)
    return command


def unknown_command(args: Sequence[bytes]) -> CommandError:
    shown = ""
    for arg in args[1:]:
        if len(shown) >= 128:
            break
        shown += f"'{arg[: 128 - len(shown)].decode('utf-8', 'surrogateescape')}' "
    unknown = args[0][:128].decode("utf-8", "surrogateescape")
    return CommandError(f"ERR unknown command '{unknown}', with args beginning with: {shown}")


def wrong_argument_count(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def unknown_subcommand(name: str, args: Sequence[bytes], known: Sequence[str] = ()) -> CommandError:
    """Return the error for a subcommand that is unknown, or has the wrong number of arguments if it
    is in `known`."""
    subcommand = args[1].decode("utf-8", "surrogateescape")
    if subcommand.upper() in known:
        return wrong_argument_count(f"{name}|{subcommand.lower()}")
    return CommandError(f"ERR unknown subcommand '{subcommand[:128]}'. Try {name.upper()} HELP.")
